//! Last-value queues and replace keys, with which a message replaces the waiting message that has
//! the same key.

use corriere_core::DiscardReason;

use crate::machine::cache::MessageRef;
use crate::machine::ids::{Position, QueueKey};
use crate::machine::queue::{Backlog, EntryState};
use crate::machine::state::Machine;
use crate::reserved_names;

impl Machine {
    /// Discards the message whose place `message` takes, and returns that place. The store does not
    /// record it, so after a restart the message is where it was sent.
    pub(super) fn vacate_place_for(
        &mut self,
        key: QueueKey,
        message: &MessageRef,
    ) -> Option<Position> {
        let queue = self.destinations.queue(key)?;
        if queue.policy().job_target.is_some() || self.destinations.is_being_replaced(key) {
            return None;
        }
        let position = queue.backlog().place_to_inherit(message)?;
        self.discard(key.at(position), DiscardReason::Superseded);
        self.admission.recheck();
        Some(position)
    }

    /// Discards the superseded messages of a last-value queue. Returns `false` if dispatch must
    /// wait until the last-value keys of some paged-out messages have been read from the store.
    pub(super) fn discard_superseded(&mut self, key: QueueKey) -> bool {
        if self.destinations.is_being_replaced(key) {
            return true;
        }
        self.compare_with_scheduled(key);
        let Some(index) = self
            .destinations
            .backlog_mut(key)
            .and_then(Backlog::last_values_mut)
        else {
            return true;
        };

        let unknown: Vec<_> = index.unknown().take(self.context.limits().loads).collect();
        for at in index
            .take_superseded()
            .into_iter()
            .map(|position| key.at(position))
        {
            let Some(entry) = self.destinations.entry(at) else {
                continue;
            };
            // A message that is in flight is discarded only if it is requeued.
            if entry.is_waiting() || entry.state() == EntryState::Due {
                self.discard(at, DiscardReason::Superseded);
                self.admission.recheck();
            } else if self
                .destinations
                .queue(key)
                .is_some_and(|it| it.policy().job_target.is_none())
            {
                // After a crash, the newer value may no longer be there to replace this one.
                self.store_delivery_state(at);
            }
        }
        let Some(backlog) = self.destinations.backlog(key) else {
            return true;
        };

        if unknown.is_empty() {
            let Some(page) = backlog.pages().keys().next() else {
                return true;
            };
            self.scan_page(key.at(page), None);
        } else {
            self.load_bodies(key, unknown);
        }
        false
    }

    /// Applies the replace keys that a queue has just learned across it and its queue of scheduled
    /// messages. `key` can be either of the two.
    fn compare_with_scheduled(&mut self, key: QueueKey) {
        let Some(index) = self
            .destinations
            .backlog_mut(key)
            .and_then(Backlog::last_values_mut)
        else {
            return;
        };

        let arrivals = index.take_new_replace_keys();
        if arrivals.is_empty() {
            return;
        }
        let Some(other) = self.counterpart_of(key) else {
            return;
        };

        for (replace_key, order) in arrivals {
            let Some(index) = self
                .destinations
                .backlog_mut(other)
                .and_then(Backlog::last_values_mut)
            else {
                return;
            };
            if let Some(other_order) = index.supersede_before(&replace_key, order)
                && let Some(index) = self
                    .destinations
                    .backlog_mut(key)
                    .and_then(Backlog::last_values_mut)
            {
                index.supersede_before(&replace_key, other_order);
            }
        }
        self.schedule_queue(other);
    }

    /// Returns the job queue of a queue, or the target of a job queue.
    fn counterpart_of(&self, key: QueueKey) -> Option<QueueKey> {
        let queue = self.destinations.queue(key)?;
        let name = match &queue.policy().job_target {
            Some(target) => target.clone(),
            None => reserved_names::job_queue(queue.destination()).ok()?,
        };
        Some(self.destinations.find_queue(&name)?.key())
    }
}
