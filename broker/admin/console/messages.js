// The message browser. It reads messages only on request, never on the refresh timer.

import { copy, editAndRetry, move, purge, retry, save } from "./actions.js";
import { get } from "./shared/api.js";
import { h } from "./shared/dom.js";
import { bytes, dateTime, decodeBody, plural, typedValue } from "./shared/format.js";
import { showMessage } from "./shared/message.js";
import { column, numberColumn, pager, table } from "./shared/table.js";
import { badge, button, card, code, empty, notice } from "./shared/widgets.js";

const PAGE_MESSAGES = 20;
const STATES = {
  ready: ["Ready", "neutral"],
  in_flight: ["In flight", "success"],
  delayed: ["Delayed", "warning"],
  parked: ["Parked", "danger"],
};

const isQueue = (source) => source.startsWith("queues/");
const property = ({ message }, name) => typedValue(message.properties[name] ?? "")[1];

/** Names the subscription in which a dead letter has failed. */
function subscription(entry) {
  const [name, client] = [property(entry, "dlqSubscription"), property(entry, "dlqClientId")];
  return name ? [name, client && h("span.muted", ` (${client})`)] : null;
}

function recurrence(entry) {
  const [cron, repeats, period] = ["CRON", "REPEAT", "PERIOD"].map((name) => property(entry, `AMQ_SCHEDULED_${name}`));
  const parts = [cron && `cron ${cron}`, repeats > 0 && `${Number(repeats) + 1} times`, Number(repeats) && `every ${period / 1000} s`];
  return parts.filter(Boolean).join(", ") || "once";
}

const SCHEDULE_COLUMNS = [
  column("Next delivery", (it) => (it.message.properties.scheduledSuspended
    ? badge(`Suspended: ${property(it, "scheduledBy")} may not send`, "danger")
    : h("time", dateTime(Number(property(it, "scheduledNextTime")))))),
  column("Schedule", recurrence),
  numberColumn("Deliveries", (it) => Number(property(it, "scheduledDeliveries"))),
];

/** Creates the buttons for the messages that the function `filter` selects. */
function selectionButtons(source, name, may, filter, deletionLabel) {
  const canRead = isQueue(source) && may.read;
  return [
    canRead && may.admin && [button("Move", () => move(source, name, filter())), button("Copy", () => copy(source, name, filter()))],
    canRead && button("Download", () => save(source, name, filter())),
    may.admin && button(deletionLabel, () => purge(source, name, filter()), "caution"),
  ];
}

function inspect(source, name, may, browsed) {
  const { entry, message, state, size, failed_deliveries } = browsed;
  // The entry selects the message. The id is for the audit log.
  const filter = { entries: [entry], ids: [message.id] };
  const cause = message.properties.dlqDeliveryFailureCause;
  const canRetry = may.admin && isQueue(source) && (cause != null || state === "parked");
  showMessage(message, {
    title: ["Message ", badge(...STATES[state])],
    actions: [
      canRetry && button("Retry", () => retry(source, filter), "primary"),
      canRetry && button("Edit", () => editAndRetry(source, name, message, filter)),
      selectionButtons(source, name, may, () => filter, "Delete"),
    ],
    lead: cause != null && notice("danger", "Failure cause", typedValue(cause)[1]),
    size,
    details: [["Subscription", subscription(browsed)], ["Failed deliveries", failed_deliveries || null], ["Entry", code(entry)]],
  });
}

/**
 * Creates the browser for the queue or subscription at the API path `source`. `may` holds the
 * user's permissions, and `cause` selects a dead-letter group.
 */
export function messageBrowser(source, name, may, cause) {
  if (!may.read) {
    const tools = selectionButtons(source, name, may, () => ({ cause }), "Purge");
    return { element: card("Messages", tools, empty("You have no permission to read these messages.")) };
  }

  const content = h("div", empty("Loading…"));
  const input = h("input.selector", {
    "aria-label": "Selector",
    placeholder: "Selector, such as region = 'eu' AND JMSPriority > 4",
    spellcheck: "false",
  });
  const filter = () => ({ selector: input.value.trim() || undefined, cause });
  const preview = ({ message }) => decodeBody(message.body).text?.slice(0, 200) ?? "(binary)";
  const columns = (messages) => [
    column("Body", (it) => button(preview(it).trim() || "(empty)", () => inspect(source, name, may, it), "preview")),
    ...(messages.some(subscription) ? [column("Subscription", subscription)] : []),
    ...(source.startsWith("scheduled/") ? SCHEDULE_COLUMNS : [column("State", (it) => badge(...STATES[it.state]))]),
    column("Sent", (it) => h("time", dateTime(it.message.timestamp))),
    numberColumn("Priority", (it) => it.message.priority),
    numberColumn("Size", (it) => it.size, bytes),
  ];
  let latestLoad = 0;

  /**
   * Displays a page. `cursors` holds the cursor of each page after the first, up to the requested
   * page.
   */
  async function load(cursors, query = filter()) {
    const current = ++latestLoad;
    const result = await get(`${source}/messages`, { ...query, limit: PAGE_MESSAGES, cursor: cursors.at(-1) }).then(
      (page) => render(page, cursors, query),
      (error) => notice("danger", null, error.message),
    );
    if (current === latestLoad) content.replaceChildren(result);
  }

  function render({ messages, next, unreadable }, cursors, query) {
    const emptyText = next ? "No match in this part of the queue. Select Next to continue the search." : "No messages.";
    const back = cursors.length > 0 && (() => load(cursors.slice(0, -1), query));
    const forward = next != null && (() => load([...cursors, next], query));
    return h(
      "div",
      unreadable > 0 && notice("danger", null, `The store could not read ${plural(unreadable, "message")}.`),
      messages.length > 0 ? table(columns(messages), messages) : empty(emptyText),
      (back || forward) && pager(`Page ${cursors.length + 1}`, back, forward),
    );
  }

  function onsubmit(event) {
    event.preventDefault();
    load([]);
  }

  const tools = h(
    "form.actions.grow",
    { onsubmit },
    input,
    h("button", "Browse"),
    selectionButtons(source, name, may, filter, "Purge"),
  );
  return { element: card("Messages", tools, content), reload: () => load([]) };
}
