// The list and detail pages of durable subscriptions.

import { remove } from "../actions.js";
import { get, path } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { messageBrowser } from "../messages.js";
import { permissionsOn } from "../permissions.js";
import { column, liveTable, numberColumn, table } from "../shared/table.js";
import { badge, button, card, code, heading, link, notice } from "../shared/widgets.js";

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

export async function subscriptionPage({ names: [clientId, name] }) {
  const source = path("subscriptions", clientId, name);
  const load = async () => (await get("subscriptions")).filter((it) => it.client_id === clientId && it.name === name);
  const [subscription] = await load();
  const back = link("← All subscriptions", "subscriptions");
  if (!subscription) return { content: [heading(name, back), notice("danger", null, "The subscription does not exist.")] };
  const { read, admin } = await permissionsOn(`topic://${subscription.topic}`);
  // A subscription is private to its subscriber, so reading it needs both permissions.
  const [summary, browser] = [h("div"), messageBrowser(source, name, { read: read && admin, admin })];
  const consequence = ["The broker permanently deletes this subscription of the client ", code(clientId), " and all of its messages."];
  const deletion = admin && button("Delete subscription", () => remove(source, name, consequence), "caution");
  return {
    content: [heading(name, back, deletion), card("Subscription", null, summary), browser.element],
    reload: browser.reload,
    refresh: async () => patch(summary, table(COLUMNS.slice(1), await load())),
  };
}
