// Shows messages in any state, and acts on one or on many. A `place` has the `state`, either the
// `listener` or the `queue`, and what can be done there. A `filter` can add a `search`,
// `conditions` or a `cause`. A place on the search page has the `filter` to which a clicked value
// is added.

import { nounOf, track } from "./actions.js";
import { conditionList, hasConditions, linkValues, valueLink } from "./conditions.js";
import { timelineSection } from "./history.js";
import { action, capitalize, errorText, relativeTime, session } from "./parts.js";
import { exchange, get, path, request, withQuery } from "./shared/api.js";
import { h } from "./shared/dom.js";
import { saveFile } from "./shared/download.js";
import { dateTime, plural } from "./shared/format.js";
import { askForEdit, showMessage } from "./shared/message.js";
import { actionColumn, column, table } from "./shared/table.js";
import { announceChange, ask, button, closeDialogs, code, field, notice, openDialog, toast, withCode } from "./shared/widgets.js";

export const deadPlace = (listener) => ({ state: "dead", listener, can_list: true, can_retry: true, can_delete: true });
export const queuePlace = (queue, state) => ({ state, queue: queue.name, hasListener: queue.listeners.length > 0, ...queue[state] });

const scope = ({ listener, queue }) => ({ listener, queue });
const url = (place, ...rest) => path("messages", place.state, ...rest);
const parameters = (place, query) => ({ ...scope(place), ...query, conditions: JSON.stringify(query.conditions) });
const begin = async (place, operation, body) => track(await request("POST", url(place, operation), { ...scope(place), ...body }));

/** Reads a page. `query` is a filter with an optional `cursor`. */
export const readPage = (place, query) => get(url(place), parameters(place, query));
/** Counts the messages that an action would touch. `query` is a filter with an optional `limit`. */
export const readCount = (place, query) => get(url(place, "count"), parameters(place, query));

const DIALOGS = {
  "run-now": { title: "Run", confirm: "Run them now", lead: "This ends the delays of ", tail: "A retry keeps its attempts." },
  retry: { title: "Retry", confirm: "Retry letters", lead: "The listener gets another try at ", tail: "A letter that fails again stays." },
  delete: { title: "Delete", confirm: "Delete permanently", lead: "This deletes ", tail: "It cannot be undone.", style: "destructive" },
};

/** Warns that free text is no exact condition, and demands a confirmation of its own. */
function freeTextWarning(search) {
  const example = ["This also deletes messages with a value such as ", h("code", `${search}0`), ", in any field and in any letter case. "];
  const advice = "To match exactly, cancel, open a message and click the value.";
  return [
    notice("warning", "The text can be a part of another value", [example, advice]),
    field("I understand that longer values match too", "is_understood", { type: "checkbox", required: true }),
  ];
}

/** Explains why a bulk action finds none of the messages that the page lists as waiting. */
function explainSpared() {
  const title = "Only reminders and retries are left";
  const reason = "These messages are due reminders or retries. The broker lists them as waiting, but a bulk action spares them.";
  const advice = "To delete a reminder, pause the listener, and choose `Delete` in its row. For many, let your code list them and pass their ids to `ids(…).delete()`. Delete a retry under `Retrying`, or in the broker's own console.";
  const close = h("div.actions", h("button", { onclick: closeDialogs }, "Close"));
  openDialog("prompt", title, h("h2", title), h("div.fields", h("p", reason), h("p", withCode(advice)), close));
}

/** Counts the selected messages, and asks before an action on them. */
async function confirmMany(place, operation, filter) {
  const { title, confirm, lead, tail, style } = DIALOGS[operation];
  const { count, is_complete, ids } = await readCount(place, filter);
  if (count === 0 && !is_complete) return toast("Found none, but not every message could be searched.", "warning");
  if (count === 0 && place.state === "waiting" && (await readPage(place, { ...filter, limit: 1 })).messages.length > 0) return explainSpared();
  if (count === 0) return toast(`There are no such ${nounOf(place.state)}s now.`, "warning");

  const isDestructive = operation === "delete";
  // A retry of a cause or of all letters repeats its filter, so it also reaches uncounted letters.
  const isByIds = ids != null && (operation !== "retry" || hasConditions(filter));
  const reachesUncounted = !is_complete && !isByIds && !isDestructive;
  const sparesDue = place.state === "waiting" && place.hasListener;
  const spared = sparesDue ? "Retries and reminders stay, also those that are due. So does whatever arrives from now on." : "Whatever arrives from now on stays.";
  ask({
    title: `${title} ${nounOf(place.state)}s`,
    content: [
      h("p", lead, h("strong", plural(count, nounOf(place.state))), " of ", h("code", place.listener ?? place.queue), ". ", tail),
      conditionList(filter),
      operation !== "retry" && h("p", spared),
      !is_complete && h("p", reachesUncounted ? "There may be more, which this also reaches." : "The count is incomplete. There may be more, so repeat this afterwards."),
      ids == null && h("p", "The broker cannot list them, so the count can include the letters of other listeners. Those stay."),
      filter.cause != null && notice("danger", "Cause", withCode(filter.cause)),
      isDestructive && filter.search != null && freeTextWarning(filter.search),
      field("Limit to the oldest (optional)", "limit", { type: "number", min: 1, placeholder: "No limit" }),
    ],
    confirm,
    style,
    submit(values) {
      const limit = Math.min(Number(values.limit) || Infinity, reachesUncounted ? Infinity : count);
      if (isByIds) return begin(place, operation, { ids: ids.slice(0, limit), counted_by: filter });
      return begin(place, operation, { ...filter, all: !hasConditions(filter) && filter.cause == null, limit: limit < Infinity ? limit : null });
    },
  });
}

/**
 * Creates the buttons that act on all messages which `filter` selects. `suffix` completes their
 * labels.
 */
export function bulkButtons(place, filter, suffix, style) {
  return [
    place.can_run_now && action(`Run${suffix} now`, () => confirmMany(place, "run-now", filter), style),
    place.can_retry && action(`Retry${suffix}`, () => confirmMany(place, "retry", filter), style),
    place.state === "dead" && place.can_list && button(`Download${suffix}`, () => downloadMany(place, filter)),
    place.can_delete && action(`Delete${suffix}`, () => confirmMany(place, "delete", filter), "caution"),
  ];
}

async function actAtOnce(place, operation, id) {
  await begin(place, operation, { ids: [id] });
  closeDialogs();
  announceChange();
}

function confirmDelete(place, { id, preview }) {
  ask({
    title: `Delete this ${nounOf(place.state)}`,
    content: [h("p", "No listener will get it. This cannot be undone."), preview && h("pre", preview)],
    confirm: "Delete permanently",
    style: "destructive",
    submit: () => begin(place, "delete", { ids: [id] }),
  });
}

function confirmDeadLetter(place, { id, preview }) {
  ask({
    title: "Give up on this message",
    content: [h("p", "It becomes a dead letter, which you can retry later. The messages behind it continue."), preview && h("pre", preview)],
    confirm: "Make it a dead letter",
    style: "destructive",
    submit: () => begin(place, "dead-letter", { ids: [id] }),
  });
}

function messageButtons(place, message, style) {
  return [
    place.can_run_now && action("Run now", () => actAtOnce(place, "run-now", message.id), style),
    place.can_retry && action("Retry", () => actAtOnce(place, "retry", message.id), style),
    message.instance && action("Dead-letter", () => confirmDeadLetter(place, message), "caution"),
    place.can_delete && action("Delete", () => confirmDelete(place, message), "caution"),
  ];
}

/** Saves a file of the API under the name that the service gives it, and returns its content. */
async function download(place, kind, query) {
  const response = await exchange("GET", withQuery(url(place, kind), parameters(place, query)));
  const content = await response.blob();
  saveFile(content, response.headers.get("Content-Disposition")?.match(/filename="(.+)"/)?.[1] ?? "");
  return content;
}

async function downloadMany(place, filter) {
  const { letters, is_complete } = JSON.parse(await (await download(place, "files", filter)).text());
  const count = plural(letters.length, "dead letter");
  if (is_complete) toast(`Downloaded ${count}.`);
  else toast(`Downloaded only the oldest ${count}. To reach others, download one cause or the matches of a search.`, "warning");
}

async function inspect(place, id) {
  const found = await get(url(place, "message"), { ...scope(place), id });
  const isDead = place.state === "dead";
  // A redacted or decoded body must not replace the stored one.
  const editable = found.is_body_verbatim ? found.message : { ...found.message, body: "empty" };
  const edit = () => askForEdit(editable, "You can still change its properties.", (changes) => begin(place, "retry-edited", { id, ...changes }));
  const group = found.conditions.find((it) => it.group != null);

  showMessage(found.message, {
    title: capitalize(nounOf(place.state)),
    actions: [messageButtons(place, found, "primary"), isDead && [session.maySend && button("Edit", edit), button("Download", () => download(place, "file", { id }))]],
    lead: [
      found.last_error && notice("danger", isDead ? "Cause" : "Last error", withCode(found.last_error)),
      !found.is_body_verbatim && h("p.hint", "The body is shown redacted, or decoded with its schema. The listener gets the stored one."),
      isDead && h("p.hint", "To reproduce it in a test, download it and call ", h("code", `app.replay("${found.file_name}").await`), "."),
      timelineSection(found.key),
      found.conditions.length > 0 && h("p.hint", "Click an underlined value to find the messages that have exactly that value."),
    ],
    details: [
      ["Group", group ? valueLink(found.group, group, place.filter) : found.group],
      ["Due", dateTime(found.due_at)],
      ["Failed", dateTime(found.failed_at)],
      ["Attempts", found.attempts],
      ["Waits in", found.instance],
    ],
  });
  linkValues(document.querySelector("dialog:last-of-type"), found.conditions, place.filter);
}

/** Leaves out the columns that none of `rows` has a value for. */
export function messageTable(place, rows) {
  const has = (name) => rows.some((it) => it[name]);
  const isDead = place.state === "dead";
  const columns = [
    { ...column("Message", (it) => button(it.preview?.trim() || "(no text)", () => inspect(place, it.id), "preview")), style: "fill" },
    has("group") && column("Group", (it) => code(it.group)),
    has("last_error") && { ...column(isDead ? "Cause" : "Last error", (it) => it.last_error && errorText(it.last_error)), style: "fill" },
    has("attempts") && { ...column("Attempts", (it) => it.attempts), style: "number" },
    isDead ? column("Failed", (it) => relativeTime(it.failed_at)) : column("Sent", (it) => relativeTime(it.enqueued_at)),
    has("due_at") && column("Due", (it) => relativeTime(it.due_at)),
    has("instance") && column("Waits in", (it) => it.instance),
    actionColumn((it) => messageButtons(place, it)),
  ];
  return table(columns.filter(Boolean), rows);
}
