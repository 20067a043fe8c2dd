//! Models duplicate detection, which ensures that a resent persistent message is stored only once.

use std::sync::Arc;

use corriere_broker::machine::ConnectionKey;
use corriere_core::{Destination, Message};

use super::entry::{QueueKey, id_of, transaction_key};
use super::session::{Origin, PendingSend, TransactedSend};
use super::{ExpectedResponse, Model};

impl Model {
    /// Checks whether `pending` duplicates an earlier send. If so, records the expected broker
    /// response and returns `true`.
    ///
    /// A duplicate normally gets the same response as the original send. However, the outcome of
    /// the original send is unknown while its transaction is prepared or still completing. During
    /// that time, the broker rejects duplicates.
    pub(super) fn handle_duplicate(&mut self, pending: &PendingSend) -> bool {
        let PendingSend {
            connection,
            request_id,
            message,
            ..
        } = pending;
        if !self.would_be_stored(*connection, message) {
            return false;
        }

        let id = id_of(message);
        let is_known = self.stored_ids.contains(&id);
        let is_in_doubt = self.transactions.iter().any(|transaction| {
            let is_original =
                |send: &TransactedSend| send.is_stored() && id_of(&send.message) == id;
            (transaction.completion_batch.is_some() || transaction.prepared.is_some())
                && transaction.sends.iter().any(is_original)
        });
        let original = self.pending_enqueues.iter_mut().find(|enqueue| {
            matches!(enqueue.origin, Origin::Sent(_)) && id_of(&enqueue.message) == id
        });
        if !is_known && (is_in_doubt || (original.is_some() && pending.transaction.is_some())) {
            self.requests
                .expect_now(*connection, *request_id, ExpectedResponse::InDoubt);
            self.in_doubt += 1;
            if let Some(transaction) = &pending.transaction {
                self.mark_rollback_only(&transaction_key(*connection, transaction));
            }
            return true;
        }

        if is_known {
            self.requests
                .expect_now(*connection, *request_id, ExpectedResponse::Done);
        } else if let Some(original) = original {
            original.resent.push(pending.clone());
            self.requests.expect_pending(*connection, *request_id);
        } else {
            return false;
        }

        let destination = message
            .headers()
            .destination
            .clone()
            .expect("a sent message has a destination");
        *self.duplicates_mut(&destination) += 1;
        self.resent += 1;
        true
    }

    /// Returns the duplicate counter of `destination`, or of its first member if it is composite.
    pub(super) fn duplicates_mut(&mut self, destination: &Destination) -> &mut u64 {
        let first = destination
            .members()
            .next()
            .expect("a destination has a member");
        &mut self.stats_mut(&first).duplicates
    }

    /// Returns whether the broker would detect a resend of this topic message as a duplicate.
    /// Detection requires that both the original and the resend are stored for a durable
    /// subscription.
    #[must_use]
    pub fn would_detect_resend(&self, sender: ConnectionKey, message: &Message) -> bool {
        let id = id_of(message);
        let has_stored = self
            .store
            .messages
            .iter()
            .any(|(_, stored)| id_of(stored) == id);
        let is_storing = || {
            self.pending_enqueues
                .iter()
                .any(|enqueue| id_of(&enqueue.message) == id)
        };
        self.would_be_stored(sender, message) && (has_stored || is_storing())
    }

    /// Returns whether `pending` duplicates an earlier send, in which case it needs no broker
    /// memory.
    pub(super) fn is_duplicate(&self, pending: &PendingSend) -> bool {
        let id = id_of(&pending.message);
        let is_original = |send: &TransactedSend| send.is_stored() && id_of(&send.message) == id;
        self.would_be_stored(pending.connection, &pending.message)
            && (self.stored_ids.contains(&id)
                || self.transactions.iter().any(|transaction| {
                    (transaction.completion_batch.is_some() || transaction.prepared.is_some())
                        && transaction.sends.iter().any(is_original)
                })
                || self.pending_enqueues.iter().any(|enqueue| {
                    matches!(enqueue.origin, Origin::Sent(_)) && id_of(&enqueue.message) == id
                }))
    }

    /// Records the sequence number of a stored message for duplicate detection.
    pub(super) fn record_sequence(&mut self, message: &Arc<Message>) {
        self.stored_ids.insert(id_of(message));
    }
}

impl TransactedSend {
    pub(super) fn is_to_topic(&self) -> bool {
        self.message
            .headers()
            .destination
            .as_ref()
            .is_some_and(Destination::is_topic)
    }

    /// Returns whether the message in this transacted send must be persisted.
    pub(super) fn is_stored(&self) -> bool {
        is_stored(&self.message, &self.durable_targets)
    }
}

/// Returns whether the broker writes `message` to the store. The message must be persistent, and
/// must go to a non-temporary queue or to at least one durable subscription (`durable_targets`).
pub(super) fn is_stored(message: &Message, durable_targets: &[QueueKey]) -> bool {
    let headers = message.headers();
    let is_persistent_queue = |to: &Destination| !to.is_topic() && !to.is_temporary();
    let has_persistent_target = !durable_targets.is_empty()
        || headers
            .destination
            .as_ref()
            .is_some_and(is_persistent_queue);
    headers.is_persistent() && has_persistent_target
}
