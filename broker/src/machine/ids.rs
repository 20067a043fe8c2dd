//! Key and id types shared by the state machine's components.

use corriere_broker_store::StoredId;
use corriere_core::message::Priority;
use corriere_core::{ProducerId, SubscriptionId, TransactionId};

/// Key of a connection. The runtime assigns keys starting at 1 and never reuses them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionKey(pub u64);

/// Placeholder for work that belongs to no connection: admin requests and XA transactions.
pub(crate) const NO_CONNECTION: ConnectionKey = ConnectionKey(0);

/// Id that correlates a request with its response. Assigned by the runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

impl RequestId {
    /// The request id used for one-way commands. The broker sends no response for this id.
    pub const ONE_WAY: Self = Self(0);
}

/// Id of a batch of store operations. Assigned by the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BatchId(pub u64);

/// Broker-wide key of a consumer or queue browser.
pub type ConsumerKey = (ConnectionKey, SubscriptionId);

pub(crate) type ProducerKey = (ConnectionKey, ProducerId);

pub(crate) type TransactionKey = (ConnectionKey, TransactionId);

/// Returns the broker-wide key of a transaction. A local transaction's key includes its connection.
/// An XA transaction's key does not, because any connection can complete the transaction.
pub(crate) fn transaction_key(connection: ConnectionKey, id: &TransactionId) -> TransactionKey {
    match id {
        TransactionId::Local(_) => (connection, id.clone()),
        TransactionId::Xa(_) => (NO_CONNECTION, id.clone()),
    }
}

/// Identifies a queue. Keys are assigned in creation order and never reused, so the key of a
/// deleted queue cannot refer to a new queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct QueueKey(pub(crate) u64);

impl QueueKey {
    pub(crate) fn at(self, position: Position) -> EntryKey {
        EntryKey {
            queue: self,
            position,
        }
    }
}

/// Key of a topic. Assigned in creation order and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TopicKey(pub(crate) u64);

/// A destination whose name has been resolved to the key of a queue or topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Target {
    Queue(QueueKey),
    Topic(TopicKey),
}

/// Sort key of a message in its queue: highest priority first, then arrival order.
///
/// The key is packed into a `u64` to keep the indexes small. The top four bits hold the priority
/// band (9 minus the priority). The remaining bits hold the sequence number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Position(u64);

impl Position {
    pub(crate) const MIN: Self = Self(0);
    pub(crate) const MAX: Self = Self(u64::MAX);
    pub(crate) const BANDS: usize = 10;
    const SEQUENCE_BITS: u32 = 60;
    const SEQUENCE_MASK: u64 = (1 << Self::SEQUENCE_BITS) - 1;

    pub(crate) fn new(priority: Priority, sequence: u64) -> Self {
        let band = 9 - u64::from(priority.level().min(9));
        Self(band << Self::SEQUENCE_BITS | sequence)
    }

    pub(crate) fn sequence(self) -> u64 {
        self.0 & Self::SEQUENCE_MASK
    }

    pub(crate) fn band(self) -> usize {
        (self.0 >> Self::SEQUENCE_BITS) as usize
    }

    pub(crate) fn priority(self) -> Option<Priority> {
        Priority::new(9 - (self.0 >> Self::SEQUENCE_BITS) as u8).ok()
    }

    /// Returns the position with the same priority and the given sequence number.
    pub(crate) fn with_sequence(self, sequence: u64) -> Self {
        Self(self.0 & !Self::SEQUENCE_MASK | sequence)
    }

    pub(crate) fn successor(self) -> Self {
        Self(self.0 + 1)
    }

    /// Returns the last possible queue position that has the same priority as `self`.
    pub(crate) fn end_of_band(self) -> Self {
        Self(self.0 | Self::SEQUENCE_MASK)
    }
}

impl From<u64> for Position {
    fn from(bits: u64) -> Self {
        Self(bits)
    }
}

impl From<Position> for u64 {
    fn from(position: Position) -> Self {
        position.0
    }
}

/// Broker-wide key of a queued message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct EntryKey {
    pub(crate) queue: QueueKey,
    pub(crate) position: Position,
}

/// Identifies an index page: a range of a queue's entries that were evicted from memory and can be
/// read back from the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PageKey(pub(super) EntryKey);

/// Handle to a browsed message. Valid until the message leaves its queue.
#[derive(Clone, Copy, Debug)]
pub struct Location {
    pub(super) at: EntryKey,
    pub(super) store_sequence: u64,
    pub(super) stored: StoredId,
}

impl Location {
    /// Returns the message's id in the store.
    #[must_use]
    pub fn stored(self) -> StoredId {
        self.stored
    }

    pub(crate) fn key(self) -> MessageKey {
        MessageKey {
            position: self.at.position.into(),
            stored: self.stored,
        }
    }
}

/// Identifies a message within its queue. A replacement can inherit the position, but not the id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MessageKey {
    /// The bits of a [`Position`]. They can come from an operator, and so can be invalid.
    pub(crate) position: u64,
    pub(crate) stored: StoredId,
}
