// The filters of MQTT sessions, and the retained messages.

import { get } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { bytes, dateTime } from "../shared/format.js";
import { column, liveTable, numberColumn } from "../shared/table.js";
import { announceChange, badge, button, code, heading, notice } from "../shared/widgets.js";
import { connectionLink } from "./clients.js";

/** The length at which the broker cuts a list. */
const MAX_ROWS = 1000;
const SWAPS = { ".": "/", "/": ".", "*": "+", "+": "*", ">": "#", "#": ">" };

const swap = (name) => name.replace(/[./*+>#]/g, (character) => SWAPS[character]);
const toMqtt = (name) => swap(name).replace(/%(2C|3F|3A|20|25)/g, (escape) => decodeURIComponent(escape));
const toJms = (topic) => swap(topic).replace(/[,?]/g, (character) => encodeURIComponent(character));
const filterOf = ({ group, topic }) => (group ? `$share/${group}/` : "") + toMqtt(topic);

const FILTER_COLUMNS = [
  column("Client ID", (it) => it.client_id),
  column("Filter", filterOf, (it) => code(filterOf(it))),
  column("QoS", (it) => (it.collects_offline ? "1 or 2" : "0")),
  column("Connection", (it) => it.connection, (it) => (it.connection === null ? badge("Offline", "warning") : connectionLink(it.connection))),
];

const RETAINED_COLUMNS = [
  column("Topic", (it) => toMqtt(it.topic), (it) => code(toMqtt(it.topic))),
  column("Payload", (it) => it.preview, (it) => code(it.preview)),
  column("Publisher", (it) => it.user),
  column("Expires", (it) => dateTime(it.expiration)),
  numberColumn("Size with headers", (it) => it.size, bytes),
];

/** Creates a table that the broker searches, because it may have more rows than it returns. */
function searchedTable(title, columns, placeholder, load) {
  const search = h("input", { type: "search", placeholder, "aria-label": placeholder, onchange: announceChange });
  const [list, warning] = [liveTable(title, columns, `No ${title.toLowerCase()}.`, search), h("div")];
  async function reload() {
    const text = search.value;
    const rows = await load(text.trim());
    if (text !== search.value) return;
    list.update(rows);
    patch(warning, rows.length >= MAX_ROWS && notice("warning", null, `Showing the first 1,000 ${title.toLowerCase()}. Search to find others.`));
  }
  return { content: [warning, list.element], reload };
}

export function mqttPage() {
  const filters = searchedTable("Filters", FILTER_COLUMNS, "Client ID contains", (client) => get("mqtt/filters", { client }));
  const retained = searchedTable("Retained messages", RETAINED_COLUMNS, "Topic starts with", (it) => get("mqtt/retained", { prefix: toJms(it) }));
  const subtitle = "A payload is shown if you may read its topic and the broker has it in memory.";
  return {
    content: [heading("MQTT", subtitle, button("Reload", announceChange)), ...filters.content, ...retained.content],
    reload: () => Promise.all([filters.reload(), retained.reload()]),
  };
}
