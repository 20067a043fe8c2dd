// The dead letters, grouped by listener and cause. The groups are counts that the service caches,
// so the timer refreshes them. Letters are read only on request.

import { allInstances, amount, blank, errorText, listenerLink, listenerWithHold, pagedList, relativeTime, searchForm, sentence, sum } from "../parts.js";
import { bulkButtons, deadPlace, messageTable, readPage } from "../selection.js";
import { get } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { plural } from "../shared/format.js";
import { actionColumn, column, table } from "../shared/table.js";
import { announceChange, badge, button, card, empty, heading, link, notice, withCode } from "../shared/widgets.js";

const letters = (it) => `${amount(it)} dead ${it.count === 1 ? "letter" : "letters"}`;

/**
 * Returns the groups of a summary. A broker that cannot list the letters has one group without a
 * cause.
 */
export function causesOf({ listener, can_list, count, is_complete, is_shared, groups = [] }) {
  if (!can_list && count > 0) return [{ listener, count, is_complete, is_shared }];
  return groups.map((group) => ({ ...group, listener, is_complete }));
}

export function causeLink({ listener, cause }) {
  return cause == null ? link("Causes unknown", "dead-letters") : link(errorText(cause), "dead-letters", listener, cause);
}

function listenerCard(summary, listeners) {
  const { listener, can_list, count, is_complete, is_shared, advice, queues, is_collected } = summary;
  const groups = causesOf(summary);
  const unlisted = count - sum(groups, (it) => it.count);
  const columns = [
    { ...column("Cause", causeLink), style: "fill" },
    { ...column("Letters", (it) => h("span.share", h("progress", { value: it.count, max: groups[0].count, "aria-hidden": "true" }), h("span", amount(it)))), style: "number" },
    column("Last failure", (it) => relativeTime(it.last_failed_at)),
    actionColumn((it) => bulkButtons(deadPlace(listener), { cause: it.cause }, "")),
  ];
  const place = is_collected ? "collected in the database" : queues.map((it) => it.replace(/^queue:\/\//, "")).join(", ");
  const title = [listenerWithHold(listener, listeners), " ", badge(letters(summary), "danger"), h("span.aside", place)];
  const tools = h("div.actions", can_list && link("Browse", "dead-letters", listener), bulkButtons({ ...deadPlace(listener), can_list }, {}, " all"));
  return card(
    title,
    tools,
    can_list && table(columns, groups),
    !can_list && notice("neutral", "Causes unknown", sentence(advice)),
    is_shared && h("footer", "Other listeners share this queue, and the count includes their letters. An action leaves those alone."),
    unlisted > 0 && h("footer", `Rarer causes account for ${plural(unlisted, "more letter")}.`),
    can_list && advice && h("footer", h("span", sentence(advice), !is_complete && " A retry also reaches the others.")),
  );
}

/**
 * Returns the dead-letter queues that have more letters than the listeners account for, as after
 * one has been removed.
 */
export function unclaimedQueues(queues, summaries) {
  const claimed = (name) => summaries.filter((it) => !it.is_collected && it.queues?.includes(name));
  const hasMore = ({ name, waiting }) => claimed(name).every((it) => it.is_complete) && waiting.amount?.count > sum(claimed(name), (it) => it.count);
  return summaries.every((it) => it.queues) ? queues.filter((it) => it.is_dead_letter_queue && hasMore(it)) : [];
}

function unclaimedCard(queues) {
  const columns = [
    { ...column("Queue", (it) => link(it.name, "messages", "waiting", it.name)), style: "fill" },
    { ...column("All letters", (it) => amount(it.waiting.amount)), style: "number" },
  ];
  const note = h("footer", "They belong to a removed listener or to another service, or have only just arrived.");
  return card("Queues with further letters", null, table(columns, queues), note);
}

export function deadLetterListPage() {
  const cards = h("div.stack", empty("Counting…"));
  const subtitle = "A retry reaches only the listener that failed. In a cause, # stands for a number or an ID.";
  return {
    content: [heading("Dead letters", subtitle, allInstances(), searchForm()), cards],
    async refresh() {
      const [all, listeners] = await Promise.all([get("causes"), get("listeners")]);
      const unclaimed = unclaimedQueues(await get("messages").catch(() => []), all);
      const found = all.filter((it) => it.count > 0).sort((a, b) => b.count - a.count);
      const unknown = all.filter((it) => it.error || (!it.count && !it.is_complete && it.advice));
      const isCounting = all.some((it) => !it.queues && !it.error);
      const isEmpty = found.length + unclaimed.length === 0 && !isCounting && unknown.length === 0;
      const reasons = [column("Listener", (it) => listenerLink(it.listener)), { ...column("Reason", (it) => sentence(it.error ?? it.advice)), style: "fill" }];
      patch(
        cards,
        found.map((it) => listenerCard(it, listeners)),
        isEmpty && blank("No dead letters", "A message that fails all its attempts appears here, grouped with others that have the same cause."),
        unclaimed.length > 0 && unclaimedCard(unclaimed),
        unknown.length > 0 && card("Not counted", null, table(reasons, unknown)),
        isCounting && empty("Counting…"),
      );
    },
  };
}

/** The location is `LISTENER`, or `LISTENER/CAUSE` for one group. */
export function deadLetterPage({ names: [listener, cause] }) {
  const place = deadPlace(listener);
  const size = h("span");
  const list = pagedList(async (cursor) => {
    const { messages, next } = await readPage(place, { cause, cursor });
    return { content: messages.length > 0 ? messageTable(place, messages) : empty("No dead letters."), next };
  });

  return {
    content: [
      heading([listener, " ", size], link("← All dead letters", "dead-letters"), bulkButtons(place, { cause }, " all", "primary")),
      cause != null && notice("danger", "Cause", withCode(cause || "(no cause)")),
      card(["Oldest first", allInstances()], button("Reload", announceChange), list.element),
    ],
    reload: list.reload,
    async refresh() {
      const summary = (await get("causes")).find((it) => it.listener === listener && it.count != null);
      const counted = summary && (cause == null ? summary : causesOf(summary).find((it) => it.cause === cause));
      patch(size, counted?.count > 0 && badge(letters(counted), "danger"));
    },
  };
}
