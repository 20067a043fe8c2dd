//! The actions that the state machine takes when a store batch completes, such as replying to a
//! producer.

use std::sync::Arc;

use bytes::Bytes;
use corriere_broker_store::StoredId;
use corriere_core::{Destination, Message, MessageId, Timestamp};

use super::admission::{DuplicateKey, SendRequest};
use super::cache::RoutedMessage;
use super::destinations::{ReplayWrite, RetainedIds, Swap};
use super::facts::QueueSetting;
use super::ids::{ConsumerKey, EntryKey, QueueKey, RequestId, TransactionKey};
use super::store_writes::Continuation;
use super::transactions::Decision;
use super::transfers::RemovedEntry;
use super::usage::UsageToken;

#[derive(Debug)]
pub(crate) enum OnStored {
    /// Enqueue a non-transacted message and reply to the producer. `message` still has the
    /// destination that the producer specified, so that the send can be retried. Duplicate
    /// detection knows it by `id`.
    Send {
        routed: RoutedMessage,
        message: Arc<Message>,
        id: MessageId,
        request: SendRequest,
    },
    /// Enqueue a message on a dead-letter queue. `source` is the entry removed from the original
    /// queue, or `None` if the original message was not persisted.
    DeadLetter {
        routed: RoutedMessage,
        source: Option<Box<RemovedEntry>>,
    },
    /// Enqueue a message that an admin request moved or copied. For a move, `source` is the entry
    /// removed from the original queue. For a copy, it is `None`.
    AdminTransfer {
        request: RequestId,
        routed: RoutedMessage,
        source: Option<Box<RemovedEntry>>,
        audience: Audience,
    },
    /// Enqueue a message that an admin request imported.
    Import {
        request: RequestId,
        routed: RoutedMessage,
        duplicate_key: Option<Box<DuplicateKey>>,
    },
    /// Enqueue a scheduled message that is due. Then remove the scheduler job, or set its next
    /// delivery time if it repeats.
    Firing(Box<Firing>),
    /// Remember the duplicate id of a non-transacted send, or forget the id if the write failed.
    DuplicateId(DuplicateKey),
    /// Mark a transacted message as stored, so that its body can be paged out.
    TransactedSend {
        transaction: TransactionKey,
        stored: StoredId,
    },
    /// Mark the transaction rollback-only if its acknowledgements could not be written.
    TransactedAck { transaction: TransactionKey },
    /// Reply to the client after a new durable subscription has been stored.
    Subscribe {
        consumer: ConsumerKey,
        queue: QueueKey,
        request: RequestId,
    },
    /// Note that the write `number` of a subscription's changed settings has ended, and reply to
    /// the request that has `opened` a consumer.
    SubscriptionChange {
        queue: QueueKey,
        number: u64,
        opened: Option<(ConsumerKey, RequestId)>,
    },
    /// Let the retained message of a topic leave memory.
    Retained(Destination, RetainedIds),
    /// Confirm a send or commit that has waited for the fact of a retained message. It succeeds
    /// even if the fact was rejected, because its messages have been enqueued.
    Enqueued(RequestId),
    /// Continue a change of a mailbox.
    Mailbox(Box<MailboxWrite>),
    /// Enqueue the copies of retained messages in a mailbox, and continue their replay.
    Replay(Box<ReplayWrite>),
    /// Write the next batch of late delivery states.
    LateStates,
    /// Rename a durable subscription.
    Rename(Box<Swap>),
    /// Apply a setting of a queue.
    QueueSetting {
        queue: QueueKey,
        setting: QueueSetting,
        value: Option<Box<str>>,
    },
    /// Log a warning if the store failed to record a virtual topic's new consumer queue.
    VirtualQueue(Destination),
    /// Reply to a subscribe request that created a consumer queue of a virtual topic.
    ConsumerOpened {
        consumer: ConsumerKey,
        request: RequestId,
    },
    /// Finish a transaction's commit or prepare request.
    Decision {
        transaction: TransactionKey,
        decision: Decision,
        request: RequestId,
    },
}

/// One delivery of a scheduled message to its destination. The delivery is waiting for its store
/// write to complete.
#[derive(Debug)]
pub(crate) struct Firing {
    pub(crate) job: EntryKey,
    /// The message to enqueue, or `None` if it was scheduled for a temporary destination that no
    /// longer exists.
    pub(crate) routed: Option<RoutedMessage>,
    /// The time of the scheduled message's next delivery, or `None` if this delivery is the last.
    pub(crate) next: Option<Timestamp>,
    /// The key of the newest subscription that may receive the message, or `None` for all
    /// subscriptions.
    pub(crate) newest_subscription: Option<QueueKey>,
    /// A guard that counts this delivery as a consumer of the queue of scheduled jobs. The
    /// scheduler uses that queue's consumer count to limit the number of deliveries in progress.
    pub(crate) _usage: UsageToken,
}

/// What follows when the store has completed a write for a mailbox.
#[derive(Debug)]
pub(crate) enum MailboxWrite {
    /// Set or remove an entry of the state.
    State {
        mailbox: u64,
        key: u32,
        value: Option<Bytes>,
    },
    /// Reply to the request that has opened an existing mailbox.
    Resumed { mailbox: u64, request: RequestId },
    /// Enqueue the will with this number and forget it, or try again later if the write failed.
    Will { number: u64, routed: RoutedMessage },
}

impl Continuation for OnStored {
    fn has_own_request(&self) -> bool {
        // No request waits for the copies of a replay, so that a full store cannot fail a
        // subscription.
        matches!(
            self,
            Self::Send { .. }
                | Self::TransactedSend { .. }
                | Self::Decision { .. }
                | Self::Replay(_)
        )
    }

    fn is_append(&self) -> bool {
        matches!(
            self,
            Self::Send { .. }
                | Self::TransactedSend { .. }
                | Self::AdminTransfer { .. }
                | Self::Import { .. }
                | Self::Firing(_)
                | Self::Replay(_)
        )
    }

    fn continues(&self, previous: &Self) -> bool {
        match (self, previous) {
            (
                Self::TransactedSend { transaction, .. },
                Self::TransactedSend {
                    transaction: previous,
                    ..
                },
            ) => transaction == previous,
            _ => false,
        }
    }
}

/// Who gets a message that an operator has put on a destination.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Audience {
    /// Whoever a send would reach.
    All,
    /// Only the durable subscriptions that it has been routed to. It is not published.
    Copies,
}
