// The start page.

import { get } from "../shared/api.js";
import { historyCharts } from "../charts.js";
import { h, patch } from "../shared/dom.js";
import { bytes, duration, number, plural, rate } from "../shared/format.js";
import { column, numberColumn, table } from "../shared/table.js";
import { card, empty, heading, link, tile } from "../shared/widgets.js";
import { destinationLink, stateBadges } from "../states.js";

const MAX_ROWS = 8;
const NAME = column("Destination", (it) => destinationLink(it.destination));
const PENDING = numberColumn("Pending", (it) => it.counts.pending);
const ATTENTION_COLUMNS = [NAME, column("Reason", stateBadges), PENDING];
const TRAFFIC_COLUMNS = [
  NAME,
  numberColumn("In", (it) => it.rates.enqueued, rate),
  numberColumn("Out", (it) => it.rates.acknowledged, rate),
  PENDING,
];

/** Lists the destinations with the highest positive `score`. */
function ranking(title, columns, destinations, score, emptyText) {
  const rows = destinations.filter((it) => score(it) > 0).sort((a, b) => score(b) - score(a));
  const note = rows.length > MAX_ROWS && h("span.muted", `${MAX_ROWS} of ${number(rows.length)}`);
  return card(title, note, rows.length > 0 ? table(columns, rows.slice(0, MAX_ROWS)) : empty(emptyText));
}

function usageTile(label, used, limit) {
  if (used == null) return null;
  const meter = h("progress", { value: used, max: limit, "aria-label": `${label} in use` });
  return tile(label, bytes(used), limit == null ? "no limit" : [`of ${bytes(limit)}`, meter]);
}

function summary({ pending, in_flight, rates, dead_letters, connections, consumers, memory_used, memory_limit, storage }) {
  const { store_used, store_limit, temp_used, temp_limit, disk_free, disk_size } = storage;
  return [
    tile("Pending", number(pending), `${number(in_flight)} in flight`),
    tile("Enqueued", rate(rates.enqueued), "from producers"),
    tile("Acknowledged", rate(rates.acknowledged), "by consumers"),
    tile("Dead letters", number(dead_letters), dead_letters > 0 ? link("Review and retry", "dead-letters") : "none to review"),
    tile("Connections", number(connections), plural(consumers, "consumer")),
    usageTile("Memory", memory_used, memory_limit),
    usageTile("Store", store_used, store_limit),
    usageTile("Temporary storage", temp_used, temp_limit),
    usageTile("Disk", disk_size == null ? null : disk_size - disk_free, disk_size),
  ].filter(Boolean);
}

export function overviewPage({ signal, overview: { is_monitor } }) {
  const [subtitle, tiles, rankings] = [h("span"), h("div.tiles"), h("div.columns")];
  const charts = is_monitor ? historyCharts(signal) : null;
  const list = async (kind) => (await get(`${kind}s`)).map((it) => ({ ...it, destination: `${kind}://${it.name}` }));
  const urgency = (it) => it.stalls.length + (it.stalls.length > 0 || it.dead_letter_queue ? it.counts.pending : 0);
  const traffic = (it) => it.rates.enqueued + it.rates.acknowledged;
  return {
    content: [heading("Overview", subtitle), tiles, charts?.element, rankings],
    async refresh(overview) {
      const [queues, topics] = await Promise.all([list("queue"), list("topic"), charts?.refresh()]);
      const all = queues.concat(topics);
      const details = [`Broker ${overview.broker}`, `up ${duration(overview.uptime_seconds)}`, ...overview.listen_urls];
      patch(subtitle, details.join(" · "));
      patch(tiles, summary(overview));
      patch(
        rankings,
        ranking("Needs attention", ATTENTION_COLUMNS, all, urgency, "No destination is stalled or has dead letters."),
        ranking("Busiest destinations", TRAFFIC_COLUMNS, all, traffic, "No messages in the last few seconds."),
      );
    },
  };
}
