// The queues and their messages by state. The timer refreshes the counts, but messages are read
// only on request.

import { adviceOnNoMatch, conditionList, filterOf } from "../conditions.js";
import { attemptTable, coverageNote, mergeCoverage, readAttempts } from "../history.js";
import { addAmounts, allInstances, amount, blank, capitalize, listenerLink, listenerWithHold, pagedList, searchForm, sentence, sum } from "../parts.js";
import { runningTable } from "../running.js";
import { bulkButtons, deadPlace, messageTable, queuePlace, readCount, readPage } from "../selection.js";
import { sendButton } from "../send.js";
import { get, path } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { duration, number, plural } from "../shared/format.js";
import { column, liveTable, numberColumn } from "../shared/table.js";
import { announceChange, badge, button, card, empty, heading, link, notice } from "../shared/widgets.js";
import { unclaimedQueues } from "./dead-letters.js";

const STATES = ["waiting", "scheduled", "retrying", "running"];
/** How long a search keeps reading one place without a result, before it asks whether to go on. */
const SEARCH_MILLIS = 3000;
const PAGE_ROWS = 25;
/** Where the search page stops counting the matches in one place. An action counts them all. */
const MAX_COUNTED = 10_000;
const INCOMPLETE = "the search is incomplete, because the broker shows only its first messages or the schema registry did not answer";

const queueLink = (label, queue, state) => link(label, "messages", state, queue.name);
const hasMessages = (queue, state) => queue[state].amount?.count > 0;
/** Returns whether the row stands for one queue whose messages no listener of the service gets. */
const lacksListener = (queue) => queue.listeners.length === 0 && (queue.waiting.can_list || queue.scheduled.can_list);
/** Returns whether a state that has no list of its own appears among the waiting messages. */
const isListedAsWaiting = (queue, state) => queue.waiting.can_list && ["retrying", "running"].includes(state);
const explain = (reason, subjects) => [h("p", sentence(reason)), h("p.subjects", subjects.join(", "))];

function stateColumn(state) {
  const render = (it) => (hasMessages(it, state) ? queueLink(amount(it[state].amount), it, state) : h("span.muted", amount(it[state].amount)));
  return { ...numberColumn(capitalize(state), (it) => it[state].amount?.count ?? -1), render };
}

/** Adds to a queue what the API says about its listeners. */
function withListeners(queue, listeners) {
  const own = listeners.filter((it) => queue.listeners.includes(it.id));
  return { ...queue, own, dead: addAmounts(own.map((it) => it.dead_letters)) };
}

const deadLocation = ({ listeners }) => `#/${listeners.length === 1 ? path("dead-letters", listeners[0]) : "dead-letters"}`;

function consumers({ listeners, own, is_unconsumed, is_dead_letter_queue }) {
  if (is_dead_letter_queue) return link("Dead letters", "dead-letters");
  return [listeners.map((id) => listenerWithHold(id, own)), is_unconsumed && badge("No consumer", "warning")];
}

const QUEUE_COLUMNS = [
  column("Queue", (it) => it.name, (it) => queueLink(it.name, it, STATES.find((state) => hasMessages(it, state)) ?? "waiting")),
  column("Listeners", (it) => it.listeners.join(" "), consumers),
  ...STATES.map(stateColumn),
  { ...numberColumn("Dead", (it) => it.dead?.count ?? -1), render: (it) => (it.dead?.count > 0 ? h("a.alarming", { href: deadLocation(it) }, amount(it.dead)) : h("span.muted", amount(it.dead))) },
  numberColumn("Longest wait", (it) => Math.max(...STATES.map((state) => it[state].due_seconds ?? 0)), (age) => (age > 0 ? duration(age) : "")),
];

export function messageListPage() {
  const [queues, running, notes] = [liveTable("Queues", QUEUE_COLUMNS, "No queues."), runningTable(), h("div.stack")];
  return {
    content: [heading("Messages", "What has been sent and is not finished yet. A dash means that the broker cannot tell.", sendButton(), searchForm()), queues.element, running.element, notes],
    async refresh() {
      const listeners = await get("listeners");
      running.update(listeners);
      const all = await get("messages");
      queues.update(all.map((it) => withListeners(it, listeners)));
      const isEmpty = all.length + listeners.length === 0;
      queues.element.hidden = running.element.hidden = isEmpty;
      const limits = [...Map.groupBy(all.filter((it) => it.advice && !lacksListener(it)), (it) => it.advice)].map(([reason, some]) => explain(reason, some.map((it) => it.name)));
      patch(notes, isEmpty && blank("No messages", "Each listener's queue appears here with its messages."), limits.length > 0 && card("What the broker cannot show", null, h("div.padded", limits)));
    },
  };
}

/** Returns nothing for an empty queue that has no listener. */
const findQueue = async (name) => (await get("messages")).find((it) => it.name === name);

function unlisted({ advice, listeners }, state) {
  const hint = state === "retrying" && listeners.map((id) => [" The page of ", listenerLink(id), " has the retries of this process."]);
  return empty([sentence(advice ?? `the broker cannot list ${state} messages`), hint]);
}

function stateTab(queue, state, current) {
  const { due, oldest_seconds } = queue[state];
  const note = state !== "waiting" && due > 0 ? `${number(due)} due` : oldest_seconds != null && `oldest ${duration(oldest_seconds)}`;
  const attributes = { href: `#/${path("messages", state, queue.name)}`, "aria-current": state === current && "page" };
  return h("a.tile", attributes, h("span", capitalize(state)), h("strong", amount(queue[state].amount)), h("small", note));
}

function linkToErrors(queue) {
  const links = queue.listeners.map((id) => [" ", listenerLink(id)]);
  return h("p.padded.muted", "The broker does not store the errors. See the latest errors of", links, ".");
}

function queuePage(state, name) {
  const [tabs, tools, running] = [h("div.tiles.states"), h("div.actions"), runningTable()];
  const [consumerList, send] = [h("div"), h("span")];
  const list = pagedList(async (cursor) => {
    const queue = await findQueue(name);
    if (!queue) return { content: empty("The service has no messages under this name.") };
    const place = queuePlace(queue, state);
    if (!place.can_list) return { content: unlisted(queue, state) };
    const { messages, next } = await readPage(place, { cursor });
    if (messages.length === 0) return { content: empty(`No ${state} messages.`), next };
    const lacksErrors = state === "retrying" && queue.listeners.length > 0 && messages.every((it) => !it.last_error);
    return { content: h("div", messageTable(place, messages), lacksErrors && linkToErrors(queue)), next };
  });

  return {
    content: [
      heading(name, link("← All queues", "messages"), send, searchForm()),
      consumerList,
      tabs,
      card([`${capitalize(state)} messages`, allInstances()], tools, list.element),
      state === "running" && running.element,
    ],
    reload: list.reload,
    async refresh() {
      const found = await findQueue(name);
      if (!found) {
        // The advice stays, because an emptied subscription fills again.
        patch(tabs);
        return patch(tools, button("Reload", announceChange));
      }
      const queue = withListeners(found, await get("listeners"));
      const place = queuePlace(queue, state);
      const mayHaveAny = !place.amount?.is_complete || place.amount.count > 0;
      const deadTab = h("a.tile", { href: deadLocation(queue) }, h("span", "Dead"), h("strong", amount(queue.dead)), h("small"));
      patch(send, queue.own.some((it) => !it.is_job) && sendButton(queue.own[0].destination));
      patch(consumerList, queue.own.length > 0 && ["Consumed by ", consumers(queue)], lacksListener(queue) && queue.advice && notice("warning", "No listener", sentence(queue.advice)));
      patch(tabs, STATES.map((it) => stateTab(queue, it, state)), queue.own.length > 0 && deadTab);
      patch(tools, button("Reload", announceChange), mayHaveAny && bulkButtons(place, {}, " all"));
      if (state === "running") running.update(queue.own);
    },
  };
}

/** Returns everything that can hold a message, each with the reason if it cannot be searched. */
async function placesToSearch(filter) {
  const [queues, summaries, recording] = await Promise.all([get("messages"), get("causes"), get("history")]);
  const ofQueue = (queue, state) => ({
    ...queuePlace(queue, state),
    title: `${capitalize(state)} in ${queue.name}`,
    obstacle: !queue[state].can_list && (queue.advice ?? "the broker cannot list them"),
  });
  const ofListener = ({ listener }) => ({ ...deadPlace(listener), title: `Dead letters of ${listener}` });
  const statesOf = (queue) => STATES.filter((state) => queue[state].can_list || !(lacksListener(queue) || isListedAsWaiting(queue, state)));
  const live = queues.filter((it) => !it.is_dead_letter_queue).flatMap((queue) => statesOf(queue).map((state) => ofQueue(queue, state)));
  const unclaimed = unclaimedQueues(queues, summaries).map((queue) => ofQueue(queue, "waiting"));
  const histories = recording.map((listener) => ({ listener, isHistory: true, title: `History of ${listener}` }));
  return [...live, ...summaries.map(ofListener), ...unclaimed, ...histories].map((place) => ({ ...place, filter, rows: [], examined: 0, isOpen: !place.obstacle }));
}

/** Reads the next page of a place. A history also notes what its pages have covered. */
async function readFurther(place) {
  const query = { ...place.filter, limit: PAGE_ROWS, cursor: place.next };
  if (!place.isHistory) return readPage(place, query);
  const { attempts, coverage, ...page } = await readAttempts(place.listener, query);
  place.coverage = { ...coverage, dropped_payloads: coverage.dropped_payloads + (place.coverage?.dropped_payloads ?? 0) };
  return { ...page, messages: attempts };
}

async function searchFurther(place) {
  const [deadline, before] = [Date.now() + SEARCH_MILLIS, place.rows.length];
  try {
    while (place.isOpen && place.rows.length === before && Date.now() < deadline) {
      const { messages, examined, next, is_complete } = await readFurther(place);
      Object.assign(place, { rows: place.rows.concat(messages), examined: place.examined + examined, next, isOpen: next != null });
      if (!is_complete) place.obstacle = INCOMPLETE;
    }
  } catch (error) {
    Object.assign(place, { obstacle: error.message, isOpen: false });
  }
}

/** Counts the matches of a place that has more than a page of them. */
async function countMatches(place) {
  if (!place.isOpen || place.rows.length < PAGE_ROWS || place.counted || place.isHistory) return;
  // If the count fails, the rows remain as a lower bound.
  const counted = await readCount(place, { ...place.filter, limit: MAX_COUNTED }).catch(() => null);
  if (counted) place.counted = { count: counted.count, is_complete: counted.is_complete && counted.count < MAX_COUNTED };
}

/** Returns the number of matches. A count can be below the rows, because it spares due retries. */
function matchesIn({ rows, isOpen, counted, obstacle }) {
  if (isOpen && counted?.count >= rows.length) return counted;
  const wasCutShort = obstacle && rows.length > 0;
  return { count: rows.length, is_complete: !isOpen && !wasCutShort };
}

function tally(all) {
  const places = all.filter((it) => !it.isHistory);
  const histories = all.filter((it) => it.isHistory);
  if (histories.length === 0) return tallyMessages(places);
  const attempts = plural(sum(histories, (it) => it.rows.length), "attempt");
  const unfinished = plural(sum(places, (it) => matchesIn(it).count), "unfinished message");
  const isComplete = all.every((it) => matchesIn(it).is_complete && it.obstacle !== INCOMPLETE);
  return `Found ${unfinished} and ${attempts}${isComplete ? "" : " so far"}`;
}

/** Says what the search knows about the messages that have been handled. */
function historyNote(places) {
  const histories = places.filter((it) => it.isHistory);
  if (histories.length === 0) return h("p.padded.muted", "A handled message is not kept, unless its listener has the setting ", h("code", "history"), ".");
  const covered = histories.map((it) => it.coverage).filter(Boolean);
  const isEmpty = histories.every((it) => it.rows.length === 0 && !it.isOpen && !it.obstacle);
  return covered.length > 0 && h("div.padded.coverage", coverageNote(mergeCoverage(covered), isEmpty));
}

function tallyMessages(places) {
  const count = sum(places, (it) => matchesIn(it).count);
  if (places.some((it) => !matchesIn(it).is_complete || it.obstacle === INCOMPLETE)) return `Found ${plural(count, "message")} so far`;
  if (places.some((it) => it.isOpen)) return `Found ${plural(count, "message")}`;
  return `Found ${number(count)} among ${plural(sum(places, (it) => it.examined), "message")}`;
}

function searchPage(filter, signal) {
  const results = h("div.stack", empty("Searching…"));
  let current;

  /**
   * Searches the next part of each place, one at a time so that the database stays free for the
   * listeners.
   */
  async function proceed(places, chosen = places) {
    for (const place of chosen.filter((it) => it.isOpen)) {
      if (signal.aborted || places !== current) return;
      render(places, true);
      await searchFurther(place);
      if (places === current) render(places, true);
      await countMatches(place);
    }
    if (places === current) render(places, false);
  }

  function resultCard(place, isSearching) {
    const { title, rows, isOpen } = place;
    const tools = h("div.actions", (isOpen || rows.length > 1) && bulkButtons(place, filter, " all matches"));
    const more = !isSearching && button("Show more", () => proceed(current, [place]));
    const footer = isOpen && h("footer", h("span", `Showing ${number(rows.length)} of ${amount(matchesIn(place))}`), more);
    return card([title, " ", badge(amount(matchesIn(place)))], tools, place.isHistory ? attemptTable(rows, filter) : messageTable(place, rows), footer);
  }

  function render(places, isSearching) {
    const found = places.filter((it) => it.rows.length > 0);
    const open = places.filter((it) => it.isOpen && !matchesIn(it).is_complete);
    const skipped = places.filter((it) => it.obstacle);
    const advice = found.length === 0 && adviceOnNoMatch(filter);
    const gaps = skipped.length > 0 && " Some places could not be searched completely; see below.";
    const rest = open.length > 0 && `There are more to search: ${open.map((it) => it.title).join("; ")}.`;
    const obstacles = [...Map.groupBy(skipped, (it) => it.obstacle)].map(([reason, all]) => explain(reason, all.map((it) => it.title)));
    const further = open.length > 0 && button("Search further", () => proceed(places, open), "primary");

    patch(
      results,
      isSearching ? card("Searching…") : card(tally(places), further, (rest || gaps) && h("p.padded.muted", rest, gaps), historyNote(places), advice && h("p.padded", advice)),
      found.map((it) => resultCard(it, isSearching)),
      skipped.length > 0 && card("Not searched completely", null, h("div.padded", obstacles)),
    );
  }

  return {
    content: [heading("Search", link("← All queues", "messages"), searchForm(filter)), conditionList(filter, { isRemovable: true }), results],
    async reload() {
      current = await placesToSearch(filter);
      await proceed(current);
    },
  };
}

function historyPage(listener) {
  const list = pagedList(async (cursor) => {
    const { attempts, next, coverage } = await readAttempts(listener, { cursor });
    const note = h("div.padded", coverageNote(coverage, attempts.length === 0 && cursor == null));
    return { content: h("div", attempts.length > 0 && attemptTable(attempts), note), next };
  });
  return {
    content: [heading(`History of ${listener}`, ["← ", listenerLink(listener)], searchForm()), card("Attempts", button("Reload", announceChange), list.element)],
    reload: list.reload,
  };
}

/** The location is `STATE/QUEUE`, `history/LISTENER` or `search/TEXT/CONDITION/…`. */
export function messagePage({ names: [kind, name = "", ...rest], signal }) {
  if (STATES.includes(kind)) return queuePage(kind, name);
  if (kind === "history") return historyPage(name);
  const filter = filterOf([name, ...rest]);
  if (filter) return searchPage(filter, signal);
  return { content: heading("This link has an invalid search condition", link("← All queues", "messages"), searchForm()) };
}
