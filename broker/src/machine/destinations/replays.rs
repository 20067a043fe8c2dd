//! The new subscriptions and filters that have not received all of their retained messages yet.

use std::collections::BTreeMap;
use std::sync::Arc;

use corriere_broker_store::StoredId;
use corriere_broker_store::codec::fields::{DecodeError, FieldReader};
use corriere_core::collections::LookupMap;
use corriere_core::{Destination, Selector};

use crate::machine::cache::RoutedMessage;
use crate::machine::facts::{FactKey, Fields};
use crate::machine::ids::QueueKey;

/// A subscription, and the id of a filter if it is a mailbox.
type ReplayKey = (QueueKey, u64);

/// How far the flagged messages for a filter have been replayed.
#[derive(Clone, Debug)]
pub(crate) struct Replay {
    pub(crate) filter: Destination,
    pub(crate) selector: Option<Selector>,
    /// The last topic that was visited.
    pub(crate) after: Option<Arc<str>>,
    /// The filter has received the messages with higher ids when they were published. No two
    /// replays have the same id.
    pub(crate) last_id: StoredId,
    /// The fact of a replay whose persistent copies are stored.
    pub(crate) fact: Option<FactKey>,
    /// The most topics of the next batch. It falls to 1 if a batch is not admitted, and grows with
    /// each replayed topic.
    pub(crate) max_topics: usize,
}

impl Replay {
    pub(crate) fn new(filter: Destination, last_id: StoredId) -> Self {
        Self {
            filter,
            selector: None,
            after: None,
            last_id,
            fact: None,
            max_topics: usize::MAX,
        }
    }

    pub(crate) fn to_fields(&self) -> Fields {
        Fields::default()
            .text(self.filter.name())
            .u64(self.last_id.0)
            .option(self.after.as_deref(), Fields::text)
    }

    pub(crate) fn recovered(fact: FactKey, value: &[u8]) -> Result<Self, DecodeError> {
        let mut fields = FieldReader::new(value);
        Ok(Self {
            filter: Destination::topic(fields.text()?).map_err(|_| "invalid filter")?,
            last_id: StoredId(fields.u64()?),
            after: fields.option(FieldReader::shared_text)?,
            selector: None,
            fact: Some(fact),
            max_topics: usize::MAX,
        })
    }
}

/// A batch of a replay that is being written to the store.
#[derive(Debug)]
pub(crate) struct ReplayWrite {
    pub(crate) key: ReplayKey,
    /// The copies and the names of their topics.
    pub(crate) copies: Vec<(Arc<str>, RoutedMessage)>,
    /// The replay before and after the batch.
    pub(crate) start: Replay,
    pub(crate) rest: Option<Replay>,
}

#[derive(Debug, Default)]
pub(crate) struct Replays {
    waiting: BTreeMap<ReplayKey, Replay>,
    /// The [`Replay::last_id`] of each replay that is in a [`ReplayWrite`].
    writing: LookupMap<ReplayKey, StoredId>,
}

impl Replays {
    pub(crate) fn insert(&mut self, key: ReplayKey, replay: Replay) {
        self.waiting.insert(key, replay);
    }

    pub(crate) fn pop(&mut self, queue: QueueKey) -> Option<(ReplayKey, Replay)> {
        let key = *self.waiting.range((queue, 0)..=(queue, u64::MAX)).next()?.0;
        self.waiting.remove_entry(&key)
    }

    /// Ends a replay, if it exists. Returns whether it has a fact.
    pub(crate) fn cancel(&mut self, key: ReplayKey) -> bool {
        let has_fact = self
            .waiting
            .remove(&key)
            .is_some_and(|replay| replay.fact.is_some());
        self.writing.remove(&key).is_some() || has_fact
    }

    pub(crate) fn begin_write(&mut self, key: ReplayKey, replay: &Replay) {
        self.writing.insert(key, replay.last_id);
    }

    /// Returns `false` if `replay` was cancelled during its write.
    pub(crate) fn end_write(&mut self, key: ReplayKey, replay: &Replay) -> bool {
        let is_current = self.writing.get(&key) == Some(&replay.last_id);
        if is_current {
            self.writing.remove(&key);
        }
        is_current
    }
}
