//! Models the paging of message bodies between memory and the store. The model does not predict
//! which bodies the broker pages out. It only checks that the resulting loads and dispatches are
//! valid.

use std::sync::Arc;

use corriere_broker::machine::{Effects, RequestId};
use corriere_broker_store::{Hold, StoreError, StoreOperation, StoredId};
use corriere_core::Message;
use corriere_core::provider::Credit;

use super::entry::{DeadLetterCause, QueueKey, SubscriptionKey};
use super::session::{Origin, PendingEnqueue};
use super::{CheckResult, ExpectedResponse, Model, violation};

impl Model {
    /// Validates and records the broker's requests to load message bodies from the store.
    pub(super) fn record_loads(&mut self, effects: &Effects) -> CheckResult {
        for stored in &effects.load {
            if !self.supports_paging {
                violation!("load of {stored:?} although paging is disabled");
            }
            if self.loading.contains(stored) && !self.restored.contains(stored) {
                violation!("duplicate concurrent load of {stored:?}");
            }
            if !self.store.contains(*stored) {
                violation!("load of {stored:?}, which is not stored");
            }
            self.loading.push(*stored);
        }

        // The limit allows one queue's read-ahead, one load per consumer and 16 per browser.
        if self.loading.len() > 300 + 16 * self.browsers.len() {
            violation!("too many concurrent loads: {}", self.loading.len());
        }
        for quarantined in &effects.quarantined {
            if !self
                .entries
                .iter()
                .any(|entry| entry.stored == Some(quarantined.stored) && entry.is_quarantined)
            {
                violation!("{quarantined:?} was quarantined without a load failure");
            }
        }
        Ok(())
    }

    /// Applies the results of loading message bodies. An entry is quarantined if its body failed to
    /// load.
    pub(super) fn on_loaded(&mut self, messages: &[(StoredId, Result<Arc<Message>, StoreError>)]) {
        for (stored, outcome) in messages {
            if !self.loading.contains(stored) {
                // An earlier load already returned this body.
                continue;
            }
            self.loading.retain(|loading| loading != stored);
            let Some(index) = self
                .entries
                .iter()
                .position(|entry| entry.stored == Some(*stored))
            else {
                continue;
            };
            let entry = &mut self.entries[index];
            if outcome.is_err() {
                entry.is_quarantined = true;
                entry.reserved_for = None;
                self.quarantined += 1;
                self.requests.fail_load(*stored);
            } else if let Some((dlq_cause, deliveries)) = entry.pending_dead_letter.take() {
                self.dead_letter(index, dlq_cause, deliveries);
            }
            self.loaded += 1;
        }
    }

    /// Expects the response to `request_id` only after subscription `key` has been sent all
    /// available messages. This includes messages whose bodies are still being loaded from the
    /// store.
    pub(super) fn expect_after_dispatch(&mut self, key: SubscriptionKey, request_id: RequestId) {
        self.requests.expect_pending(key.0, request_id);
        self.awaiting_dispatch.push((key, request_id));
    }

    /// Completes each deferred request in `awaiting_dispatch`, unless its subscription is still
    /// waiting for a message body to load. The model then expects the broker's response in the
    /// current step.
    pub(super) fn complete_dispatch_waits(&mut self) {
        for (key, request_id) in std::mem::take(&mut self.awaiting_dispatch) {
            let waits = self.subscription(&key).is_some_and(|subscription| {
                let is_drained =
                    subscription.credit == Credit::Explicit && subscription.draining == 0;
                subscription.is_open
                    && !is_drained
                    && self.has_credit(subscription)
                    && self
                        .next_for(subscription)
                        .is_some_and(|index| self.awaits_page_in(index))
            });
            if waits {
                self.awaiting_dispatch.push((key, request_id));
                continue;
            }
            self.requests
                .expect_if_connected(request_id, &ExpectedResponse::Done);
            if let Some(subscription) = self.subscription_mut(&key) {
                subscription.granted -= std::mem::take(&mut subscription.draining);
            }
        }
    }

    /// Returns whether the body of the queued message at `index` is being loaded from the store.
    pub(super) fn is_loading(&self, index: usize) -> bool {
        self.entries[index]
            .stored
            .is_some_and(|stored| self.loading.contains(&stored))
    }

    /// Returns whether dispatch of entry `index` may be delayed by paging. This is the case while
    /// the body of any message in the same queue is being loaded from the store.
    pub(super) fn awaits_page_in(&self, index: usize) -> bool {
        let queue_key = &self.entries[index].queue_key;
        (0..self.entries.len())
            .any(|other| self.entries[other].queue_key == *queue_key && self.is_loading(other))
    }

    /// Defers a pending move to the DLQ until the message body has been paged in. The message
    /// returns to its source queue in the meantime. `index` identifies the move in
    /// `pending_enqueues`. Returns `false` if the move cannot be deferred.
    pub(super) fn defer_until_loaded(&mut self, index: usize) -> bool {
        let is_stored = self.pending_enqueues[index]
            .source_entry
            .as_ref()
            .is_some_and(|entry| {
                self.supports_paging && entry.stored.is_some() && !entry.is_quarantined
            });
        if !is_stored || !matches!(self.pending_enqueues[index].origin, Origin::DeadLettered(_)) {
            return false;
        }
        let enqueue = self.pending_enqueues.remove(index);
        self.dead_letter_loads += 1;
        self.undo_dead_letter(enqueue)
    }

    /// Schedules a retry of a DLQ move that the store rejected for lack of space. If the message is
    /// in the store, it waits in its source queue until the retry.
    pub(super) fn defer_dead_letter(&mut self, mut moved: PendingEnqueue) {
        self.deferred_dead_letters += 1;
        if let Some(entry) = moved
            .source_entry
            .as_mut()
            .filter(|entry| entry.is_stored())
        {
            entry.not_before = None;
            entry.reserved_for = None;
            entry.failed_deliveries = entry
                .pending_dead_letter
                .as_ref()
                .map_or(entry.failed_deliveries, |(_, deliveries)| *deliveries);
            self.undo_dead_letter(moved);
        } else {
            self.pending_enqueues.push(moved);
        }
    }

    /// Applies the deferred DLQ moves that the broker retried in this step.
    pub(super) fn retry_deferred_dead_letters(&mut self, effects: &Effects) {
        for operation in effects.store.iter().flat_map(|batch| &batch.operations) {
            let StoreOperation::Remove {
                stored,
                transaction: None,
                ..
            } = operation
            else {
                continue;
            };
            let Some(index) = self
                .entries
                .iter()
                .position(|entry| entry.stored == Some(*stored))
            else {
                continue;
            };
            if let Some((dlq_cause, deliveries)) = self.entries[index].pending_dead_letter.take() {
                self.dead_letter(index, dlq_cause, deliveries);
            }
        }
    }

    fn undo_dead_letter(&mut self, enqueue: PendingEnqueue) -> bool {
        let Some(entry) = enqueue.source_entry else {
            return false;
        };
        if !self.queue_exists(&entry.queue_key) {
            // The subscription was removed in the meantime.
            return true;
        }
        let stats = self.stats_mut(entry.queue_key.destination());
        if matches!(
            entry.pending_dead_letter,
            Some((DeadLetterCause::Expired, _))
        ) {
            stats.expired -= 1;
        } else {
            stats.dead_lettered -= 1;
        }
        self.entries.push(*entry);
        true
    }

    /// Updates the model for the suspected poison messages that the broker dead-lettered in
    /// `effects`. A suspect is a message that was recovered after a restart and has already reached
    /// the redelivery limit, because its consumer kept crashing.
    pub(super) fn dead_letter_crash_suspects(&mut self, effects: &Effects) {
        for operation in effects.store.iter().flat_map(|batch| &batch.operations) {
            let stored = match operation {
                StoreOperation::Remove {
                    stored,
                    transaction: None,
                    ..
                } => stored,
                StoreOperation::DeliveryState { stored, state }
                    if state.hold == Some(Hold::Parked) =>
                {
                    stored
                }
                _ => continue,
            };
            let Some(index) = self
                .entries
                .iter()
                .position(|entry| entry.stored == Some(*stored))
            else {
                continue;
            };
            let entry = &self.entries[index];
            let is_suspect = entry.is_recovered && entry.is_queued() && !entry.is_parked();
            let queue_key: &QueueKey = &entry.queue_key;
            let is_past_limit = self.subscriptions.iter().any(|subscription| {
                subscription.is_open
                    && subscription.queue_key == *queue_key
                    && subscription.policy.is_exhausted(entry.failed_deliveries)
                    && self.has_credit(subscription)
            });
            if is_suspect && is_past_limit {
                let failed = entry.failed_deliveries;
                self.dead_letter(index, DeadLetterCause::Abandoned, failed);
                self.crash_dead_letters += 1;
            }
        }
    }

    /// Returns how many moves to a dead-letter queue were deferred because the store was full.
    #[must_use]
    pub fn deferred_dead_letters(&self) -> u64 {
        self.deferred_dead_letters
    }

    /// Returns five coverage counters:
    /// - messages loaded
    /// - messages quarantined
    /// - messages loaded in order to be dead-lettered
    /// - messages dead-lettered because of consumer crashes
    /// - duplicates detected
    #[must_use]
    pub fn paging_coverage(&self) -> [u64; 5] {
        [
            self.loaded,
            self.quarantined,
            self.dead_letter_loads,
            self.crash_dead_letters,
            self.resent,
        ]
    }
}
