// The outbox of each data source.

import { action, allInstances, blank, errorText } from "../parts.js";
import { get, path, request } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { duration, latency, number } from "../shared/format.js";
import { showMessage } from "../shared/message.js";
import { actionColumn, column, numberColumn, table } from "../shared/table.js";
import { announceChange, ask, badge, button, card, empty, heading, notice, tile, toast, withCode } from "../shared/widgets.js";

function rowTable(name, rows) {
  const url = (row, ...operation) => path("outbox", name, "rows", row.id, ...operation);

  async function inspect(row) {
    showMessage(await get(url(row)), { title: `Outbox row ${row.id}`, lead: notice("danger", "Last error", withCode(row.error ?? "")) });
  }

  async function retry(row) {
    await request("POST", url(row, "retry"));
    toast(`Row ${row.id} is due again.`);
    announceChange();
  }

  function discard(row) {
    ask({
      title: `Discard row ${row.id}`,
      content: h("p", "Its transaction has committed, but the message to ", h("code", row.destination), " will never be sent. This cannot be undone."),
      confirm: "Discard permanently",
      style: "destructive",
      submit: () => request("POST", url(row, "discard")).then(() => toast(`Discarded row ${row.id}.`)),
    });
  }

  const columns = [
    column("Row", (it) => button(`#${it.id}`, () => inspect(it), "preview")),
    column("Destination", (it) => h("span.whole", it.destination, " ", it.is_grouped && badge("Holds its group", "warning"))),
    { ...column("Error", (it) => errorText(it.error)), style: "fill" },
    numberColumn("Attempts", (it) => it.attempts),
    numberColumn("Age", (it) => it.age_ms / 1000, duration),
    numberColumn("Next attempt", (it) => it.retry_in_ms / 1000, (seconds) => (seconds < 1 ? "now" : `in ${duration(seconds)}`)),
    actionColumn((it) => [action("Retry", () => retry(it)), action("Discard", () => discard(it), "caution")]),
  ];
  return table(columns, rows);
}

function section({ name, pending, failing, lag_ms, rows }, _index, all) {
  return [
    all.length > 1 && h("h2", `Data source ${name}`),
    h(
      "div.tiles",
      tile("Lag", latency(lag_ms), "age of the oldest row"),
      tile("Pending", number(pending), "committed, not yet published"),
      tile("Failing", number(failing), "retried with a backoff"),
    ),
    card(
      "Failing rows",
      null,
      rows.length > 0 ? rowTable(name, rows) : empty("No row has failed to be published."),
      failing > rows.length && rows.length > 0 && h("footer", `Showing the ${rows.length} oldest of ${number(failing)} rows.`),
    ),
  ];
}

export function outboxPage({ overview }) {
  const header = heading("Outbox", "Messages that transactions have committed, on their way to the broker.", allInstances());
  if (overview.outboxes.length === 0) {
    const text = ["With a ", h("code", "[data_sources.NAME]"), " table, a message can be sent in a database transaction. Its lag appears here."];
    return { content: [header, blank("No outbox", text)] };
  }
  const content = h("div.stack");
  return { content: [header, content], refresh: async () => patch(content, (await get("outbox")).map(section)) };
}
