// The listeners of this process, and what each is doing.

import {
  action, allInstances, amount, blank, errorText, listenerLink, listenerState, outcomeBadge, relativeTime, sparkline, stateBadge, thisProcess,
} from "../parts.js";
import { get, path, request } from "../shared/api.js";
import { chartPair } from "../shared/charts.js";
import { h, patch } from "../shared/dom.js";
import { latency, number, rate } from "../shared/format.js";
import { actionColumn, column, liveTable, numberColumn, table } from "../shared/table.js";
import { announceChange, badge, card, code, empty, facts, heading, link, tile } from "../shared/widgets.js";

/** The number of retries that the service remembers for each listener. */
const MAX_RETRIES = 200;
const PAGE_ROWS = 8;

const optionalLatency = (millis) => (millis == null ? "–" : latency(millis));
const retrying = (count) => amount({ count, is_complete: count < MAX_RETRIES });
const messageId = (id) => id && h("code.id", { title: id }, id);

function pauseButton({ id, state }) {
  const post = (operation) => () => request("POST", path("listeners", id, operation)).then(announceChange);
  if (state === "paused") return action("Resume", post("resume"), "primary");
  return state === "running" && action("Pause", post("pause"));
}

function amountColumn(title, value, render = (it) => amount(value(it))) {
  const cell = (it) => (value(it)?.count > 0 ? render(it) : h("span.muted", amount(value(it))));
  return { ...numberColumn(title, (it) => value(it)?.count ?? -1), render: cell };
}

const LIST_COLUMNS = [
  column("Listener", (it) => `${it.id} ${it.destination}`, (it) => [listenerLink(it.id), h("small.muted", it.is_job ? "job" : it.destination)]),
  column("State", (it) => listenerState(it)[0], stateBadge),
  { ...numberColumn("Handled", (it) => it.handled_per_s), render: (it) => h("span.trend", sparkline(it.trend), h("span", rate(it.handled_per_s))) },
  numberColumn("Median", (it) => it.p50_ms, optionalLatency),
  numberColumn("p99", (it) => it.p99_ms, optionalLatency),
  { ...numberColumn("Busy", (it) => it.busy), render: (it) => h(it.busy > 0 ? "span" : "span.muted", `${it.busy}/${it.workers}`) },
  numberColumn("Retrying", (it) => it.retrying, retrying),
  amountColumn("Waiting", (it) => it.backlog),
  amountColumn("Dead", (it) => it.dead_letters, (it) => h("a.alarming", { href: `#/${path("dead-letters", it.id)}` }, amount(it.dead_letters))),
  actionColumn(pauseButton),
];

export function listenerListPage({ overview }) {
  const subtitle = "Pausing and all figures cover only this process, except for waiting messages and dead letters.";
  const list = liveTable("All listeners", LIST_COLUMNS, "No listeners.");
  const nothing = blank("No listeners", "A function with ", h("code", "#[jms_listener]"), " appears here with its rate, its latency and its errors.");
  nothing.hidden = overview.listeners > 0;
  return {
    content: [heading("Listeners", subtitle), list.element, nothing],
    async refresh() {
      const listeners = await get("listeners");
      [list.element.hidden, nothing.hidden] = [listeners.length === 0, listeners.length > 0];
      list.update(listeners);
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
const RETRY_COLUMNS = [
  column("Next attempt", (it) => it.due_at, (it) => relativeTime(it.due_at) ?? h("span.muted.whole", "by the broker's policy")),
  { ...column("Error", (it) => it.error, (it) => errorText(it.error)), style: "fill" },
  numberColumn("Attempt", (it) => it.attempt),
  column("Failed", (it) => it.failed_at, (it) => relativeTime(it.failed_at)),
  column("Message", (it) => it.message_id, (it) => messageId(it.message_id)),
];
const ERROR_COLUMNS = [
  column("When", (it) => it.at, (it) => relativeTime(it.at)),
  { ...column("Error", (it) => it.error, (it) => h("span.error-text.long", it.error)), style: "fill" },
  numberColumn("Attempt", (it) => it.attempt),
  column("Outcome", (it) => it.outcome, (it) => outcomeBadge(it.outcome)),
  column("Message", (it) => it.message_id, (it) => messageId(it.message_id)),
];

function workerTable({ activities, settings }) {
  function activity({ message }) {
    if (!message) return badge("Idle");
    if (message.elapsed_ms >= settings.stall_threshold_ms) return badge("Stalled", "danger");
    return badge(message.is_settling ? "Settling" : "Handling", "success");
  }
  const columns = [
    column("Worker", (it) => `#${it.worker}`),
    column("State", activity),
    { ...column("For", ({ message }) => message && latency(message.elapsed_ms)), style: "number" },
    { ...column("Attempt", ({ message }) => message?.attempt), style: "number" },
    column("Group", ({ message }) => code(message?.group)),
    { ...column("Message", ({ message }) => code(message?.id)), style: "fill" },
  ];
  return activities.length > 0 ? table(columns, activities) : empty("No worker is connected.");
}

function tiles(it) {
  const review = it.dead_letters?.count > 0 ? link("Review and retry", "dead-letters", it.id) : "none to review";
  return [
    tile("Handled", rate(it.handled_per_s), `${number(it.handled)} in total`),
    tile("Failed", rate(it.failed_per_s), `${number(it.failed)} in total`),
    tile("Median time", optionalLatency(it.p50_ms), `p99 ${optionalLatency(it.p99_ms)}`),
    tile(["Waiting", allInstances()], amount(it.backlog), it.backlog ? "at the broker" : "not known"),
    tile(["Dead letters", allInstances()], amount(it.dead_letters), review),
  ];
}

function settingList({ destination, saga, settings }) {
  return facts([
    ["Destination", destination],
    ["Subscription", settings.subscription],
    ["Selector", code(settings.selector)],
    ["Sends to", settings.send_to],
    ["Saga", saga && link(saga, "sagas")],
    ["Acknowledgement", settings.ack],
    ["Concurrency", settings.concurrency],
    ["Timeout", settings.timeout_ms && latency(settings.timeout_ms)],
    ["Defined at", code(settings.location)],
  ]);
}

export function listenerPage({ names: [id], signal }) {
  const [state, control, figures, workers, settings] = [h("span"), h("span"), h("div.tiles"), h("div"), h("div.padded")];
  const charts = chartPair(RATES, LATENCIES, signal);
  const retries = liveTable("Waiting for a retry", RETRY_COLUMNS, "No message waits for a retry.", null, PAGE_ROWS);
  const errors = liveTable("Recent errors", ERROR_COLUMNS, "The handler has not failed.", null, PAGE_ROWS);
  return {
    content: [
      heading([id, " ", state], link("← All listeners", "listeners"), thisProcess(), control),
      figures,
      charts.element,
      card("Workers", null, workers),
      retries.element,
      errors.element,
      card("Settings", null, settings),
    ],
    async refresh() {
      const listener = await get(path("listeners", id));
      patch(state, stateBadge(listener));
      patch(control, pauseButton(listener));
      patch(figures, tiles(listener));
      charts.update(listener.history);
      patch(workers, workerTable(listener));
      retries.update(listener.retries.toSorted((a, b) => a.due_at - b.due_at));
      errors.update(listener.errors);
      patch(settings, settingList(listener));
    },
  };
}
