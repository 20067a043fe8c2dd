// The list and detail pages of durable subscriptions.

import { remove } from "../actions.js";
import { get, path } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { messageBrowser } from "../messages.js";
import { column, liveTable, numberColumn, table } from "../shared/table.js";
import { badge, button, card, code, heading, link } from "../shared/widgets.js";

const state = (it) => (it.active ? "Active" : "Offline");
const COLUMNS = [
  column("Name", (it) => it.name, (it) => link(it.name, "subscriptions", it.client_id, it.name)),
  column("Client ID", (it) => it.client_id),
  column("Topic", (it) => it.topic, (it) => link(it.topic, "topics", it.topic)),
  column("State", state, (it) => badge(state(it), it.active ? "success" : "warning")),
  column("Selector", (it) => it.selector, (it) => code(it.selector)),
  numberColumn("Consumers", (it) => it.consumers),
  numberColumn("Pending", (it) => it.counts.pending),
  numberColumn("In flight", (it) => it.counts.in_flight),
  numberColumn("Acknowledged", (it) => it.counts.acknowledged),
];

export const subscriptionTable = (title) => liveTable(title, COLUMNS, "No durable subscriptions.");

export function subscriptionListPage() {
  const list = subscriptionTable("All durable subscriptions");
  const subtitle = "A durable subscription retains a topic's messages while its subscriber is offline. Shared subscriptions have the client ID @shared.";
  return {
    content: [heading("Subscriptions", subtitle), list.element],
    refresh: async () => list.update(await get("subscriptions")),
  };
}

export function subscriptionPage({ names: [clientId, name] }) {
  const source = path("subscriptions", clientId, name);
  const [summary, browser] = [h("div"), messageBrowser(source, name)];
  const consequence = "The broker permanently deletes the subscription and all of its messages.";
  const deletion = button("Delete subscription", () => remove(source, name, consequence), "caution");
  return {
    content: [heading(name, link("← All subscriptions", "subscriptions"), deletion), card("Subscription", null, summary), browser.element],
    reload: browser.reload,
    async refresh() {
      const rows = (await get("subscriptions")).filter((it) => it.client_id === clientId && it.name === name);
      patch(summary, table(COLUMNS.slice(1), rows));
    },
  };
}
