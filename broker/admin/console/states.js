// Links to destinations, and the badges that describe them.

import { badge, link } from "./shared/widgets.js";

export const STALL_LABELS = {
  no_consumer: "No consumer",
  prefetch_full: "Prefetch window full",
  redelivery_delay: "Redelivery delay",
  unmatched_selector: "Unmatched selector",
  flow_control: "Flow control",
  paused: "Paused",
  blocked_group: "Blocked group",
  other: "Waiting",
  open_transaction: "Open transaction",
  prepared_branch: "Prepared branch",
  unacknowledged: "Unacknowledged",
};

/** Creates a link to a destination that is written as `queue://NAME` or `topic://NAME`. */
export function destinationLink(destination) {
  const [, kind, name] = destination.match(/^(?:temp-)?(queue|topic):\/\/(.*)$/) ?? [];
  return kind ? link(kind === "queue" ? name : destination, `${kind}s`, name) : destination;
}

/** Returns the badges that summarise the state of a queue or topic. */
export function stateBadges({ stalls, rates, counts, dead_letter_queue, suppressed_duplicates }) {
  if (stalls.length > 0) return stalls.map(({ reason, detail }) => badge(STALL_LABELS[reason], "warning", detail));
  if (suppressed_duplicates && counts.pending > 0) return badge("Duplicates");
  if (dead_letter_queue && counts.pending > 0) return badge("Dead letters", "danger");
  return rates.enqueued + rates.acknowledged + counts.in_flight > 0 ? badge("Active", "success") : badge("Idle");
}
