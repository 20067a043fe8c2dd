// The listeners and the instances of the service, and what each is doing.

import {
  action, allInstances, amount, blank, errorText, holdLabel, holdNote, listenerLink, listenerState, messageId, outcomeBadge, relativeTime, reviewNote,
  sentence, serviceScope, session, sparkline, stateBadge, sum, thisProcess,
} from "../parts.js";
import { runningTable } from "../running.js";
import { sendButton } from "../send.js";
import { get, path, request } from "../shared/api.js";
import { chartPair } from "../shared/charts.js";
import { h, patch } from "../shared/dom.js";
import { duration, latency, number, plural, rate } from "../shared/format.js";
import { actionColumn, column, liveTable, numberColumn } from "../shared/table.js";
import { announceChange, card, code, facts, heading, link, tile, toast, withCode } from "../shared/widgets.js";

const PAGE_ROWS = 8;
const HISTORY_MILLIS = 15 * 60_000;

const optionalLatency = (millis) => (millis == null ? "–" : latency(millis));
const period = (millis) => (millis < 1000 ? latency(millis) : duration(millis / 1000));
const queueLink = (label, { queue }, state) => (queue ? link(label, "messages", state, queue) : link(label, "messages"));

function pauseButtons({ id, state, holds }) {
  const post = (operation) => () => request("POST", path("listeners", id, operation)).then(announceChange);
  if (state === "paused") return action("Resume", post("resume"), "primary");
  // Resuming ends the wait after a 429, but only in the instance that serves this page.
  const isRateLimited = holds.some((it) => it.reason === "rate_limited" && it.instance === session.instance);
  const resume = isRateLimited && action("Resume", post("resume"), "primary");
  if (session.isShared) return [resume, action("Pause", post("pause"))];
  const warn = () => toast("Paused only in this process, until it restarts. A data source would share the pause.", "warning");
  return [resume, state === "running" && action("Pause", () => post("pause")().then(warn))];
}

function amountColumn(title, value, render = (it) => amount(value(it))) {
  const cell = (it) => (value(it)?.count > 0 ? render(it) : h("span.muted", amount(value(it))));
  return { ...numberColumn(title, (it) => value(it)?.count ?? -1), render: cell };
}

const LIST_COLUMNS = [
  column("Listener", (it) => `${it.id} ${it.destination}`, (it) => [listenerLink(it.id), h("small.muted", it.is_job ? "job" : it.destination)]),
  column("State", (it) => listenerState(it)[0], (it) => [stateBadge(it), holdNote(it)]),
  { ...numberColumn("Handled", (it) => it.handled_per_s), render: (it) => h("span.trend", !it.runs_elsewhere && sparkline(it.trend), h("span", rate(it.handled_per_s))) },
  numberColumn("Median", (it) => it.p50_ms, optionalLatency),
  numberColumn("p99", (it) => it.p99_ms, optionalLatency),
  { ...numberColumn("Busy", (it) => it.busy), render: (it) => h(it.busy > 0 ? "span" : "span.muted", `${it.busy}/${it.workers}`) },
  amountColumn("Retrying", (it) => it.retrying, (it) => queueLink(amount(it.retrying), it, "retrying")),
  amountColumn("Backlog", (it) => it.backlog),
  amountColumn("Dead", (it) => it.dead_letters, (it) => h("a.alarming", { href: `#/${path("dead-letters", it.id)}` }, amount(it.dead_letters))),
  actionColumn((it) => h("div.stacked", pauseButtons(it))),
];

const total = (name) => (instance) => sum(instance.listeners, (it) => it[name]);
const INSTANCE_COLUMNS = [
  column("Instance", (it) => it.name, (it) => [it.name, " ", it.name === session.instance && thisProcess()]),
  column("Version", (it) => it.version),
  numberColumn("Workers", total("workers")),
  numberColumn("Busy", total("busy")),
  numberColumn("Handled", total("handled_per_s"), rate),
  numberColumn("Failed", total("failed_per_s"), rate),
];

export function listenerListPage({ overview }) {
  const subtitle = session.isShared
    ? "A pause reaches all instances and outlasts a deployment. Latencies are those of the slowest instance."
    : "Without a data source, pausing and all figures cover only this process, except for waiting messages and dead letters.";
  const list = liveTable("All listeners", LIST_COLUMNS, "No listeners.");
  const instances = liveTable("Instances", INSTANCE_COLUMNS, "The instances are unknown.");
  const nothing = blank("No listeners", "A function with ", h("code", "#[jms_listener]"), " appears here with its rate, its latency and its errors.");
  nothing.hidden = overview.listeners > 0;
  return {
    content: [heading("Listeners", subtitle), list.element, nothing, session.isShared && instances.element],
    async refresh() {
      const listeners = await get("listeners");
      [list.element.hidden, nothing.hidden] = [listeners.length === 0, listeners.length > 0];
      list.update(listeners);
      if (session.isShared) instances.update(await get("instances"));
    },
  };
}

const RATES = {
  title: "Rate",
  format: rate,
  series: [
    { label: "Handled", tone: "success", value: (it) => it.handled_per_s },
    { label: "Failed", tone: "danger", value: (it) => it.failed_per_s },
  ],
};
const LATENCIES = {
  title: "Time to handle and settle",
  format: latency,
  tick: latency,
  floor: 0.1,
  series: [
    { label: "Median", tone: "accent", value: (it) => it.p50_ms },
    { label: "p99", tone: "violet", value: (it) => it.p99_ms },
  ],
};
const BACKLOG = {
  title: "Backlog",
  format: number,
  series: [{ label: "Messages", tone: "accent", value: (it) => it.backlog }],
};
const HOLD_COLUMNS = [
  column("Reason", holdLabel),
  { ...column("Details", (it) => it.description, (it) => h("span.error-text.long", sentence(it.description))), style: "fill" },
  column("Began", (it) => it.since, (it) => relativeTime(it.since)),
  column("Ends", (it) => it.until, (it) => relativeTime(it.until) ?? h("span.muted", "unknown")),
  column("Instance", (it) => it.instance ?? (session.isShared ? "all" : session.instance)),
];
const RETRY_COLUMNS = [
  column("Next attempt", (it) => it.due_at, (it) => relativeTime(it.due_at) ?? h("span.muted.whole", "by the broker's policy")),
  { ...column("Error", (it) => it.error, (it) => errorText(it.error)), style: "fill" },
  numberColumn("Attempt", (it) => it.attempt),
  column("Failed", (it) => it.failed_at, (it) => relativeTime(it.failed_at)),
  column("Message", (it) => it.message_id, (it) => messageId(it.message_id)),
];
const ERROR_COLUMNS = [
  column("When", (it) => it.at, (it) => relativeTime(it.at)),
  { ...column("Error", (it) => it.error, (it) => h("span.error-text.long", withCode(it.error))), style: "fill" },
  numberColumn("Attempt", (it) => it.attempt),
  column("Instance", (it) => it.instance),
  column("Outcome", (it) => it.outcome, (it) => outcomeBadge(it.outcome)),
  column("Message", (it) => it.message_id, (it) => messageId(it.message_id)),
];

function backlogLink(it) {
  return it.retrying.count > 0 ? queueLink(`${amount(it.retrying)} retrying`, it, "retrying") : queueLink("Show messages", it, "waiting");
}

function tiles(it) {
  return [
    tile("Handled", rate(it.handled_per_s), `${number(it.handled)} in total`),
    tile("Failed", rate(it.failed_per_s), `${number(it.failed)} in total`),
    tile("Median time", optionalLatency(it.p50_ms), `p99 ${optionalLatency(it.p99_ms)}`),
    tile(["Backlog", allInstances()], amount(it.backlog), backlogLink(it)),
    tile(["Dead letters", allInstances()], amount(it.dead_letters), reviewNote(it.dead_letters, "dead-letters", it.id)),
  ];
}

function settingList({ destination, saga, settings, limits: { rate_limit, shared_concurrency, circuit_breaker } }) {
  const scope = rate_limit?.shared ? "for all instances together" : "for each instance";
  return facts([
    ["Destination", destination],
    ["Subscription", settings.subscription],
    ["Selector", code(settings.selector)],
    ["Sends to", settings.send_to],
    ["Saga", saga && link(saga, "sagas")],
    ["Acknowledgement", settings.ack],
    ["Concurrency", settings.concurrency],
    ["Shared concurrency", shared_concurrency && `${plural(shared_concurrency, "handler")}, for all instances together`],
    ["Rate limit", rate_limit && `${plural(rate_limit.messages, "message")} in ${period(rate_limit.per_ms)}, ${scope}`],
    ["Circuit breaker", circuit_breaker && `opens for ${period(circuit_breaker.open_for_ms)} after ${plural(circuit_breaker.failures, "failure")}`],
    ["Timeout", settings.timeout_ms && latency(settings.timeout_ms)],
    ["History", settings.history_ms && `Kept for ${period(settings.history_ms)}`],
    ["Defined at", code(settings.location)],
  ]);
}

/**
 * Charts the totals of all instances. No process has their history, so it begins when the page
 * opens.
 */
function totalCharts(signal) {
  const charts = chartPair(RATES, BACKLOG, signal);
  let samples = [];
  function update({ handled_per_s, failed_per_s, backlog }) {
    const time = Date.now() + session.skew;
    samples = samples.filter((it) => it.time > time - HISTORY_MILLIS);
    samples.push({ time, handled_per_s, failed_per_s, backlog: backlog?.count });
    charts.update(samples);
  }
  return { element: charts.element, update };
}

export function listenerPage({ names: [id], signal }) {
  const [state, control, figures, running, settings] = [h("span"), h("span.actions"), h("div.tiles"), runningTable(), h("div.padded")];
  const charts = chartPair(RATES, LATENCIES, signal);
  const holds = liveTable("Held back", HOLD_COLUMNS, "Nothing holds the listener back.", null, PAGE_ROWS);
  const retries = liveTable("Waiting for a retry", RETRY_COLUMNS, "No message waits for a retry.", null, PAGE_ROWS);
  const errors = liveTable("Recent errors", ERROR_COLUMNS, "The handler has not failed.", null, PAGE_ROWS);
  const [totals, localNote] = [totalCharts(signal), h("p.muted", "The next two charts and the retries cover only this process.")];
  const local = h("div.stack", localNote, charts.element, retries.element);
  return {
    content: [
      heading([id, " ", state], link("← All listeners", "listeners"), serviceScope(), control),
      figures,
      holds.element,
      totals.element,
      local,
      running.element,
      errors.element,
      card("Settings", null, settings),
    ],
    async refresh() {
      const listener = await get(path("listeners", id));
      patch(state, stateBadge(listener));
      patch(control, listener.settings.history_ms && link("History", "messages", "history", id), !listener.is_job && sendButton(listener.destination), pauseButtons(listener));
      patch(figures, tiles(listener));
      holds.element.hidden = listener.holds.length === 0;
      holds.update(listener.holds);
      local.hidden = !listener.runs_here;
      totals.element.hidden = localNote.hidden = !listener.runs_elsewhere;
      totals.update(listener);
      charts.update(listener.history);
      running.update([listener]);
      retries.update(listener.retries.toSorted((a, b) => a.due_at - b.due_at));
      errors.update(listener.errors);
      patch(settings, settingList(listener));
    },
  };
}
