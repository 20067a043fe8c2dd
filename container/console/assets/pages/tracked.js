// Tracked messages and fan-outs: their card on the page of the jobs, and a page for each.

import { action, capitalize, errorText, relativeTime } from "../parts.js";
import { get, path, request } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { number } from "../shared/format.js";
import { showMessage } from "../shared/message.js";
import { column, numberColumn, table } from "../shared/table.js";
import { announceChange, ask, badge, button, card, code, empty, facts, heading, link, tile, toast } from "../shared/widgets.js";

const TONES = { running: "success", succeeded: "success", retrying: "warning", missing: "warning", failed: "danger" };
const UNFINISHED = ["waiting", "running", "retrying", "missing"];
const stateBadge = ({ state }) => badge(capitalize(state), TONES[state]);
const backLink = () => link("← All jobs", "jobs");
const reloadButton = () => button("Reload", announceChange);

const progress = (it) => (it.closed_at ? ["Summary sent ", relativeTime(it.closed_at)] : ["Open, deadline ", relativeTime(it.deadline)]);

const FAN_OUT_COLUMNS = [
  column("Fan-out", (it) => link(it.label || it.id, "jobs", "fan-out", it.id)),
  { ...column("Status", progress), style: "fill" },
  numberColumn("Succeeded", (it) => it.succeeded),
  numberColumn("Failed", (it) => it.failed),
  numberColumn("Cancelled", (it) => it.cancelled),
  numberColumn("Unfinished", (it) => it.unfinished),
];

const ROW_COLUMNS = [
  column("Message", (it) => link(h("code.id", { title: it.id }, it.id), "jobs", "tracked", it.id)),
  column("State", stateBadge),
  numberColumn("Attempts", (it) => it.attempts),
  column("Changed", (it) => relativeTime(it.changed_at)),
  { ...column("Error", (it) => it.error && errorText(it.error)), style: "fill" },
];

function search() {
  const input = h("input", { type: "search", required: true, placeholder: "Id", "aria-label": "Id of a message or fan-out" });
  async function onsubmit(event) {
    event.preventDefault();
    const id = input.value.trim();
    const kind = await get("fan-outs/fan-out", { id }).then(() => "fan-out", () => "tracked");
    location.hash = `#/${path("jobs", kind, id)}`;
  }
  return h("form.actions", { onsubmit }, input, h("button", "Find"));
}

// Counting reads each row of a fan-out, so these parts load on demand instead of on the refresh
// timer.
export function trackedCard() {
  const list = h("div", empty("Loading…"));
  return {
    element: card("Tracked messages", h("div.actions", search(), reloadButton()), list),
    async reload() {
      const fanOuts = await get("fan-outs");
      patch(list, fanOuts.length > 0 ? table(FAN_OUT_COLUMNS, fanOuts) : empty("No fan-outs."));
    },
  };
}

function cancel({ id, state }) {
  ask({
    title: "Cancel this message",
    content: h("p", "No further handler starts for ", code(id), ".", state === "running" && " Its running handler continues, and can still succeed."),
    confirm: "Cancel message",
    style: "destructive",
    submit: () => request("POST", "tracked/cancel", { id }).then(() => toast("Cancelled the message.")),
  });
}

function result(it) {
  if (it.is_result_too_large) return "Too large to keep";
  return it.result ? button("Show result", () => showMessage(it.result, { title: "Result" })) : null;
}

export function trackedPage(id) {
  const content = h("div");
  return {
    content: [heading("Tracked message", backLink(), reloadButton()), content],
    async reload() {
      const it = await get("tracked", { id });
      const pairs = [
        ["Id", code(it.id)],
        ["Queue", code(it.destination)],
        ["State", [stateBadge(it), " ", relativeTime(it.changed_at)]],
        ["Attempts", number(it.attempts)],
        ["Error", it.error && errorText(it.error)],
        ["Result", result(it)],
        ["Fan-out", it.fan_out && link(it.fan_out, "jobs", "fan-out", it.fan_out)],
      ];
      patch(content, card("Status", UNFINISHED.includes(it.state) && action("Cancel message", () => cancel(it), "caution"), h("div.padded", facts(pairs))));
    },
  };
}

export function fanOutPage(id) {
  const content = h("div.stack");
  return {
    content: [heading("Fan-out", backLink(), reloadButton()), content],
    async reload() {
      const it = await get("fan-outs/fan-out", { id });
      const counts = ["succeeded", "failed", "cancelled", "unfinished"].map((name) => tile(capitalize(name), number(it[name]), `of ${number(it.total)}`));
      const total = it.failed + it.unfinished;
      const list = it.failed_or_unfinished.length > 0 ? table(ROW_COLUMNS, it.failed_or_unfinished) : empty("No message has failed or is unfinished.");
      const footer = total > it.failed_or_unfinished.length && h("footer", `Showing ${it.failed_or_unfinished.length} of ${number(total)} messages.`);
      patch(content, h("p", code(it.label), " ", progress(it)), h("div.tiles", counts), card("Failed and unfinished messages", null, list, footer));
    },
  };
}
