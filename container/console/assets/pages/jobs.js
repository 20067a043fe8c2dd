// The recurring jobs.

import { action, blank, capitalize, errorText, holdLabel, holdNote, listenerLink, relativeTime } from "../parts.js";
import { get, path, request } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { latency } from "../shared/format.js";
import { actionColumn, column, table } from "../shared/table.js";
import { ask, badge, card, code, heading, notice, toast, withCode } from "../shared/widgets.js";

/** Describes what the job is doing, or returns null if it only waits for its next occurrence. */
function activity({ problem, is_running, state, holds }) {
  if (problem) return badge("Problem", "danger", problem);
  if (is_running) return badge("Running", "success");
  if (holds.length > 0) return [badge(holdLabel(holds[0]), "warning"), holdNote({ holds })];
  return state === "running" ? null : badge(capitalize(state), "warning");
}

const status = (it) => (it.is_failing ? [badge("Failing", "danger"), " ", activity(it)] : (activity(it) ?? badge("Scheduled")));

function result({ last_result: it, problem }) {
  if (problem) return errorText(problem);
  if (!it) return null;
  const outcome = h(it.error == null ? "span.good" : "span.alarming", it.error == null ? "Succeeded" : "Failed");
  return [outcome, " ", relativeTime(it.at), h("span.muted", ` · took ${latency(it.elapsed_ms)}`), it.error != null && h("small", errorText(it.error))];
}

function runNow({ id, state }) {
  ask({
    title: `Run ${id} now`,
    content: [
      h("p", "One instance of the service runs the job an extra time. The schedule does not change."),
      state === "paused" && notice("warning", null, "The job is paused, so the run waits until you resume the job."),
    ],
    confirm: "Run job",
    async submit() {
      const waiting = await request("POST", path("jobs", id, "run"));
      if (waiting) toast(withCode(waiting.notice), "warning");
      else toast(`Queued a run of ${id}.`);
    },
  });
}

const COLUMNS = [
  column("Job", (it) => [listenerLink(it.id), h("small.muted.whole", code(it.schedule))]),
  column("Status", status),
  column("Last completed", (it) => relativeTime(it.last_success)),
  column("Next run", (it) => relativeTime(it.next_run)),
  { ...column("Last result", result), style: "fill" },
  actionColumn((it) => action("Run now", () => runNow(it))),
];

export function jobListPage() {
  const content = h("div");
  const nothing = () => blank("No jobs", "A function with ", h("code", '#[corriere::scheduled(every = "1h")]'), " appears here with its runs.");
  return {
    content: [heading("Jobs", "The status and the results cover all instances. Each run happens in one of them."), content],
    async refresh() {
      const jobs = await get("jobs");
      patch(content, jobs.length > 0 ? card("All jobs", null, table(COLUMNS, jobs)) : nothing());
    },
  };
}
