//! Formats the events recorded for a message, for inclusion in the report of a violated invariant.

use std::fmt;

use super::state::{SendStatus, State};
use super::{MessageKey, Oracle, TransactionNumber};
use crate::chaos::plan::Target;

impl fmt::Display for MessageKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "message {} of producer {}", self.number, self.producer)
    }
}

impl Oracle {
    /// Formats the history of a message, one numbered event per line.
    pub(super) fn history(&self, state: &State, name: MessageKey) -> String {
        let entry = state.entry(name);
        let transaction = |TransactionNumber(number): TransactionNumber| {
            format!(
                "transaction {number} ({:?})",
                state.transactions[number].status
            )
        };
        let kind = if entry.is_persistent {
            "persistent"
        } else {
            "non-persistent"
        };
        let sent = match entry.sent {
            SendStatus::Transacted(number) => transaction(number),
            sent => format!("{sent:?}"),
        };
        let to = match entry.to {
            Target::Queue(queue) => self.queues[queue].name.clone(),
            Target::Topic(topic) => format!("topic {topic}"),
        };
        let mut lines = vec![format!(
            "    {:>8} {kind}, to {to} by {}: {sent}",
            entry.at, entry.sender
        )];
        for enqueued in &entry.copies {
            if let (Target::Topic(_), queue) = (entry.to, enqueued.queue) {
                let active_since = state.subscribed[queue].active_since;
                lines.push(format!(
                    "   in {}, active since {active_since:?}",
                    self.queues[queue].name
                ));
            }
            for delivery in &enqueued.deliveries {
                let suffix = delivery
                    .transaction
                    .map(|number| format!(" in {}", transaction(number)));
                lines.push(format!(
                    "    {:>8} to {}, count {}{}{}; {:?} at {}",
                    delivery.at,
                    delivery.link,
                    delivery.count,
                    if delivery.is_stale { ", stale" } else { "" },
                    suffix.unwrap_or_default(),
                    delivery.outcome,
                    delivery.ended_at,
                ));
            }
        }

        if entry.dead_letters > 0 {
            lines.push(format!(
                "             found in the DLQ {} times",
                entry.dead_letters
            ));
        }
        lines.join("\n")
    }
}
