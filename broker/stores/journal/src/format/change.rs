//! The metadata that the index needs from each journal record. Message bodies are not included.

use std::sync::Arc;

use corriere_broker_store::{
    Addressee, DeliveryState, EnqueueReason, Fact, RemoveReason, StoreTransaction, StoredId,
    SubscriptionName,
};
use corriere_core::id::Xid;
use corriere_core::message::Priority;
use corriere_core::{Destination, Timestamp};

use super::lsn::Lsn;
use super::page::IndexPage;

/// The location of a journal record and the change that the record makes to the index.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Entry {
    pub(crate) lsn: Lsn,
    /// Record length in bytes, including the header.
    pub(crate) length: u32,
    pub(crate) change: Change,
}

/// A [`StoreOperation`](corriere_broker_store::StoreOperation) without the message body.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Change {
    Append(AppendMeta),
    CreateSubscription {
        subscription: SubscriptionName,
        topic: Destination,
        no_local: bool,
        selector: Option<Arc<str>>,
        shared: bool,
    },
    SubscriptionOffline {
        subscription: SubscriptionName,
        since: Option<Timestamp>,
    },
    RemoveQueue(Destination),
    /// A copy of a message record, written by compaction.
    Relocate(AppendMeta),
    Page(IndexPage),
    /// A record of an unknown type that a newer version of Corriere marked as safe to skip.
    Unknown,
    RemoveSubscription(SubscriptionName),
    Remove {
        stored: StoredId,
        reason: RemoveReason,
        transaction: Option<StoreTransaction>,
    },
    DeliveryState {
        stored: StoredId,
        state: DeliveryState,
    },
    PutFact(Fact),
    DeleteFact(Arc<str>),
    Prepare(Xid),
    Commit(StoreTransaction),
    Rollback(StoreTransaction),
}

impl Change {
    /// Returns the transaction that this change is part of, if any. The journal has no begin
    /// record, so the first change in a transaction implicitly opens the transaction.
    pub(crate) fn opened_transaction(&self) -> Option<StoreTransaction> {
        match self {
            Self::Append(appended) => appended.transaction.clone(),
            Self::Remove { transaction, .. } => transaction.clone(),
            Self::Prepare(xid) => Some(StoreTransaction::Xa(xid.clone())),
            _ => None,
        }
    }
}

/// The separate file that holds a large message's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LargeFile {
    /// The stored id that the file is named after. For a message with several recipients, this is
    /// the first recipient's id.
    pub(crate) id: StoredId,
    /// File length in bytes.
    pub(crate) length: u64,
}

/// Metadata of a message appended to queues and durable subscriptions.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct AppendMeta {
    /// The message's first id in the store. A message has one id for each recipient (a queue or
    /// durable subscription), and the ids are consecutive.
    pub(crate) stored: StoredId,
    pub(crate) recipients: Arc<[Addressee]>,
    pub(crate) enqueue_reason: EnqueueReason,
    pub(crate) priority: Priority,
    pub(crate) expiration: Option<Timestamp>,
    pub(crate) delivery_time: Option<Timestamp>,
    pub(crate) group: Option<u32>,
    /// In-memory size in bytes; see [`Message::size`](corriere_core::Message::size).
    pub(crate) size: u64,
    /// The producer and sequence number of the message's `send_id`.
    pub(crate) producer: Option<(Arc<str>, u64)>,
    pub(crate) transaction: Option<StoreTransaction>,
    /// The payload file, if this is a large message.
    pub(crate) large: Option<LargeFile>,
}

impl AppendMeta {
    pub(crate) fn ids(&self) -> impl Iterator<Item = StoredId> {
        (0..self.recipients.len()).map(|index| self.stored.nth(index))
    }

    pub(crate) fn last_id(&self) -> StoredId {
        self.stored.nth(self.recipients.len().saturating_sub(1))
    }
}
