//! Last-value queues, in which a message replaces the waiting message that has the same key.

use corriere_core::DiscardReason;

use crate::machine::ids::QueueKey;
use crate::machine::queue::{Backlog, Entry};
use crate::machine::state::Machine;

impl Machine {
    /// Discards the superseded messages of a last-value queue. Returns `false` if dispatch must wait until
    /// the last-value keys of some paged-out messages have been read from the store.
    pub(super) fn discard_superseded(&mut self, key: QueueKey) -> bool {
        if self.destinations.is_being_replaced(key) {
            return true;
        }
        let Some(index) = self.destinations.backlog_mut(key).and_then(Backlog::last_values_mut) else {
            return true;
        };
        let unknown: Vec<_> = index.unknown().take(self.context.limits().loads).collect();
        for at in index.take_superseded().into_iter().map(|position| key.at(position)) {
            // A message that is in flight is discarded only if it is requeued.
            if self.destinations.entry(at).is_some_and(Entry::is_waiting) {
                self.discard(at, DiscardReason::Superseded);
                self.admission.recheck();
            } else if self.destinations.entry(at).is_some() {
                // After a crash, the newer value may no longer be there to replace this one.
                self.store_delivery_state(at);
            }
        }
        let Some(backlog) = self.destinations.backlog(key) else { return true };
        if unknown.is_empty() {
            let Some(page) = backlog.pages().keys().next() else { return true };
            self.scan_page(key.at(page), None);
        } else {
            self.load_bodies(key, unknown);
        }
        false
    }
}
