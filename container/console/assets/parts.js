// What several pages of the service's console use.

import { searchLocation, withTyped } from "./conditions.js";
import { path } from "./shared/api.js";
import { h, svg } from "./shared/dom.js";
import { dateTime, duration, number } from "./shared/format.js";
import { pager } from "./shared/table.js";
import { announceChange, badge, button, empty, link, notice, withCode } from "./shared/widgets.js";

/**
 * What the latest overview has said. `skew` is the lead of the service's clock over the browser's,
 * in milliseconds.
 */
export const session = { isReadOnly: false, maySend: false, isShared: false, hasHistory: false, instance: "", skew: 0 };

export const sum = (items, value) => items.reduce((total, it) => total + value(it), 0);
export const capitalize = (text) => text[0].toUpperCase() + text.slice(1);

/** Turns a message of the API into a sentence. */
export const sentence = (text) => withCode(`${capitalize(text)}.`);

/** Creates a button that changes something, or nothing if the console is read-only. */
export const action = (label, run, style) => !session.isReadOnly && button(label, run, style);

/** Labels figures and actions that other instances of the service do not share. */
export const thisProcess = () => h("span.scope", { title: `Only ${session.instance}. Other instances have their own console.` }, "This process");
/** Labels what instances share even without a data source. With one, that goes without saying. */
export const allInstances = () => !session.isShared && h("span.scope.shared", { title: "Every instance of the service sees the same." }, "All instances");
/** Labels what instances share only if they have a data source. */
export const serviceScope = () => !session.isShared && thisProcess();

export const isKnown = (it) => it != null && (it.is_complete || it.count > 0);

/** Formats a count of the API, which can be unknown, a lower bound, or an upper bound. */
export const amount = (it) => (isKnown(it) ? `${it.is_shared && it.count > 0 ? "up to " : ""}${number(it.count)}${it.is_complete ? "" : "+"}` : "–");

/** Adds up counts. The result is unknown only if all of them are. */
export function addAmounts(amounts) {
  const known = amounts.filter(Boolean);
  if (known.length === 0) return null;
  return { count: sum(known, (it) => it.count), is_complete: amounts.every((it) => it?.is_complete), is_shared: known.some((it) => it.is_shared) };
}

/** Shows a time as its distance from now. */
export function relativeTime(millis) {
  if (millis == null) return null;
  const seconds = (millis - Date.now() - session.skew) / 1000;
  const distance = duration(Math.abs(seconds));
  const text = Math.abs(seconds) < 1 ? "now" : seconds > 0 ? `in ${distance}` : `${distance} ago`;
  return h("time", { title: dateTime(millis) }, text);
}

export const listenerLink = (id) => link(id, "listeners", id);
export const messageId = (id) => id && h("a", { href: `#/${path("messages", "search", id)}` }, h("code.id", { title: id }, id));

/** Says what to do about a count of dead letters. `target` is the location of their page. */
export function reviewNote(letters, ...target) {
  if (!isKnown(letters)) return link("Not counted", "dead-letters");
  return letters.count > 0 ? link("Review and retry", ...target) : "none to review";
}

/** Shows an untrusted error on at most a few lines. */
export const errorText = (text) => h("span.error-text", { title: text }, withCode(text || "(no cause)"));

const HOLD_LABELS = {
  paused: "Paused",
  disconnected: "Disconnected",
  circuit_breaker: "Circuit open",
  rate_limited: "Rate limited",
  rate_limit_reached: "At rate limit",
  shared_concurrency: "At shared limit",
  blocking_retry: "Awaits a retry",
  retry_window_full: "Full of retries",
  crash_suspect: "Isolating a crash suspect",
  back_pressure: "Back pressure",
  stalled: "Stalled",
};

export const holdLabel = ({ reason }) => HOLD_LABELS[reason] ?? "Held back";

/** Returns the label and the tone that summarise a listener. */
export function listenerState({ state, problem, holds, failed_per_s, handled_per_s, busy, retrying }) {
  if (problem) return ["Problem", "danger"];
  if (state !== "running") return [capitalize(state), "warning"];
  if (failed_per_s > handled_per_s) return ["Failing", "danger"];
  if (holds.length > 0) return [holdLabel(holds[0]), "warning"];
  if (handled_per_s > 0 || busy > 0) return ["Active", "success"];
  return retrying.count > 0 ? ["Retrying", "warning"] : ["Idle", "neutral"];
}

export const stateBadge = (listener) => badge(...listenerState(listener), listener.problem ?? listener.holds[0]?.description);

/** Says why a listener is held back, or nothing if it is not. */
export function holdNote({ holds: [hold] }) {
  if (!hold) return null;
  return h("small.reason", sentence(hold.description), hold.since > 0 && [" That was ", relativeTime(hold.since), "."]);
}

/** Names a listener on a page that is about something else, with the reason if it is held back. */
export function listenerWithHold(id, listeners) {
  const listener = listeners.find((it) => it.id === id);
  return [listenerLink(id), " ", listener?.holds.length > 0 && [stateBadge(listener), holdNote(listener)]];
}

const OUTCOMES = {
  retried: ["Retried", "warning"],
  dead_lettered: ["Dead letter", "danger"],
  discarded: ["Discarded", "neutral"],
  already_settled: ["Already settled", "neutral"],
  unsettled: ["Not settled", "warning"],
};

export const outcomeBadge = (outcome) => outcome && badge(...OUTCOMES[outcome]);

/** Draws the last minute of a rate. */
export function sparkline(values) {
  const [width, height, points] = [84, 22, 60];
  const top = Math.max(...values, 1e-9);
  const x = (index) => (width * (points - values.length + index)) / (points - 1);
  const line = values.map((value, index) => `${x(index).toFixed(1)},${(height - 2 - ((height - 4) * value) / top).toFixed(1)}`);
  const isFlat = values.every((value) => value === 0);
  return svg(isFlat ? "svg.sparkline.flat" : "svg.sparkline", { width, height, "aria-hidden": "true" }, svg("polyline", { points: line.join(" ") }));
}

/** Fills a page that has nothing to show, and says what would appear. */
export const blank = (title, ...text) => h("section.card.blank", h("h2", title), h("p", text));

/** Creates the search box. A search keeps the exact conditions of `filter`. */
export function searchForm(filter = {}) {
  const input = h("input.search", { type: "search", required: true, value: filter.search, placeholder: "ID, correlation ID, group or text", "aria-label": "Search messages" });
  function onsubmit(event) {
    event.preventDefault();
    const target = searchLocation(withTyped(filter, input.value));
    if (target === location.hash) announceChange();
    else location.hash = target;
  }
  return h("form.actions", { onsubmit }, input, h("button", "Search"));
}

/**
 * Creates a list that the service pages. `read` turns a cursor into a page's `content` and the
 * `next` cursor.
 */
export function pagedList(read) {
  const element = h("div", empty("Loading…"));
  let latestLoad = 0;

  /**
   * Displays a page. `cursors` holds the cursor of each page after the first, up to the requested
   * page.
   */
  async function load(cursors) {
    const current = ++latestLoad;
    const { content, next } = await read(cursors.at(-1)).catch((error) => ({ content: notice("danger", null, withCode(error.message)) }));
    const back = cursors.length > 0 && (() => load(cursors.slice(0, -1)));
    const forward = next != null && (() => load([...cursors, next]));
    if (current === latestLoad) element.replaceChildren(h("div", content, (back || forward) && pager(`Page ${cursors.length + 1}`, back, forward)));
  }

  return { element, reload: () => load([]) };
}
