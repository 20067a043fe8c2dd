//! Detects duplicate sends of stored messages, based on each producer's sequence numbers.
//!
//! A resent message is a duplicate only if the original send succeeded. Duplicates are not stored
//! again. Every id in this module is a [`send_id`](corriere_broker_store::producers::send_id), so
//! users cannot affect each other.
//!
//! If the original send belongs to a transaction whose outcome is still unknown, the broker rejects
//! the resend with an error, because neither alternative is safe. Storing the resend would
//! duplicate the message if the transaction commits. Silently dropping the resend would lose the
//! message if the transaction rolls back.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use corriere_broker_store::producers::{RecentProducers, Sequences};
use corriere_core::MessageId;
use hashlink::DefaultHashBuilder;

use super::blocked_sends::SendRequest;

/// The state of the original send when a duplicate arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Original {
    Stored,
    /// The original message was sent outside a transaction, and the store is still writing it.
    Storing,
    /// The original message was sent in a transaction that is prepared or is still committing.
    InDoubt,
}

#[derive(Debug, Default)]
pub(crate) struct DuplicateDetector {
    producers: RecentProducers<Sequences>,
    /// The sequence numbers of each producer's sends that are in doubt. A hash table of this size
    /// would stall the broker each time it grows.
    in_doubt: BTreeMap<Arc<str>, BTreeSet<u64>>,
    /// The non-transacted messages that the store is currently writing. Each value lists the
    /// resends of that message that are waiting for the write to finish.
    storing: HashMap<MessageId, Vec<SendRequest>, DefaultHashBuilder>,
}

impl DuplicateDetector {
    pub(crate) fn recover(&mut self, producers: Vec<(Arc<str>, Sequences)>) {
        for (producer, recovered) in producers {
            self.producers
                .touch(&producer, |sequences| *sequences = recovered);
        }
    }

    /// Checks whether a send with message id `id` is a duplicate. If so, returns whether the
    /// original message is stored, still being written or in doubt. Otherwise returns `None`.
    pub(crate) fn find(&self, id: &MessageId) -> Option<Original> {
        if self
            .producers
            .get(&id.producer)
            .is_some_and(|stored| stored.contains(id.sequence))
        {
            Some(Original::Stored)
        } else if self
            .in_doubt
            .get(&id.producer)
            .is_some_and(|it| it.contains(&id.sequence))
        {
            Some(Original::InDoubt)
        } else {
            self.storing.contains_key(id).then_some(Original::Storing)
        }
    }

    pub(crate) fn record_stored(&mut self, id: &MessageId) {
        self.producers
            .touch(&id.producer, |stored| stored.insert(id.sequence));
    }

    pub(crate) fn begin_storing(&mut self, id: MessageId) {
        self.storing.insert(id, Vec::new());
    }

    /// Makes a duplicate send wait until the store has finished writing the original message.
    pub(crate) fn await_original(&mut self, id: &MessageId, resend: SendRequest) {
        self.storing.entry(id.clone()).or_default().push(resend);
    }

    /// Records that the store has finished writing message `id`. Returns the resends that were
    /// waiting for the outcome of that write.
    pub(crate) fn end_storing(&mut self, id: &MessageId) -> Vec<SendRequest> {
        self.storing.remove(id).unwrap_or_default()
    }

    pub(crate) fn mark_in_doubt<'a>(&mut self, ids: impl IntoIterator<Item = &'a MessageId>) {
        for id in ids {
            self.in_doubt
                .entry(Arc::clone(&id.producer))
                .or_default()
                .insert(id.sequence);
        }
    }

    pub(crate) fn clear_in_doubt(&mut self, id: &MessageId) {
        let Some(sequences) = self.in_doubt.get_mut(&id.producer) else {
            return;
        };
        sequences.remove(&id.sequence);
        if sequences.is_empty() {
            self.in_doubt.remove(&id.producer);
        }
    }
}
