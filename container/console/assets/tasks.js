// Shows the progress and the results of the actions on dead letters, on whichever page is open.

import { action, errorText } from "./parts.js";
import { path, request } from "./shared/api.js";
import { h, patch } from "./shared/dom.js";
import { number, plural } from "./shared/format.js";
import { announceChange, button } from "./shared/widgets.js";

const SUCCESS_MILLIS = 8000;

/** The tasks on display, by id. */
const shown = new Map();

const finished = (task) => task.handled + task.failed + task.discarded + task.skipped;
const isClean = (task) => task.state === "done" && task.is_complete && task.failed + task.skipped === 0;

function headline(task) {
  const [doing, noun] = task.action === "retry" ? ["Retrying", "Retry"] : ["Discarding", "Discarding"];
  if (task.state === "running" && task.is_stopping) return "Stopping after the running handlers";
  if (task.state === "running") return `${doing} dead letters of ${task.listener}`;
  if (task.state !== "done") return `${noun} ${task.state}`;
  return `${task.action === "retry" ? "Retried" : "Discarded"} ${plural(finished(task) - task.skipped, "dead letter")}`;
}

function counts(task) {
  return [
    task.action === "retry" ? `${number(task.handled)} handled` : `${number(task.discarded)} discarded`,
    task.failed > 0 && `${number(task.failed)} failed again`,
    task.skipped > 0 && `${number(task.skipped)} left as they were`,
    task.state === "running" && task.total != null && `${number(Math.max(task.total - finished(task), 0))} to go`,
    task.state === "done" && !task.is_complete && "some could not be reached",
  ].filter(Boolean).join(" · ");
}

function panel(task) {
  const isRunning = task.state === "running";
  const tone = isRunning ? "neutral" : isClean(task) ? "success" : task.state === "failed" ? "danger" : "warning";
  const stop = () => request("POST", path("tasks", task.id, "stop")).then(track);
  return h(
    `div.task.${tone}`,
    h("header", h("strong", headline(task)), isRunning ? !task.is_stopping && action("Stop", stop) : button("Dismiss", () => dismiss(task.id))),
    task.cause != null && h("p.muted", errorText(task.cause)),
    isRunning && h("progress", { value: task.total && finished(task), max: task.total, "aria-label": "Progress" }),
    h("p", counts(task)),
    task.error && h("p", task.error),
  );
}

function render() {
  patch(document.getElementById("tasks"), [...shown.values()].map(panel));
}

function dismiss(id) {
  shown.delete(id);
  render();
}

/** Shows a task until it has succeeded or the user dismisses it. */
export function track(task) {
  // Successes make room, so that a series of small actions does not fill the page.
  if (!shown.has(task.id)) [...shown.values()].filter(isClean).forEach((it) => shown.delete(it.id));
  shown.set(task.id, task);
  render();
  if (isClean(task)) setTimeout(() => dismiss(task.id), SUCCESS_MILLIS);
}

/** Updates the display from the service's list, which also has the tasks of other operators. */
export function showTasks(tasks) {
  for (const { id } of shown.values()) {
    // The service has restarted, or another instance has answered.
    if (!tasks.some((it) => it.id === id) && shown.get(id).state === "running") dismiss(id);
  }
  for (const task of tasks) {
    const wasRunning = shown.get(task.id)?.state === "running";
    if (wasRunning || (task.state === "running" && !shown.has(task.id))) track(task);
    if (wasRunning && task.state !== "running") announceChange();
  }
}
