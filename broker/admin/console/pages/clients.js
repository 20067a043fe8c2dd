// The pages for connections, producers, consumers and quotas.

import { get, path, request } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { dateTime, number, rate } from "../shared/format.js";
import { actionColumn, column, liveTable, numberColumn, table } from "../shared/table.js";
import { ask, badge, button, card, code, empty, facts, heading, link, toast } from "../shared/widgets.js";
import { user } from "../permissions.js";
import { destinationLink } from "../states.js";

export const connectionLink = (id) => link(`#${id}`, "connections", id);

const PRODUCER_COLUMNS = [
  column("Destination", (it) => it.destination, (it) => destinationLink(it.destination)),
  column("Connection", (it) => it.connection, (it) => (it.connection === null ? badge("Closed") : connectionLink(it.connection))),
  column("User", (it) => it.user),
  column("Address", (it) => it.remote_address ?? "In process"),
  numberColumn("Rate", (it) => it.send_rate, rate),
  numberColumn("Sent", (it) => it.sent),
];

const CONSUMER_COLUMNS = [
  column("Destination", (it) => it.destination, (it) => [destinationLink(it.destination), " ", it.subscription && badge(it.subscription)]),
  column("Connection", (it) => it.connection, (it) => connectionLink(it.connection)),
  column("User", (it) => it.user),
  column("Address", (it) => it.remote_address),
  column("Selector", (it) => it.selector, (it) => code(it.selector)),
  numberColumn("Prefetch", (it) => it.prefetch ?? 0, (size) => (size > 0 ? number(size) : "pull")),
  numberColumn("Unacknowledged", (it) => it.unacknowledged),
  numberColumn("Credit", (it) => it.credit),
  numberColumn("Dispatched", (it) => it.dispatched),
];

const CONNECTION_COLUMNS = [
  column("ID", (it) => it.id, (it) => connectionLink(it.id)),
  column("Address", (it) => it.remote_address ?? "In process"),
  column("Protocol", (it) => it.protocol, (it) => [it.protocol, " ", it.tls && badge("TLS", "success")]),
  column("User", (it) => it.user),
  column("Client ID", (it) => it.client_id),
  column("Connected", (it) => dateTime(it.connected_at), (it) => h("time", dateTime(it.connected_at))),
  numberColumn("In", (it) => it.send_rate, rate),
  numberColumn("Out", (it) => it.dispatch_rate, rate),
  numberColumn("Sessions", (it) => it.sessions),
  numberColumn("Producers", (it) => it.producers),
  numberColumn("Consumers", (it) => it.consumers),
  actionColumn((it) => user.isAdmin && button("Close", () => closeConnection(it), "caution")),
];

const QUOTA_COLUMNS = [
  column("User", (it) => it.user),
  column("Quota", (it) => it.resource, (it) => code(it.resource)),
  numberColumn("Used", (it) => it.used),
  numberColumn("Limit", (it) => it.limit),
  numberColumn("Share", (it) => Math.floor((100 * it.used) / Math.max(it.limit, 1)), (percent) => `${percent}%`),
];

function closeConnection(connection) {
  const { id } = connection;
  ask({
    title: `Close connection #${id}`,
    content: [
      facts([["Address", connection.remote_address ?? "In process"], ["User", connection.user], ["Client ID", connection.client_id]]),
      h("p", "The broker rolls back its transactions and redelivers its unacknowledged messages. The client may reconnect."),
    ],
    confirm: "Close connection",
    style: "destructive",
    submit: () => request("DELETE", path("connections", id)).then(() => toast(`Closed connection #${id}.`)),
  });
}

export const producerTable = () => liveTable("Producers", PRODUCER_COLUMNS, "No producers.");
export const consumerTable = (title) => liveTable(title, CONSUMER_COLUMNS, "No consumers.");

function listPage(title, subtitle, columns) {
  const resource = title.toLowerCase();
  const list = liveTable(`All ${resource}`, columns, `No ${resource}.`);
  return { content: [heading(title, subtitle), list.element], refresh: async () => list.update(await get(resource)) };
}

export const producerListPage = () =>
  listPage("Producers", "Who sends to which destination, fastest first. Closed connections are added up by user and address.", PRODUCER_COLUMNS);

export const consumerListPage = () =>
  listPage("Consumers", "Credit is the number of further messages that the broker may dispatch to a consumer.", CONSUMER_COLUMNS);

export const connectionListPage = () =>
  listPage("Connections", "The remote and in-process clients of the broker.", CONNECTION_COLUMNS);

export const quotaListPage = () =>
  listPage("Quotas", "What each user holds, and the limits from [broker.quotas]. A broker without users lists nothing.", QUOTA_COLUMNS);

export function connectionPage({ names: [id] }) {
  const [summary, producers, consumers] = [h("div"), producerTable(), consumerTable("Consumers")];
  return {
    content: [heading(`Connection #${id}`, link("← All connections", "connections")), summary, producers.element, consumers.element],
    async refresh() {
      const connection = (await get("connections")).find((it) => it.id === Number(id));
      const details = connection ? table(CONNECTION_COLUMNS.slice(1), [connection]) : empty("The connection is closed.");
      patch(summary, card("Client", code(connection?.connection_id), details));
      producers.update((await get("producers")).filter((it) => it.connection === Number(id)));
      consumers.update((await get("consumers")).filter((it) => it.connection === Number(id)));
    },
  };
}
