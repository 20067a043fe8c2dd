//! Updates the reference model when the store reports that a batch has succeeded or failed.

use corriere_broker::machine::BatchId;
use corriere_broker_store::{
    EnqueueReason, StoreError, StoreOperation, StoreTransaction, StoredId,
};
use corriere_core::{Destination, MessageId};

use super::entry::{QueueKey, id_of};
use super::session::{Origin, PendingEnqueue};
use super::store::appended;
use super::{ExpectedResponse, Model};

impl Model {
    pub(super) fn on_batch_completed(
        &mut self,
        batch: &super::Batch,
        outcome: &Result<(), StoreError>,
    ) {
        let is_durable = outcome.is_ok();
        let is_full = matches!(outcome, Err(StoreError::Full { .. }));
        self.requests.complete(batch.id);
        if is_durable {
            self.store.apply(&batch.operations);
        }

        // Positions are assigned in journal order.
        for operation in &batch.operations {
            let (transaction, is_completion) = match operation {
                StoreOperation::Append {
                    transaction: Some(transaction),
                    ..
                }
                | StoreOperation::Remove {
                    transaction: Some(transaction),
                    ..
                } => (transaction.clone(), false),
                StoreOperation::Commit(transaction) => (transaction.clone(), true),
                StoreOperation::Prepare(xid) => (StoreTransaction::Xa(xid.clone()), true),
                StoreOperation::CreateSubscription { .. } => {
                    self.on_durable_sub_stored(batch.id);
                    continue;
                }
                StoreOperation::Append { .. } => {
                    if let Some((stored, queue, message)) = appended(operation) {
                        self.on_append_completed(
                            batch.id,
                            stored,
                            (&queue, &id_of(&message)),
                            (is_durable, is_full),
                        );
                    }
                    continue;
                }
                _ => continue,
            };
            let Some(key) = self.resolve_transaction(&transaction) else {
                continue;
            };
            let is_prepared = self
                .transaction_mut(&key)
                .is_some_and(|state| state.prepared.is_some());
            if is_full && !is_prepared {
                self.record_lack_of_space(&key);
            }
            match (is_completion, is_durable) {
                (true, true) => self.complete_transaction(&key),
                (true, false) if is_prepared => self.stay_prepared(&key),
                (true, false) => self.fail_completion(&key),
                (false, true) => self.record_written(&key, operation),
                (false, false) => self.mark_rollback_only(&key),
            }
        }
    }

    /// Handles the result of writing a message to the store. The message is enqueued only if the
    /// write succeeded.
    fn on_append_completed(
        &mut self,
        batch: BatchId,
        stored: StoredId,
        (queue, id): (&Destination, &MessageId),
        (is_durable, is_full): (bool, bool),
    ) {
        let Some(index) = self.pending_enqueues.iter().position(|enqueue| {
            enqueue.batch == Some(batch)
                && enqueue.queue == *queue
                && id_of(&enqueue.message) == *id
        }) else {
            return;
        };

        let PendingEnqueue {
            message,
            instance,
            origin,
            resent,
            source_entry,
            durable_targets,
            ..
        } = self.pending_enqueues.remove(index);
        let queue_key = QueueKey::Queue(queue.clone());
        if let Origin::Sent(first) = &origin {
            if is_full {
                *self.duplicates_mut(queue) -= resent.len() as u64;
                if !self.store_is_full {
                    self.space_available = false;
                    self.on_store_full();
                }
            }
            for pending in std::iter::once(&**first).chain(&resent) {
                if is_full {
                    self.reblock(pending.clone());
                } else {
                    let response = if is_durable {
                        &ExpectedResponse::Done
                    } else {
                        &ExpectedResponse::AnyError
                    };
                    self.requests
                        .expect_if_connected(pending.request_id, response);
                }
            }
        }

        match &origin {
            Origin::Sent(first) if is_durable => {
                self.record_sequence(&message);
                let sender = Some(first.connection);
                self.publish(
                    queue,
                    &message,
                    (instance, Some(stored)),
                    (sender, EnqueueReason::Sent),
                    &durable_targets,
                );
            }
            Origin::Sent(_) => {}
            Origin::DeadLettered(_) if !is_durable => {
                let moved = PendingEnqueue {
                    queue: queue.clone(),
                    durable_targets,
                    message,
                    instance,
                    origin,
                    batch: None,
                    resent,
                    source_entry,
                    is_deferred: true,
                };
                self.defer_dead_letter(moved);
            }
            Origin::DeadLettered(dead_letter) => {
                let dead_letter = Some((**dead_letter).clone());
                self.enqueue(
                    queue_key,
                    message,
                    (instance, Some(stored)),
                    EnqueueReason::MovedIn,
                    dead_letter,
                );
            }
            Origin::Transferred(request_id, _, is_published) if is_durable => {
                self.complete_transfer(
                    *request_id,
                    &message,
                    (instance, Some(stored)),
                    &durable_targets,
                    *is_published,
                );
            }
            Origin::Transferred(request_id, ..) => self.undo_transfer(*request_id, source_entry),
        }
    }
}
