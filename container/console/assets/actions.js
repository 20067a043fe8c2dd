// Shows the progress and the results of the actions on messages, on whichever page is open.

import { action, errorText } from "./parts.js";
import { path, request } from "./shared/api.js";
import { h, patch } from "./shared/dom.js";
import { number, plural } from "./shared/format.js";
import { announceChange, button, link, withCode } from "./shared/widgets.js";

const SUCCESS_MILLIS = 8000;
/**
 * How long an action stays on display although the answering instance does not know it. It may have
 * only just begun.
 */
const UNKNOWN_MILLIS = 20_000;

/** What each operation is called while it runs, when it has ended, and beside its count. */
const WORDS = {
  "run-now": ["Releasing", "Released", "due now"],
  retry: ["Retrying", "Retried", "handled"],
  delete: ["Deleting", "Deleted", "deleted"],
  "dead-letter": ["Dead-lettering", "Dead-lettered", "dead-lettered"],
};

/** The actions on display, by id. */
const shown = new Map();

export const nounOf = (state) => (state === "dead" ? "dead letter" : `${state} message`);
const finished = (it) => it.succeeded + it.failed + it.skipped;
const isClean = (it) => !it.is_running && !it.error && it.is_complete && it.failed + it.skipped === 0;

function headline(it) {
  const [doing, done] = WORDS[it.operation];
  if (it.is_running) return it.is_stopped ? "Stopping after the running handlers" : `${doing} ${nounOf(it.state)}s of ${it.subject}`;
  if (it.error) return `${doing} failed`;
  return it.is_stopped ? `${doing} stopped` : `${done} ${plural(it.succeeded + it.failed, nounOf(it.state))}`;
}

function counts(it) {
  const hasEndedEarly = !it.is_running && !it.error && !it.is_stopped && !it.is_complete && it.skipped === 0;
  const mayBeFetched = it.skipped > 0 && it.operation === "delete" && ["waiting", "retrying"].includes(it.state);
  return [
    `${number(it.succeeded)} ${WORDS[it.operation][2]}`,
    it.failed > 0 && `${number(it.failed)} failed again`,
    it.skipped > 0 && `${number(it.skipped)} gone, changed or not available`,
    it.is_running && it.total != null && `${number(Math.max(it.total - finished(it), 0))} to go`,
    hasEndedEarly && "some could not be reached",
    mayBeFetched && "if a worker has fetched them, pause the listener and delete again",
  ].filter(Boolean).join(" · ");
}

function panel(it) {
  const tone = it.is_running ? "neutral" : isClean(it) ? "success" : it.error ? "danger" : "warning";
  const stop = () => request("POST", path("actions", it.id, "stop")).then(track);
  return h(
    `div.action-panel.${tone}`,
    h("header", h("strong", headline(it)), it.is_running ? !it.is_stopped && action("Stop", stop) : button("Dismiss", () => dismiss(it.id))),
    it.cause != null && h("p.muted", errorText(it.cause)),
    it.is_running && h("progress", { value: it.total && finished(it), max: it.total, "aria-label": "Progress" }),
    h("p", counts(it)),
    it.failed > 0 && h("p", link("Show the latest errors", "listeners", it.subject)),
    it.error && h("p", withCode(it.error)),
  );
}

function render() {
  patch(document.getElementById("action-panels"), [...shown.values()].map(panel));
}

function dismiss(id) {
  shown.delete(id);
  render();
}

/** Shows an action until it has succeeded or the user dismisses it. */
export function track(it) {
  // Successes make room, so that a series of small actions does not fill the page.
  if (!shown.has(it.id)) [...shown.values()].filter(isClean).forEach(({ id }) => shown.delete(id));
  shown.set(it.id, { ...it, seenAt: Date.now() });
  render();
  if (isClean(it)) setTimeout(() => dismiss(it.id), SUCCESS_MILLIS);
}

/**
 * Updates the display from the service's list, which also has the actions of other operators and
 * instances.
 */
export function showActions(actions) {
  for (const it of actions) {
    const wasRunning = shown.get(it.id)?.is_running;
    if (wasRunning || (it.is_running && !shown.has(it.id))) track(it);
    if (wasRunning && !it.is_running) announceChange();
  }
  for (const it of shown.values()) {
    if (it.is_running && Date.now() - it.seenAt > UNKNOWN_MILLIS) track({ ...it, is_running: false, error: "Its instance has stopped. The other messages are still there." });
  }
}
