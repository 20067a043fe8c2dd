//! The queries with which an operator finds retries, and looks up chosen messages.

use std::collections::VecDeque;

use corriere_broker_store::Recipient;
use corriere_core::Timestamp;
use corriere_core::provider::EmbeddedCounts;

use super::ids::MessageKey;
use super::queue::{AgeProbe, BrowseCursor, BrowsedMessage, Queue};
use super::state::Machine;

impl Machine {
    /// Counts the waiting messages and the retries of `source` at the steady time `now`.
    #[must_use]
    pub fn counts_by_part(&self, source: &Recipient, now: Timestamp) -> EmbeddedCounts {
        self.queue_of(source)
            .map_or_default(|queue| EmbeddedCounts {
                longest_wait: queue.first_unserved_arrival().map(|time| now.since(time)),
                ..queue.backlog().counts_by_part(now)
            })
    }

    /// Returns the store reads that would tell how long the recovered messages of `source` have
    /// waited.
    pub(crate) fn age_probes_of(&self, source: &Recipient) -> Vec<AgeProbe> {
        Vec::from_iter(self.queue_of(source).and_then(Queue::age_probe))
    }

    /// Returns up to `limit` retries at or after the position `from`, in delivery order.
    pub(crate) fn retry_keys(
        &self,
        source: &Recipient,
        from: u64,
        limit: usize,
    ) -> Vec<MessageKey> {
        let Some(queue) = self.queue_of(source) else {
            return Vec::new();
        };
        let retries = queue.backlog().retries(from.into()).take(limit);
        retries
            .map(|(position, entry)| MessageKey {
                position: position.into(),
                stored: entry.message().id(),
            })
            .collect()
    }

    /// Takes up to `count` of `keys`, and returns their messages as far as they still exist.
    ///
    /// Stops before a key whose entry is unloaded, and then also returns the cursor for
    /// `AdminRequest::LoadPage`. Returns `None` if the queue does not exist.
    pub(crate) fn browse_keys(
        &self,
        source: &Recipient,
        keys: &mut VecDeque<MessageKey>,
        count: usize,
    ) -> Option<(Vec<BrowsedMessage>, Option<BrowseCursor>)> {
        let queue = self.queue_of(source)?;
        let mut found = Vec::new();
        for _ in 0..count.min(keys.len()) {
            let key = keys[0];
            if let Some(mut cursor) = queue.backlog().cursor().starting_at(key.position)
                && let Some((position, entry)) = queue.backlog().advance(&mut cursor)
                && position == key.position.into()
            {
                let Some(entry) = entry else {
                    return Some((found, Some(cursor)));
                };
                if entry.message().id() == key.stored {
                    found.push(queue.browsed(position, entry));
                }
            }
            keys.pop_front();
        }
        Some((found, None))
    }
}
