// Shows the recorded attempts of a listener, and the timeline of a message.

import { linkValues } from "./conditions.js";
import { capitalize, errorText, relativeTime, session, sum } from "./parts.js";
import { get, path } from "./shared/api.js";
import { h, patch } from "./shared/dom.js";
import { bytes, dateTime, latency, plural } from "./shared/format.js";
import { showMessage } from "./shared/message.js";
import { column, table } from "./shared/table.js";
import { badge, button, closeDialogs, code, notice, withCode } from "./shared/widgets.js";

const TONES = {
  handled: "success",
  settled_by_handler: "success",
  retrying: "warning",
  postponed: "warning",
  returned: "warning",
  unsettled: "warning",
  dead_lettered: "danger",
  failed_after_settling: "danger",
};
const MAX_SHOWN_GAPS = 3;
/** Deeper entries are not indented further, so that they still fit on a phone. */
const MAX_INDENT = 4;

const outcomeBadge = ({ outcome }) => badge(capitalize(outcome.replaceAll("_", " ") || "unknown"), TONES[outcome]);
const previewOf = (it) => (it.dropped_payload_bytes ? `(${bytes(it.dropped_payload_bytes)}, too large to keep)` : it.preview?.trim() || "(no text)");

/** Reads a page of a listener's attempts. `query` is a filter with an optional `cursor`. */
export const readAttempts = (listener, query) => get(path("history", listener), { ...query, conditions: JSON.stringify(query.conditions) });

/** Combines what several answers cover. They have the same `only_instance`. */
export function mergeCoverage(all) {
  return {
    since: Math.max(...all.map((it) => it.since)),
    listeners: all.flatMap((it) => it.listeners),
    only_instance: all[0].only_instance,
    gaps: all.flatMap((it) => it.gaps),
    unwritten: sum(all, (it) => it.unwritten),
    dropped_payloads: sum(all, (it) => it.dropped_payloads),
  };
}

/** Says what an answer covers. An empty answer must not look like proof that nothing has run. */
export function coverageNote({ since, listeners, only_instance, gaps, unwritten, dropped_payloads }, isEmpty) {
  const scope = `The history covers ${listeners.join(", ")} in ${only_instance ? `this process only (${only_instance})` : "all instances"}`;
  const describeGap = (it) => `${plural(it.records, "record")} of ${it.listener} between ${dateTime(it.from)} and ${dateTime(it.until)}`;
  const older = sum(gaps.filter((it) => it.until < since), (it) => it.records);
  const latest = gaps.filter((it) => it.until >= since).toSorted((a, b) => b.until - a.until);
  const further = latest.length > MAX_SHOWN_GAPS ? `, and ${plural(latest.length - MAX_SHOWN_GAPS, "earlier gap")}` : "";
  return [
    h("p.hint", isEmpty ? [h("strong", `No record since ${dateTime(since)}. It may still have run.`), ` ${scope}.`] : `${scope}, since ${dateTime(since)}.`),
    older > 0 && h("p.hint", `It has dropped ${plural(older, "older record")} before their time.`),
    latest.length > 0 && notice("warning", "The history has gaps", `It has dropped ${latest.slice(0, MAX_SHOWN_GAPS).map(describeGap).join("; ")}${further}.`),
    unwritten > 0 && h("p.hint", `This process has yet to write its latest ${plural(unwritten, "record")}.`),
    dropped_payloads > 0 && h("p.hint", `The payload of ${plural(dropped_payloads, "record")} was too large to keep. Only an id finds such a record.`),
  ];
}

function attemptEntry({ attempt, destination }, shownKey) {
  const { listener, number, ended_at, duration_ms, instance, error, is_dead_letter, batch_size, omitted_outputs } = attempt;
  const facts = [`Attempt ${number}`, dateTime(ended_at), latency(duration_ms), session.isShared && instance, destination && `sent to ${destination}`];
  return [
    h(
      "div.summary",
      h("strong", listener),
      outcomeBadge(attempt),
      is_dead_letter && badge("Retried dead letter"),
      batch_size > 1 && badge(`Batch of ${batch_size}`, "neutral", "The messages of a batch share what the handler has sent."),
    ),
    h("small", facts.filter(Boolean).join(" · ")),
    error && h("span.error-text.long", withCode(error)),
    attempt.key !== shownKey && button(previewOf(attempt), () => inspectAttempt(attempt), "preview"),
    omitted_outputs > 0 && h("small", `It has sent ${plural(omitted_outputs, "further message")}, which the timeline cannot follow.`),
  ];
}

function sentEntry({ key, destination }) {
  const search = h("a", { href: `#/${path("messages", "search", key)}`, onclick: closeDialogs }, "Search the unfinished messages");
  return [h("div.summary", h("strong", destination), badge("Sent; no attempt recorded")), h("small", search)];
}

/** Creates the section of a dialog that shows the timeline of `key`, once it has been read. */
export function timelineSection(key) {
  if (!session.hasHistory || key == null) return null;
  const content = h("div", h("p.hint", "Loading…"));
  function show({ entries, is_truncated, coverage }) {
    const item = (it) => h(`li.depth-${Math.min(it.depth, MAX_INDENT)}`, it.attempt ? attemptEntry(it, key) : sentEntry(it));
    const list = entries.length > 0 && h("ol.timeline", entries.map(item));
    patch(content, list, is_truncated && h("p.hint", "There are too many entries to show all of them."), coverageNote(coverage, entries.length === 0));
  }
  get("timeline", { key }).then(show, (error) => patch(content, notice("warning", null, withCode(error.message))));
  return [h("h3", "Timeline"), content];
}

async function inspectAttempt({ listener, id }, filter) {
  const found = await get(path("history", listener, "attempt"), { id });
  showMessage(found.message, {
    title: `Message in the history of ${listener}`,
    lead: [
      found.key == null ? found.error && notice("danger", "Error", withCode(found.error)) : timelineSection(found.key),
      found.dropped_payload_bytes && notice("warning", null, `The payload had ${bytes(found.dropped_payload_bytes)}, which is too large to keep.`),
      !found.is_body_verbatim && h("p.hint", "The body is shown redacted, or decoded with its schema. The listener got the stored one."),
    ],
    details: [["Key", found.key !== found.message.id ? code(found.key) : null]],
  });
  linkValues(document.querySelector("dialog:last-of-type"), found.conditions, filter);
}

/** `filter` is the search to which a clicked value is added. */
export function attemptTable(rows, filter) {
  const columns = [
    { ...column("Message", (it) => button(previewOf(it), () => inspectAttempt(it, filter), "preview")), style: "fill" },
    rows.some((it) => it.error) && { ...column("Error", (it) => it.error && errorText(it.error)), style: "fill" },
    column("Outcome", outcomeBadge),
    { ...column("Attempt", (it) => it.number), style: "number" },
    { ...column("Took", (it) => latency(it.duration_ms)), style: "number" },
    column("Ended", (it) => relativeTime(it.ended_at)),
  ];
  return table(columns.filter(Boolean), rows);
}
