// The dead letters, grouped by listener and cause. The groups are counts that the service caches, so the timer refreshes
// them. Letters are read only on request.

import { action, allInstances, amount, blank, errorText, listenerLink, pagedList, relativeTime, searchForm, sentence, sum } from "../parts.js";
import { exchange, get, path, request, withQuery } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { dateTime, plural } from "../shared/format.js";
import { askForEdit, showMessage } from "../shared/message.js";
import { actionColumn, column, table } from "../shared/table.js";
import { announceChange, ask, badge, button, card, closeDialogs, empty, field, heading, link, notice } from "../shared/widgets.js";
import { track } from "../tasks.js";

const url = (listener, operation) => path("dead-letters", listener, operation);
const letters = (it) => `${amount(it)} dead ${it.count === 1 ? "letter" : "letters"}`;

/** Returns the groups of a summary. A broker that cannot list the letters has one group without a cause. */
export function causesOf({ listener, access, count, is_complete, is_shared, groups = [] }) {
  if (access === "ordered" && count > 0) return [{ listener, count, is_complete, is_shared }];
  return groups.map((group) => ({ ...group, listener, is_complete }));
}

export function causeLink({ listener, cause }) {
  return cause == null ? link("Causes unknown", "dead-letters") : link(errorText(cause), "dead-letters", listener, cause);
}

/** Asks before an action on all letters of a listener, or on those with one cause. `size` is their count, if it is known. */
function confirmBulk(operation, listener, cause, size) {
  const subject = h("strong", size?.count > 0 ? letters(size) : "the dead letters");
  const isRetry = operation === "retry";
  const text = isRetry
    ? ["The listener ", h("code", listener), " handles ", subject, " again. A letter that fails again stays."]
    : ["This deletes ", subject, " of ", h("code", listener), " for all instances. It cannot be undone."];
  ask({
    title: isRetry ? "Retry dead letters" : "Discard dead letters",
    content: [
      h("p", text),
      cause != null && notice("danger", "Cause", cause),
      field("Limit to the oldest (optional)", "limit", { type: "number", min: 1, placeholder: "No limit" }),
    ],
    confirm: isRetry ? "Retry letters" : "Discard permanently",
    style: isRetry ? "primary" : "destructive",
    async submit({ limit }) {
      // A discard must not reach the letters that have arrived since they were counted.
      const bounds = [Number(limit), !isRetry && size?.is_complete && size.count].filter(Boolean);
      const filter = cause == null ? { all: true } : { cause };
      track(await request("POST", url(listener, operation), { ...filter, limit: bounds.length > 0 ? Math.min(...bounds) : null }));
    },
  });
}

function bulkButtons(listener, cause, size, suffix = "", style) {
  return [
    action(`Retry${suffix}`, () => confirmBulk("retry", listener, cause, size), style),
    action(`Discard${suffix}`, () => confirmBulk("discard", listener, cause, size), "caution"),
  ];
}

function listenerCard(summary) {
  const { listener, access, count, is_complete, is_shared, advice, queues, is_collected } = summary;
  const groups = causesOf(summary);
  const unlisted = count - sum(groups, (it) => it.count);
  const columns = [
    { ...column("Cause", causeLink), style: "fill" },
    { ...column("Letters", (it) => h("span.share", h("progress", { value: it.count, max: groups[0].count, "aria-hidden": "true" }), h("span", amount(it)))), style: "number" },
    column("Last failure", (it) => relativeTime(it.last_failed_at)),
    actionColumn((it) => bulkButtons(listener, it.cause, it)),
  ];
  const place = is_collected ? "collected in the database" : queues.map((it) => it.replace(/^queue:\/\//, "")).join(", ");
  const title = [listenerLink(listener), " ", badge(letters(summary), "danger"), h("span.aside", place)];
  const tools = h("div.actions", access === "full" && link("Browse", "dead-letters", listener), bulkButtons(listener, null, summary, " all"));
  return card(
    title,
    tools,
    access === "full" && table(columns, groups),
    access === "ordered" && notice("neutral", "Causes unknown", sentence(advice)),
    is_shared && h("footer", "Other listeners share this queue, and the count includes their letters. An action leaves those alone."),
    unlisted > 0 && h("footer", `Rarer causes account for ${plural(unlisted, "more letter")}.`),
    access === "full" && advice && h("footer", h("span", sentence(advice), !is_complete && " An action also reaches the others.")),
  );
}

/** Returns the dead-letter queues that have more letters than the listeners account for, as after one has been removed. */
export function unclaimedQueues(queues, summaries) {
  const claimed = (name) => summaries.filter((it) => !it.is_collected && it.queues?.includes(name));
  const hasMore = ({ name, waiting }) => claimed(name).every((it) => it.is_complete) && waiting.amount?.count > sum(claimed(name), (it) => it.count);
  return summaries.every((it) => it.queues) ? queues.filter((it) => it.has_dead_letters && hasMore(it)) : [];
}

function unclaimedCard(queues) {
  const columns = [
    { ...column("Queue", (it) => link(it.name, "messages", "waiting", it.name)), style: "fill" },
    { ...column("All letters", (it) => amount(it.waiting.amount)), style: "number" },
  ];
  const note = h("footer", "They belong to a removed listener or to another service, or have only just arrived.");
  return card("Queues with further letters", null, table(columns, queues), note);
}

export function deadLetterListPage() {
  const cards = h("div.stack", empty("Counting…"));
  const subtitle = "A retry reaches only the listener that failed. In a cause, # stands for a number or an ID.";
  return {
    content: [heading("Dead letters", subtitle, allInstances(), searchForm()), cards],
    async refresh() {
      const all = await get("dead-letters");
      const unclaimed = unclaimedQueues(await get("messages").catch(() => []), all);
      const found = all.filter((it) => it.count > 0).sort((a, b) => b.count - a.count);
      const unknown = all.filter((it) => it.error || (!it.count && it.access !== "ordered" && it.advice));
      const isCounting = all.some((it) => !it.access && !it.error);
      const isEmpty = found.length + unclaimed.length === 0 && !isCounting && unknown.length === 0;
      const reasons = [column("Listener", (it) => listenerLink(it.listener)), { ...column("Reason", (it) => sentence(it.error ?? it.advice)), style: "fill" }];
      patch(
        cards,
        found.map(listenerCard),
        isEmpty && blank("No dead letters", "A message that fails all its attempts appears here, grouped with others that have the same cause."),
        unclaimed.length > 0 && unclaimedCard(unclaimed),
        unknown.length > 0 && card("Not counted", null, table(reasons, unknown)),
        isCounting && empty("Counting…"),
      );
    },
  };
}

async function retryOne(listener, id) {
  track(await request("POST", url(listener, "retry"), { ids: [id] }));
  closeDialogs();
  announceChange();
}

function discardOne(listener, id) {
  ask({
    title: "Discard this dead letter",
    content: h("p", "This deletes the message. It cannot be undone."),
    confirm: "Discard permanently",
    style: "destructive",
    submit: async () => track(await request("POST", url(listener, "discard"), { ids: [id] })),
  });
}

async function download(listener, id) {
  const href = URL.createObjectURL(await (await exchange("GET", withQuery(url(listener, "file"), { id }))).blob());
  h("a", { href, download: `${listener}-dead-letter.json` }).click();
  URL.revokeObjectURL(href);
}

async function inspect(listener, id) {
  const { message, cause, failed_at, attempts, is_body_verbatim } = await get(url(listener, "letter"), { id });
  const retryEdited = async (edit) => track(await request("POST", url(listener, "retry-edited"), { id, ...edit }));
  // A redacted or decoded body must not replace the stored one.
  const editable = is_body_verbatim ? message : { ...message, body: "empty" };
  showMessage(message, {
    title: "Dead letter",
    actions: [
      action("Retry", () => retryOne(listener, id), "primary"),
      action("Edit", () => askForEdit(editable, "You can still change its properties.", retryEdited)),
      button("Download", () => download(listener, id)),
      action("Discard", () => discardOne(listener, id), "caution"),
    ],
    lead: [
      notice("danger", "Cause", cause),
      !is_body_verbatim && h("p.hint", "The body is shown redacted, or decoded with its schema. A retry uses the stored one."),
      h("p.hint", "To reproduce it in a test, download it and call ", h("code", `app.replay("${listener}-dead-letter.json").await`), "."),
    ],
    details: [["Failed", dateTime(failed_at)], ["Attempts", attempts]],
  });
}

export function letterColumns(listener) {
  return [
    { ...column("Message", (it) => button(it.preview?.trim() || "(no text)", () => inspect(listener, it.id), "preview")), style: "fill" },
    { ...column("Cause", (it) => errorText(it.cause)), style: "fill" },
    { ...column("Attempts", (it) => it.attempts), style: "number" },
    column("Failed", (it) => relativeTime(it.failed_at)),
    actionColumn((it) => [action("Retry", () => retryOne(listener, it.id)), action("Discard", () => discardOne(listener, it.id), "caution")]),
  ];
}

/** The location is `LISTENER`, or `LISTENER/CAUSE` for one group. */
export function deadLetterPage({ names: [listener, cause] }) {
  const [tools, size] = [h("div.actions"), h("span")];
  const list = pagedList(async (cursor) => {
    const { letters: rows, next } = await get(url(listener, "letters"), { cause, cursor });
    return { content: rows.length > 0 ? table(letterColumns(listener), rows) : empty("No dead letters."), next };
  });

  return {
    content: [
      heading([listener, " ", size], link("← All dead letters", "dead-letters"), tools),
      cause != null && notice("danger", "Cause", cause || "(no cause)"),
      card(["Oldest first", allInstances()], button("Reload", announceChange), list.element),
    ],
    reload: list.reload,
    async refresh() {
      const summary = (await get("dead-letters")).find((it) => it.listener === listener && it.count != null);
      const counted = summary && (cause == null ? summary : causesOf(summary).find((it) => it.cause === cause));
      patch(size, counted?.count > 0 && badge(letters(counted), "danger"));
      patch(tools, bulkButtons(listener, cause, counted, " all", "primary"));
    },
  };
}
