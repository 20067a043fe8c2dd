// The handlers that are running, in any instance.

import { action, listenerLink, messageId } from "./parts.js";
import { path, request } from "./shared/api.js";
import { h } from "./shared/dom.js";
import { latency } from "./shared/format.js";
import { actionColumn, column, liveTable, numberColumn } from "./shared/table.js";
import { ask, badge, code, toast } from "./shared/widgets.js";

const PAGE_ROWS = 10;

function confirmCancel({ listener, id, instance }) {
  ask({
    title: "Cancel this handler",
    content: [
      h("p", "This stops ", h("code", listener), ` on ${instance} at its current await. Its message becomes a dead letter, which you can retry.`),
      h("p", "On PostgreSQL and MySQL, a running statement of its inbox or saga stops too. Any other statement continues, and keeps its locks."),
    ],
    confirm: "Stop and dead-letter",
    style: "destructive",
    async submit() {
      const { notice } = await request("POST", path("listeners", listener, "cancel"), { id });
      toast(notice);
    },
  });
}

const COLUMNS = [
  column("Listener", (it) => it.listener, (it) => listenerLink(it.listener)),
  column("Instance", (it) => it.instance),
  { ...numberColumn("For", (it) => it.elapsed_ms), render: (it) => [it.is_stalled && badge("Stalled", "danger"), " ", latency(it.elapsed_ms)] },
  numberColumn("Attempt", (it) => it.attempt),
  column("Group", (it) => it.group, (it) => code(it.group)),
  { ...column("Message", (it) => it.id, (it) => messageId(it.id)), style: "fill" },
  actionColumn((it) => it.id && action("Cancel handler", () => confirmCancel(it), "caution")),
];

/**
 * Creates the table. Its `update` takes listeners of the API, and shows the longest calls first.
 */
export function runningTable() {
  const { element, update } = liveTable("Running handlers", COLUMNS, "No handler is running.", null, PAGE_ROWS);
  const rows = ({ id, running, stall_threshold_ms }) => running.map((it) => ({ ...it, listener: id, is_stalled: it.elapsed_ms >= stall_threshold_ms }));
  return { element, update: (listeners) => update(listeners.flatMap(rows).sort((a, b) => b.elapsed_ms - a.elapsed_ms)) };
}
