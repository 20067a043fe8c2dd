// The start page.

import { diagram } from "../diagram.js";
import { addAmounts, allInstances, amount, blank, errorText, holdNote, listenerLink, relativeTime, reviewNote, serviceScope, session, stateBadge, sum } from "../parts.js";
import { sendButton } from "../send.js";
import { exchange, get } from "../shared/api.js";
import { h, patch } from "../shared/dom.js";
import { number, plural, rate } from "../shared/format.js";
import { column, table } from "../shared/table.js";
import { button, card, closeDialogs, empty, heading, link, openDialog, tile } from "../shared/widgets.js";
import { causeLink, causesOf } from "./dead-letters.js";

const MAX_ROWS = 6;

const CAUSE_COLUMNS = [
  { ...column("Cause", causeLink), style: "fill" },
  column("Listener", (it) => it.listener),
  { ...column("Letters", amount), style: "number" },
];
const HELD_COLUMNS = [
  column("Listener", (it) => listenerLink(it.id)),
  column("State", stateBadge),
  { ...column("Reason", holdNote), style: "fill" },
];
const ERROR_COLUMNS = [
  column("Listener", (it) => listenerLink(it.listener)),
  { ...column("Error", (it) => errorText(it.error)), style: "fill" },
  column("When", (it) => relativeTime(it.at)),
];

async function showMermaid() {
  const chart = h("pre", await (await exchange("GET", "flow/mermaid")).text());
  // Browsers offer the clipboard only to pages on HTTPS or localhost.
  const copy = navigator.clipboard && button("Copy", () => navigator.clipboard.writeText(chart.textContent).then(closeDialogs), "primary");
  const text = h("p.muted", "Paste this into a Markdown block of the type mermaid.");
  const buttons = h("div.actions", h("button", { onclick: closeDialogs }, "Close"), copy);
  openDialog("prompt", "Mermaid", h("h2", "The flow as Mermaid"), h("div.fields", text, chart, buttons));
}

function tiles({ listeners, unconsumed }, overview) {
  const total = (name) => sum(listeners, (it) => it[name]);
  // Listeners of one queue see the same messages, but each subscription has its own.
  const backlogs = new Map(listeners.map((it) => [it.destination.startsWith("topic:") ? it.id : it.destination, it.backlog]));
  // The listeners' counts are as new as the diagram's, but only the overview counts a shared queue
  // once.
  const added = addAmounts(listeners.map((it) => it.dead_letters));
  const deadLetters = added && !added.is_shared ? added : overview.dead_letters;
  const hasUnconsumed = unconsumed?.count > 0;
  const backlog = addAmounts([...backlogs.values(), ...(hasUnconsumed ? [unconsumed] : [])]);
  return [
    tile("Handled", rate(total("handled_per_s")), `${number(total("handled"))} in total`),
    tile("Failed", rate(total("failed_per_s")), `${number(total("failed"))} in total`),
    tile("Busy workers", `${total("busy")} of ${total("workers")}`, plural(listeners.length, "listener")),
    tile(["Backlog", allInstances()], amount(backlog), link(hasUnconsumed ? `${amount(unconsumed)} without a listener` : "Show messages", "messages")),
    tile(["Dead letters", allInstances()], amount(deadLetters), reviewNote(deadLetters, "dead-letters")),
  ];
}

function causeCard(summaries) {
  const causes = summaries.flatMap(causesOf).sort((a, b) => b.count - a.count);
  const isUnknown = summaries.some((it) => it.count == null || (it.can_list && it.advice));
  const content = causes.length > 0 ? table(CAUSE_COLUMNS, causes.slice(0, MAX_ROWS)) : empty(isUnknown ? "None found, but not all have been counted." : "No dead letters.");
  const more = causes.length > MAX_ROWS && link(`All ${number(causes.length)} causes`, "dead-letters");
  return card(["Dead letters by cause", allInstances()], more, content);
}

function heldCard(listeners) {
  const held = listeners.filter((it) => it.holds.length > 0);
  return held.length > 0 && card("Held back", null, table(HELD_COLUMNS, held));
}

function errorCard(listeners) {
  const all = listeners.flatMap(({ id, errors }) => errors.map((it, rank) => ({ ...it, listener: id, rank })));
  // Each listener's latest error is chosen first, so that one that fails all the time does not hide
  // the others.
  const latest = all.sort((a, b) => a.rank - b.rank || b.at - a.at).slice(0, MAX_ROWS).sort((a, b) => b.at - a.at);
  const content = latest.length > 0 ? table(ERROR_COLUMNS, latest) : empty("No handler has failed.");
  return card(["Latest errors", serviceScope()], null, content);
}

export function flowPage() {
  const [figures, nothing, lists, picture] = [h("div.tiles"), h("div"), h("div.columns.lopsided"), diagram()];
  const held = h("div");
  const frame = h("section.card", { hidden: true }, picture.element);
  const subtitle = session.isShared
    ? "The listeners' figures cover all instances. Sends are counted in this process."
    : "Rates and totals cover this process. A send from a template appears once it has happened.";
  return {
    content: [heading("Flow", subtitle, sendButton(), button("Show as Mermaid", showMermaid)), figures, held, frame, nothing, lists],
    async refresh(overview) {
      const [flow, summaries] = await Promise.all([get("flow"), get("causes")]);
      frame.hidden = flow.nodes.length === 0;
      patch(nothing, frame.hidden && blank("Nothing flows yet", "Add a ", h("code", "#[jms_listener]"), " function or send a message, and it appears here."));
      patch(figures, tiles(flow, overview));
      patch(held, heldCard(flow.listeners));
      if (!frame.hidden) picture.update(flow);
      patch(lists, flow.listeners.length > 0 && [causeCard(summaries), errorCard(flow.listeners)]);
    },
  };
}
