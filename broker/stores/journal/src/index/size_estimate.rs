//! Estimates the size of the index in a checkpoint, including per-row overhead.

use corriere_broker_store::producers::Sequences;
use corriere_broker_store::{Fact, StoreTransaction, SubscriptionName};
use corriere_core::Destination;

use super::{Operation, Reference};
use crate::format::change::{AppendMeta, Change};

/// The estimated size, in bytes, of index data when stored as rows in the checkpoint database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SizeEstimate {
    /// Size of the messages' index entries (`Reference`).
    pub(crate) references: u64,
    /// The part of `references` that has not been written to a checkpoint yet.
    pub(crate) unwritten: u64,
    /// Size of the checkpoint's other rows, which describe queues, facts, producers and
    /// transactions.
    pub(crate) others: u64,
}

/// The bytes of a row apart from its value: a numeric key, the checksum, and the offsets that redb
/// stores in its pages.
const ROW_OVERHEAD_BYTES: u64 = 24;

/// Encoded size of the mandatory fields of a message's index entry (`Reference`), assuming the
/// largest possible delivery state.
const REFERENCE_BYTES: u64 = 58;

pub(super) fn of_reference(reference: &Reference) -> u64 {
    // Allow two words for a large message: the file length, and the file id in case recipients
    // share the file.
    let optional =
        u64::from(reference.expiration.is_some()) + 2 * u64::from(reference.large.is_some());
    ROW_OVERHEAD_BYTES + REFERENCE_BYTES + 8 * optional + 4 * u64::from(reference.group.is_some())
}

/// Size in bytes that the summary of one index page occupies in the checkpoint, excluding its
/// variable-length list of segments.
pub(super) const PAGE_BYTES: u64 = ROW_OVERHEAD_BYTES + 225;
pub(super) const PAGE_SEGMENT_BYTES: u64 = 16;

/// Checkpoint space needed when a delivery state update loads a paged-out index entry back into
/// memory. The row size is doubled, because insertions into the middle of a table leave redb's
/// pages half full.
pub(super) const PAGE_IN_BYTES: u64 = 2 * (ROW_OVERHEAD_BYTES + REFERENCE_BYTES + 12);

/// Returns the checkpoint space to reserve for the index entries that crash recovery may page in.
/// Recovery pages in an entry to flag its message as redelivered, and the entry must then be
/// written to the checkpoint.
pub(super) fn of_page_ins(paged_messages: u64) -> u64 {
    paged_messages.min(8_192) * (ROW_OVERHEAD_BYTES + REFERENCE_BYTES) / 2
}

pub(super) fn of_subscription(
    name: &SubscriptionName,
    topic: &Destination,
    selector: Option<&str>,
) -> u64 {
    of_queue(topic)
        + 25
        + (selector.map_or(0, str::len) + name.client_id.len() + name.name.len()) as u64
}

pub(super) fn of_queue(destination: &Destination) -> u64 {
    // The `queue://` and `topic://` prefixes have the same length.
    ROW_OVERHEAD_BYTES + 4 + 32 + 8 + destination.name().len() as u64
}

pub(super) fn of_fact(fact: &Fact) -> u64 {
    ROW_OVERHEAD_BYTES + 9 + (fact.key.len() + fact.value.len()) as u64
}

pub(super) fn of_producer(name: &str, runs: usize) -> u64 {
    ROW_OVERHEAD_BYTES + 8 + Sequences::MAX_RUN_BYTES * runs as u64 + name.len() as u64
}

pub(super) fn of_transaction(id: &StoreTransaction) -> u64 {
    let id = match id {
        StoreTransaction::Local(connection, _) => connection.as_str().len() + 12,
        StoreTransaction::Xa(xid) => xid.global.len() + xid.branch.len() + 12,
    };
    ROW_OVERHEAD_BYTES + 8 + 10 + id as u64
}

pub(super) fn of_operation(operation: &Operation) -> u64 {
    ROW_OVERHEAD_BYTES
        + 16
        + match operation {
            Operation::Send {
                reference,
                producer,
                ..
            } => {
                let producer = producer
                    .as_ref()
                    .map_or(0, |(name, _)| 12 + name.len() as u64);
                11 + of_reference(reference) + producer
            }
            Operation::Remove { .. } => 10,
        }
}

/// Returns an upper bound on the checkpoint space needed for `change`. If the change opens a
/// transaction, the caller must add `max_transaction_size` for the transaction's own row.
pub(crate) fn max_change_size(change: &Change) -> SizeEstimate {
    match change {
        Change::Append(appended) => of_appended(appended),
        Change::Relocate(copy) => SizeEstimate {
            others: 0,
            ..of_appended(copy)
        },
        // The rows of the messages that the page replaces make up for its segment list.
        Change::Page(_) => SizeEstimate {
            others: PAGE_BYTES,
            ..SizeEstimate::default()
        },
        Change::CreateSubscription {
            subscription,
            topic,
            selector,
            ..
        } => SizeEstimate {
            others: of_subscription(subscription, topic, selector.as_deref()),
            ..SizeEstimate::default()
        },
        Change::Remove {
            transaction: Some(_),
            ..
        } => SizeEstimate {
            others: ROW_OVERHEAD_BYTES + 16 + 10,
            ..SizeEstimate::default()
        },
        Change::PutFact(fact) => SizeEstimate {
            others: of_fact(fact),
            ..SizeEstimate::default()
        },
        Change::DeliveryState { .. } => SizeEstimate {
            references: PAGE_IN_BYTES,
            unwritten: PAGE_IN_BYTES,
            others: 0,
        },
        Change::Remove {
            transaction: None, ..
        }
        | Change::Prepare(_)
        | Change::DeleteFact(_)
        | Change::Unknown
        | Change::RemoveQueue(_)
        | Change::SubscriptionOffline { .. }
        | Change::Commit(_)
        | Change::Rollback(_)
        | Change::RemoveSubscription(_) => SizeEstimate::default(),
    }
}

/// Returns an upper bound on the size of a transaction's checkpoint row, excluding its operations.
pub(crate) fn max_transaction_size(id: &StoreTransaction) -> SizeEstimate {
    SizeEstimate {
        others: of_transaction(id),
        ..SizeEstimate::default()
    }
}

fn of_appended(appended: &AppendMeta) -> SizeEstimate {
    let per_message = ROW_OVERHEAD_BYTES + REFERENCE_BYTES + 28;
    let messages = appended.recipients.len() as u64;
    let queues = appended
        .recipients
        .iter()
        .filter(|to| to.subscription.is_none());
    let producer = appended
        .producer
        .as_ref()
        .map_or(0, |(name, _)| of_producer(name, 1));
    let mut others = queues.map(|to| of_queue(&to.destination)).sum::<u64>() + producer;
    if appended.transaction.is_some() {
        others += messages * (ROW_OVERHEAD_BYTES + 16 + 23 + per_message + producer);
    }
    let references = messages * per_message;
    SizeEstimate {
        references,
        unwritten: references,
        others,
    }
}

impl std::ops::AddAssign for SizeEstimate {
    fn add_assign(&mut self, other: Self) {
        self.references += other.references;
        self.unwritten += other.unwritten;
        self.others += other.others;
    }
}

impl std::ops::SubAssign for SizeEstimate {
    fn sub_assign(&mut self, other: Self) {
        self.references -= other.references;
        self.unwritten -= other.unwritten;
        self.others -= other.others;
    }
}
