// The instances of the application's sagas: their counts, a list, and the history of one instance.

import { get, path, request } from "../api.js";
import { h, patch } from "../dom.js";
import { dateTime, duration, highlight } from "../format.js";
import { column, liveTable, numberColumn, table } from "../table.js";
import { announceChange, ask, badge, button, card, code, facts, field, form, heading, link, toast } from "../widgets.js";

const TONES = { running: "success", waiting: "warning", early: "warning", failing: "danger", failed: "danger" };
const tag = (name) => badge(name, TONES[name]);
const reloadButton = () => button("Reload", announceChange);

const COUNT_COLUMNS = [
  column("Saga", (it) => it.saga, (it) => link(it.saga, "sagas", it.saga, it.status, it.state)),
  column("Status", (it) => it.status, (it) => tag(it.status)),
  column("State", (it) => it.state || null),
  numberColumn("Instances", (it) => it.instances),
  numberColumn("Oldest", (it) => it.oldest_seconds, duration),
];

const HISTORY_COLUMNS = [
  column("Time", (it) => dateTime(it.at)),
  column("Method", (it) => it.method || null),
  column("Outcome", (it) => tag(it.outcome)),
  column("State", (it) => it.state || null),
  column("Detail", (it) => it.detail || null),
];

// Counting reads every instance, so these pages load on demand instead of on the refresh timer.
export function sagaListPage() {
  const list = liveTable("Instances by status and state", COUNT_COLUMNS, "No saga has an instance.");
  return {
    content: [heading("Sagas", "An age is the time since the status last changed.", reloadButton()), list.element],
    reload: async () => list.update(await get("sagas")),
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
  const list = liveTable(`The oldest ${status} instances`, columns, "No instance matches.");
  const open = ({ key }) => (location.hash = `#/${path("sagas", saga, "instance", key)}`);
  const search = h("section", form(field("Key of any instance", "key", { required: true }), h("button", "Open"), open));
  return {
    content: [heading(saga, link("← All sagas", "sagas"), reloadButton()), list.element, search],
    reload: async () => list.update(await get(path("sagas", saga, "instances"), { status, state })),
  };
}

function instancePage(saga, key) {
  function action(label, operation, consequence, style) {
    async function submit() {
      await request("POST", path("sagas", saga, operation), { key });
      toast("The instance was updated.");
    }
    return button(label, () => ask({ title: `${label} ${key}`, content: h("p", consequence), confirm: `${label} instance`, style, submit }));
  }

  const content = h("div.stack");
  async function refresh() {
    const it = await get(path("sagas", saga, "instance"), { key });
    const actions = [
      it.status === "failing" && action("Retry", "retry", "The instance receives its failed messages again."),
      !["completed", "aborted"].includes(it.status) &&
        action("Abort", "abort", "The instance ends without compensation. By default, its later messages are dead-lettered.", "destructive"),
    ];
    const timeouts = Object.entries(it.timeouts).map(([method, due]) => [`Timeout ${method}`, dateTime(due)]);
    const summary = facts([["Status", tag(it.status)], ["State", it.state || null], ...timeouts, ["Trace", code(it.traceparent?.split("-")[1])]]);
    patch(
      content,
      heading(`${saga} ${key}`, link("← All sagas", "sagas"), actions),
      summary,
      card("History", null, table(HISTORY_COLUMNS, it.history)),
      h("pre", highlight(it.data)),
    );
  }
  return { content, refresh };
}
