// The instances of the application's sagas: their counts, a list, and the history of one instance.

import { action, allInstances, blank, capitalize, relativeTime } from "../parts.js";
import { get, path, request } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { dateTime, duration, highlight } from "../shared/format.js";
import { column, liveTable, numberColumn, table } from "../shared/table.js";
import { announceChange, ask, badge, button, card, code, empty, facts, heading, link, toast, withCode } from "../shared/widgets.js";

const TONES = { running: "success", waiting: "warning", early: "warning", failing: "danger", failed: "danger", rejected: "danger" };
const ORDER = ["failing", "waiting", "running", "completed", "aborted"];
const tag = (name) => badge(capitalize(name), TONES[name]);
const reloadButton = () => button("Reload", announceChange);

const COUNT_COLUMNS = [
  column("Status", (it) => tag(it.status)),
  { ...column("State", (it) => link(it.state || "Instances", "sagas", it.saga, it.status, it.state)), style: "fill" },
  numberColumn("Instances", (it) => it.instances),
  numberColumn("Oldest", (it) => it.oldest_seconds, duration),
];

const HISTORY_COLUMNS = [
  column("Time", (it) => h("time", dateTime(it.at))),
  column("Method", (it) => code(it.method)),
  column("Outcome", (it) => tag(it.outcome)),
  column("State", (it) => it.state || null),
  { ...column("Detail", (it) => (it.detail ? h("span.error-text.long", withCode(it.detail)) : null)), style: "fill" },
];

function search(saga) {
  const input = h("input", { type: "search", required: true, placeholder: "Key of an instance", "aria-label": `Key of an instance of ${saga}` });
  function onsubmit(event) {
    event.preventDefault();
    location.hash = `#/${path("sagas", saga, "instance", input.value)}`;
  }
  return h("form.actions", { onsubmit }, input, h("button", "Find"));
}

// Counting reads every instance, so these pages load on demand instead of on the refresh timer.
export function sagaListPage({ overview: { saga_types } }) {
  const subtitle = "An age is the time since the status last changed.";
  if (saga_types.length === 0) {
    const text = ["A type with ", h("code", "#[corriere::saga]"), " appears here with its instances, their states and their timeouts."];
    return { content: [heading("Sagas", "Business processes that span several messages."), blank("No sagas", text)] };
  }
  const lists = new Map(saga_types.map(({ name }) => [name, h("div", empty("Loading…"))]));
  return {
    content: [heading("Sagas", subtitle, allInstances(), reloadButton()), [...lists].map(([name, list]) => card(name, search(name), list))],
    async reload() {
      const counts = (await get("sagas")).sort((a, b) => ORDER.indexOf(a.status) - ORDER.indexOf(b.status));
      for (const [name, list] of lists) {
        const rows = counts.filter((it) => it.saga === name);
        patch(list, rows.length > 0 ? table(COUNT_COLUMNS, rows) : empty("No instances."));
      }
    },
  };
}

/** The location is `SAGA/STATUS/STATE` for a list, and `SAGA/instance/KEY` for one instance. */
export function sagaPage({ names: [saga, status = "running", name] }) {
  return status === "instance" ? instancePage(saga, name) : instanceListPage(saga, status, name);
}

function instanceListPage(saga, status, state) {
  const columns = [
    column("Key", (it) => it.key, (it) => link(it.key, "sagas", saga, "instance", it.key)),
    column("State", (it) => it.state || null),
    numberColumn("Age", (it) => it.age_seconds, duration),
  ];
  const list = liveTable(`The oldest ${status} instances`, columns, "No instance matches.", search(saga));
  return {
    content: [heading(saga, link("← All sagas", "sagas"), allInstances(), reloadButton()), list.element],
    reload: async () => list.update(await get(path("sagas", saga, "instances"), { status, state })),
  };
}

const OPERATIONS = {
  retry: { label: "Retry", confirm: "Retry instance", style: "primary", consequence: "The instance receives its failed messages again." },
  abort: {
    label: "Abort",
    confirm: "Abort instance",
    style: "destructive",
    consequence: "The instance ends without compensation. By default, its later messages are dead-lettered.",
  },
  dismiss: {
    label: "Dismiss",
    confirm: "Dismiss failures",
    style: "destructive",
    consequence: "The instance forgets its failed messages, and keeps its outcome. The messages remain dead letters.",
  },
};

function operation(saga, key, name) {
  const { label, confirm, style, consequence } = OPERATIONS[name];
  async function submit() {
    await request("POST", path("sagas", saga, name), { key });
    toast("The instance was updated.");
  }
  const open = () => ask({ title: `${label} ${key}`, content: h("p", consequence), confirm, style, submit });
  return action(label, open, style === "primary" ? style : "caution");
}

function instancePage(saga, key) {
  function describe(it) {
    const actions = [
      it.status === "failing" && operation(saga, it.key, "retry"),
      !it.ending && operation(saga, it.key, "abort"),
      it.ending && it.failed > 0 && operation(saga, it.key, "dismiss"),
    ];
    const tags = it.ending && it.ending !== it.status ? [tag(it.ending), " ", tag(it.status)] : tag(it.status);
    const timeouts = Object.entries(it.timeouts).map(([method, due]) => [`Timeout ${method}`, [relativeTime(due), h("span.muted", ` · ${dateTime(due)}`)]]);
    const summary = facts([
      ["State", it.state || null],
      ...(timeouts.length > 0 ? timeouts : [["Timeouts", h("span.muted", "None pending")]]),
      ["Queued messages", it.queued],
      ["Trace", code(it.traceparent?.split("-")[1])],
    ]);
    return [
      heading([`${saga} ${it.key} `, tags], link("← All sagas", "sagas"), actions),
      h("div.columns", card("Instance", null, h("div.padded", summary)), card("Data", null, h("div.padded", h("pre", highlight(it.data))))),
      card("History", null, table(HISTORY_COLUMNS, it.history)),
    ];
  }

  function missing(error) {
    if (error.status !== 404) throw error;
    const text = "It has not received a message yet, or it ended long ago and was deleted.";
    return [heading(`${saga} ${key}`, link("← All sagas", "sagas")), blank("No such instance", text)];
  }

  const content = h("div.stack");
  return { content, refresh: async () => patch(content, await get(path("sagas", saga, "instance"), { key }).then(describe, missing)) };
}
