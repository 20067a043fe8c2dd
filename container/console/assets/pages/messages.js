// The queues and their messages by state. The timer refreshes the counts, but messages are read only on request.

import { addAmounts, allInstances, amount, blank, capitalize, listenerLink, listenerWithHold, pagedList, searchForm, sentence } from "../parts.js";
import { runningTable } from "../running.js";
import { bulkButtons, deadPlace, messageTable, queuePlace, readPage } from "../selection.js";
import { sendButton } from "../send.js";
import { get, path } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { duration, number, plural } from "../shared/format.js";
import { column, liveTable, numberColumn } from "../shared/table.js";
import { announceChange, badge, button, card, empty, heading, link } from "../shared/widgets.js";
import { unclaimedQueues } from "./dead-letters.js";

const STATES = ["waiting", "scheduled", "retrying", "running"];
/** How long a search keeps reading one place without a result, before it asks whether to go on. */
const SEARCH_MILLIS = 3000;

const queueLink = (label, queue, state) => link(label, "messages", state, queue.name);
const post = (queue, state, operation, id) => request("POST", path("messages", state, operation), { queue: queue.name, id });
const hasMessages = (queue, state) => queue[state].amount?.count > 0;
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
      const limits = [...Map.groupBy(all.filter((it) => it.advice), (it) => it.advice)].map(([reason, some]) => explain(reason, some.map((it) => it.name)));
      patch(notes, isEmpty && blank("No messages", "Each listener's queue appears here with its messages."), limits.length > 0 && card("What the broker cannot show", null, h("div.padded", limits)));
    },
  };
}

async function findQueue(name) {
  const queue = (await get("messages")).find((it) => it.name === name);
  if (!queue) throw new Error(`The service has no queue named ${name}.`);
  return queue;
}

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

function queuePage(state, name) {
  const [tabs, tools, running] = [h("div.tiles.states"), h("div.actions"), runningTable()];
  const [consumerList, send] = [h("div"), h("span")];
  const list = pagedList(async (cursor) => {
    const queue = await findQueue(name);
    const place = queuePlace(queue, state);
    if (!place.can_list) return { content: unlisted(queue, state) };
    const { messages, next } = await readPage(place, { cursor });
    return { content: messages.length > 0 ? messageTable(place, messages) : empty(`No ${state} messages.`), next };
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
      const queue = withListeners(await findQueue(name), await get("listeners"));
      const place = queuePlace(queue, state);
      const mayHaveAny = !place.amount?.is_complete || place.amount.count > 0;
      const deadTab = h("a.tile", { href: deadLocation(queue) }, h("span", "Dead"), h("strong", amount(queue.dead)), h("small"));
      patch(send, queue.own.some((it) => !it.is_job) && sendButton(queue.own[0].destination));
      patch(consumerList, queue.own.length > 0 && ["Consumed by ", consumers(queue)]);
      patch(tabs, STATES.map((it) => stateTab(queue, it, state)), queue.own.length > 0 && deadTab);
      patch(tools, button("Reload", announceChange), mayHaveAny && bulkButtons(place, {}, " all"));
      if (state === "running") running.update(queue.own);
    },
  };
}

/** Returns everything that can hold a message, each with the reason if it cannot be searched. */
async function placesToSearch(search) {
  const [queues, summaries] = await Promise.all([get("messages"), get("causes")]);
  const ofQueue = (queue, state) => ({
    ...queuePlace(queue, state),
    title: `${capitalize(state)} in ${queue.name}`,
    obstacle: !queue[state].can_list && (queue.advice ?? "the broker cannot list them"),
  });
  const ofListener = ({ listener }) => ({ ...deadPlace(listener), title: `Dead letters of ${listener}` });
  const live = queues.filter((it) => !it.is_dead_letter_queue).flatMap((queue) => STATES.map((state) => ofQueue(queue, state)));
  const unclaimed = unclaimedQueues(queues, summaries).map((queue) => ofQueue(queue, "waiting"));
  return [...live, ...summaries.map(ofListener), ...unclaimed].map((place) => ({ ...place, search, rows: [], examined: 0, isOpen: !place.obstacle }));
}

async function searchFurther(place) {
  const [deadline, before] = [Date.now() + SEARCH_MILLIS, place.rows.length];
  try {
    while (place.isOpen && place.rows.length === before && Date.now() < deadline) {
      const { messages, examined, next } = await readPage(place, { search: place.search, cursor: place.next });
      Object.assign(place, { rows: place.rows.concat(messages), examined: place.examined + examined, next, isOpen: next != null });
    }
  } catch (error) {
    Object.assign(place, { obstacle: error.message, isOpen: false });
  }
}

function searchPage(text, signal) {
  const results = h("div.stack", empty("Searching…"));
  let current;

  /** Searches the next part of each place, one at a time so that the database stays free for the listeners. */
  async function proceed(places) {
    for (const place of places.filter((it) => it.isOpen)) {
      if (signal.aborted || places !== current) return;
      render(places, true);
      await searchFurther(place);
    }
    if (places === current) render(places, false);
  }

  function render(places, isSearching) {
    const [found, open, skipped] = [places.filter((it) => it.rows.length > 0), places.filter((it) => it.isOpen), places.filter((it) => it.obstacle)];
    const examined = places.reduce((total, it) => total + it.examined, 0);
    const tally = `Found ${number(found.flatMap((it) => it.rows).length)} among ${plural(examined, "message")}`;
    const gaps = skipped.length > 0 && " Some places could not be searched; see below.";
    const rest = open.length > 0 ? `There are more to search: ${open.map((it) => it.title).join("; ")}.` : "A message that has been handled is not kept.";
    const obstacles = [...Map.groupBy(skipped, (it) => it.obstacle)].map(([reason, all]) => explain(reason, all.map((it) => it.title)));
    patch(
      results,
      isSearching ? card("Searching…") : card(tally, open.length > 0 && button("Search further", () => proceed(places), "primary"), h("p.padded.muted", rest, gaps)),
      found.map((it) => card(it.title, h("div.actions", (it.isOpen || it.rows.length > 1) && bulkButtons(it, { search: text }, " all matches")), messageTable(it, it.rows))),
      skipped.length > 0 && card("Not searched", null, h("div.padded", obstacles)),
    );
  }

  return {
    content: [heading("Search", link("← All queues", "messages"), searchForm(text)), results],
    async reload() {
      current = await placesToSearch(text);
      await proceed(current);
    },
  };
}

/** The location is `STATE/QUEUE` or `search/TEXT`. */
export function messagePage({ names: [kind, name = ""], signal }) {
  return STATES.includes(kind) ? queuePage(kind, name) : searchPage(name, signal);
}
