// Dead letters, grouped by queue and failure cause.

import { purge, retry, save } from "../actions.js";
import { get, path } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { dateTime, number, plural } from "../shared/format.js";
import { messageBrowser } from "../messages.js";
import { permissionsOn } from "../permissions.js";
import { actionColumn, column, numberColumn, table } from "../shared/table.js";
import { badge, button, card, empty, heading, link, notice } from "../shared/widgets.js";
import { destinationLink } from "../states.js";

const MAX_QUEUES = 20;
const MAX_GROUPS = 50;

function groupTable(name, may, { groups, examined, complete }) {
  const source = path("queues", name);
  const lines = (items) => (items.length > 0 ? items.map((item) => h("div", item)) : null);
  const columns = [
    { ...column("Cause", (it) => link(it.cause || "(empty)", "dead-letters", name, it.cause)), style: "wide" },
    numberColumn("Messages", (it) => it.count),
    column("Origin", (it) => lines(it.origins.map(destinationLink))),
    groups.some((it) => it.subscriptions.length > 0) && column("Subscription", (it) => lines(it.subscriptions)),
    column("Listener", (it) => lines(it.listeners)),
    column("Last failure", (it) => h("time", dateTime(it.last_failure))),
    may.admin && actionColumn(({ cause }) => [
      button("Retry", () => retry(source, { cause }), "primary"),
      button("Delete", () => purge(source, name, { cause }), "caution"),
    ]),
  ];
  return [
    table(columns.filter(Boolean), groups.slice(0, MAX_GROUPS)),
    groups.length > MAX_GROUPS && h("footer", `Showing the ${MAX_GROUPS} most frequent of ${number(groups.length)} causes.`),
    !complete && h("footer", `The counts cover the first ${number(examined)} messages. Retry and Delete cover the whole queue.`),
  ];
}

async function queueCard({ name, counts }) {
  const source = path("queues", name);
  const may = await permissionsOn(`queue://${name}`);
  const content = await get(`${source}/causes`).then(
    (summary) => groupTable(name, may, summary),
    (error) => notice("danger", null, error.message),
  );
  const title = [link(name, "queues", name), " ", badge(plural(counts.pending, "message"), "danger")];
  const tools = [may.read && button("Download all", () => save(source, name, {})), may.admin && button("Retry all", () => retry(source, {}))];
  return card(title, h("div.actions", tools), content);
}

export function deadLetterPage() {
  const [staleness, cards] = [h("span"), h("div.stack", empty("Loading…"))];
  let displayedCount = null;

  // Grouping reads the messages, so the timer only reports that the groups are out of date.
  async function reload() {
    displayedCount = null;
    const queues = (await get("queues")).filter((it) => it.dead_letter_queue && !it.suppressed_duplicates && it.counts.pending > 0);
    queues.sort((a, b) => b.counts.pending - a.counts.pending);
    const content = await Promise.all(queues.slice(0, MAX_QUEUES).map(queueCard));
    if (queues.length > MAX_QUEUES) content.push(empty(`Showing the ${MAX_QUEUES} longest of ${queues.length} queues.`));
    if (queues.length === 0) content.push(h("section.card", empty("No dead letters.")));
    cards.replaceChildren(...content);
    staleness.replaceChildren();
    displayedCount = queues.reduce((sum, it) => sum + it.counts.pending, 0);
  }

  const subtitle = "Retry returns messages to their original destination. In a cause, # stands for a number or ID.";
  return {
    content: [heading("Dead letters", subtitle, staleness, button("Refresh", reload)), cards],
    reload,
    refresh({ dead_letters }) {
      patch(staleness, displayedCount !== null && displayedCount !== dead_letters && badge("Out of date", "warning"));
    },
  };
}

export async function deadLetterGroupPage({ names: [name, cause] }) {
  const source = path("queues", name);
  const may = await permissionsOn(`queue://${name}`);
  const browser = messageBrowser(source, name, may, cause);
  const retryGroup = may.admin && may.read && button("Retry all with this cause", () => retry(source, { cause }), "primary");
  return {
    content: [
      heading(name, link("← All dead letters", "dead-letters"), retryGroup),
      notice("danger", "Failure cause", cause),
      browser.element,
    ],
    reload: browser.reload,
  };
}
