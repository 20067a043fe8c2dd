// The queues and their messages by state. The timer refreshes the counts, but messages are read only on request.

import { action, allInstances, amount, blank, capitalize, errorText, listenerLink, pagedList, relativeTime, searchForm, sentence } from "../parts.js";
import { runningTable } from "../running.js";
import { get, path, request } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { dateTime, duration, number, plural } from "../shared/format.js";
import { showMessage } from "../shared/message.js";
import { actionColumn, column, liveTable, numberColumn, table } from "../shared/table.js";
import { announceChange, ask, badge, button, card, closeDialogs, code, empty, heading, link, notice, toast } from "../shared/widgets.js";
import { letterColumns, unclaimedQueues } from "./dead-letters.js";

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

function consumers({ listeners, is_unconsumed, has_dead_letters }) {
  if (has_dead_letters) return link("Dead letters", "dead-letters");
  return [listeners.map((id) => [listenerLink(id), " "]), is_unconsumed && badge("No consumer", "warning")];
}

const QUEUE_COLUMNS = [
  column("Queue", (it) => it.name, (it) => queueLink(it.name, it, STATES.find((state) => hasMessages(it, state)) ?? "waiting")),
  column("Listeners", (it) => it.listeners.join(" "), consumers),
  ...STATES.map(stateColumn),
  // A scheduled message is not late, however old it is.
  numberColumn("Oldest", (it) => Math.max(it.waiting.oldest_seconds ?? 0, it.retrying.oldest_seconds ?? 0), (age) => (age > 0 ? duration(age) : "")),
];

export function messageListPage() {
  const [queues, running, notes] = [liveTable("Queues", QUEUE_COLUMNS, "No queues."), runningTable(), h("div.stack")];
  return {
    content: [heading("Messages", "What has been sent and is not finished yet. A dash means that the broker cannot tell.", searchForm()), queues.element, running.element, notes],
    async refresh() {
      const listeners = await get("listeners");
      running.update(listeners);
      const all = await get("messages");
      queues.update(all);
      const isEmpty = all.length + listeners.length === 0;
      queues.element.hidden = running.element.hidden = isEmpty;
      const limits = [...Map.groupBy(all.filter((it) => it.advice), (it) => it.advice)].map(([reason, some]) => explain(reason, some.map((it) => it.name)));
      patch(notes, isEmpty && blank("No messages", "Each listener's queue appears here with its messages."), limits.length > 0 && card("What the broker cannot show", null, h("div.padded", limits)));
    },
  };
}

async function runNow(queue, state, id) {
  await post(queue, state, "run-now", id);
  toast("The message is due now.");
  closeDialogs();
  announceChange();
}

function confirmDelete(queue, state, { id, preview }) {
  ask({
    title: "Delete this message",
    content: [h("p", "No listener will get it. This cannot be undone."), preview && h("pre", preview)],
    confirm: "Delete permanently",
    style: "destructive",
    submit: () => post(queue, state, "delete", id).then(() => toast("The message was deleted.")),
  });
}

function confirmPurge(queue, state) {
  const subject = h("strong", `all ${state} messages`);
  ask({
    title: `Purge the ${state} messages`,
    content: h("p", "This deletes ", subject, " of ", h("code", queue.name), `, now ${amount(queue[state].amount)}. Those in other states stay. It cannot be undone.`),
    confirm: "Purge permanently",
    style: "destructive",
    submit: () => post(queue, state, "purge").then(({ deleted }) => toast(deleted == null ? "The purge continues in the background." : `Deleted ${plural(deleted, "message")}.`)),
  });
}

function messageButtons(queue, state, message) {
  return [
    queue[state].can_run_now && action("Run now", () => runNow(queue, state, message.id)),
    queue[state].can_delete && action("Delete", () => confirmDelete(queue, state, message), "caution"),
  ];
}

async function inspect(queue, state, id) {
  const found = await get(path("messages", state, "message"), { queue: queue.name, id });
  showMessage(found.message, {
    title: `${capitalize(state)} message`,
    actions: messageButtons(queue, state, found),
    lead: found.last_error && notice("danger", "Last error", found.last_error),
    details: [["Due", dateTime(found.due_at)], ["Attempts", found.attempts]],
  });
}

/** Leaves out the columns that none of `rows` has a value for. */
function messageTable(queue, state, rows) {
  const has = (name) => rows.some((it) => it[name]);
  const columns = [
    { ...column("Message", (it) => button(it.preview?.trim() || "(no text)", () => inspect(queue, state, it.id), "preview")), style: "fill" },
    has("group") && column("Group", (it) => code(it.group)),
    has("last_error") && { ...column("Last error", (it) => it.last_error && errorText(it.last_error)), style: "fill" },
    has("attempts") && { ...column("Attempts", (it) => it.attempts), style: "number" },
    column("Sent", (it) => relativeTime(it.enqueued_at)),
    has("due_at") && column("Due", (it) => relativeTime(it.due_at)),
    actionColumn((it) => messageButtons(queue, state, it)),
  ];
  return table(columns.filter(Boolean), rows);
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

function queuePage(state, name) {
  const [tabs, tools, running] = [h("div.tiles"), h("div.actions"), runningTable()];
  const list = pagedList(async (cursor) => {
    const queue = await findQueue(name);
    if (!queue[state].can_list) return { content: unlisted(queue, state) };
    const { messages, next } = await get(path("messages", state), { queue: name, cursor });
    return { content: messages.length > 0 ? messageTable(queue, state, messages) : empty(`No ${state} messages.`), next };
  });

  function tab(queue, it) {
    const age = queue[it].oldest_seconds;
    const attributes = { href: `#/${path("messages", it, name)}`, "aria-current": it === state && "page" };
    return h("a.tile", attributes, h("span", capitalize(it)), h("strong", amount(queue[it].amount)), h("small", age != null && `oldest ${duration(age)}`));
  }

  return {
    content: [
      heading(name, link("← All queues", "messages"), searchForm()),
      tabs,
      card([`${capitalize(state)} messages`, allInstances()], tools, list.element),
      state === "running" && running.element,
    ],
    reload: list.reload,
    async refresh() {
      const queue = await findQueue(name);
      const canPurge = queue[state].can_purge && hasMessages(queue, state);
      patch(tabs, STATES.map((it) => tab(queue, it)));
      patch(tools, button("Reload", announceChange), canPurge && action(`Purge ${state}`, () => confirmPurge(queue, state), "caution"));
      if (state === "running") running.update((await get("listeners")).filter((it) => queue.listeners.includes(it.id)));
    },
  };
}

/** Returns everything that can hold a message, each with a function that searches one part of it, or the reason why none can. */
async function placesToSearch(search) {
  const [queues, summaries] = await Promise.all([get("messages"), get("dead-letters")]);
  const ofQueue = (queue, state) => ({
    title: `${capitalize(state)} in ${queue.name}`,
    read: (cursor) => get(path("messages", state), { queue: queue.name, search, cursor }),
    show: (rows) => messageTable(queue, state, rows),
    obstacle: !queue[state].can_list && (queue.advice ?? "the broker cannot list them"),
  });
  const ofListener = ({ listener }) => ({
    title: `Dead letters of ${listener}`,
    read: (cursor) => get(path("dead-letters", listener, "search"), { search, cursor }),
    show: (rows) => table(letterColumns(listener), rows),
  });
  const live = queues.filter((it) => !it.has_dead_letters).flatMap((queue) => STATES.map((state) => ofQueue(queue, state)));
  const unclaimed = unclaimedQueues(queues, summaries).map((queue) => ofQueue(queue, "waiting"));
  return [...live, ...summaries.map(ofListener), ...unclaimed].map((place) => ({ ...place, rows: [], examined: 0, isOpen: !place.obstacle }));
}

async function searchFurther(place) {
  const [deadline, before] = [Date.now() + SEARCH_MILLIS, place.rows.length];
  try {
    while (place.isOpen && place.rows.length === before && Date.now() < deadline) {
      const { messages, letters, examined, next } = await place.read(place.next);
      Object.assign(place, { rows: place.rows.concat(messages ?? letters), examined: place.examined + examined, next, isOpen: next != null });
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
      found.map((it) => card(it.title, null, it.show(it.rows))),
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
