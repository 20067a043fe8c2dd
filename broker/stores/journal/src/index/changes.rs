//! Full and incremental snapshots of the index.

use std::sync::Arc;

use corriere_broker_store::{Fact, StoreTransaction, StoredId};

use super::{
    Counters, Facts, Index, Operation, Owner, Page, PageKey, Producer, QueueState, Reference,
    SizeEstimate, Transaction, size_estimate,
};
use crate::format::lsn::Lsn;

/// A copy of the index changes made since the last checkpoint. Copying lets the checkpointer write
/// the changes without holding the index lock.
#[derive(Clone, Debug, Default)]
pub(crate) struct Changes {
    pub(crate) counters: Counters,
    /// The new index entry of each changed message, or `None` if the message was removed.
    pub(crate) references: Vec<(StoredId, Option<Reference>)>,
    pub(crate) pages: Vec<(PageKey, Option<Page>)>,
    pub(crate) queues: Vec<(u32, Owner, QueueState)>,
    /// Numeric ids of the queues and durable subscriptions that were removed.
    pub(crate) removed_queues: Vec<u32>,
    pub(crate) producers: Vec<(Arc<str>, Option<Producer>)>,
    pub(crate) facts: Vec<(Arc<str>, Option<Fact>)>,
    /// Changes to transaction state, in the order in which they must be written to the checkpoint.
    pub(crate) transactions: Vec<TransactionChange>,
    /// The base LSNs of the segments that have no live records. Such a segment can be reclaimed
    /// once a durable checkpoint includes all of its records.
    pub(crate) dead_segments: Vec<Lsn>,
    /// The ids of the large-message files that can be deleted once these changes are durable.
    pub(crate) dead_large: Vec<StoredId>,
    /// Estimated checkpoint size after these changes.
    pub(crate) size: SizeEstimate,
}

/// A change to a transaction since the last checkpoint.
#[derive(Clone, Debug)]
pub(crate) enum TransactionChange {
    /// The transaction is open or prepared. `operations` holds the operations added since the last
    /// checkpoint, and `from` is the number of operations that the checkpoint already contains. For
    /// a prepared transaction, `prepared` is its position in the order of prepares.
    Open {
        number: u64,
        id: StoreTransaction,
        prepared: Option<u64>,
        from: usize,
        operations: Vec<Operation>,
    },
    /// The transaction identified by `number` was committed or rolled back. `operations` is how
    /// many of its operations must be deleted from the checkpoint.
    Ended { number: u64, operations: usize },
}

impl TransactionChange {
    fn number(&self) -> u64 {
        match self {
            Self::Open { number, .. } | Self::Ended { number, .. } => *number,
        }
    }
}

/// The full contents of a checkpoint.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) counters: Counters,
    pub(crate) references: Vec<(StoredId, Reference)>,
    pub(crate) pages: Vec<(PageKey, Page)>,
    pub(crate) queues: Vec<(u32, Owner, QueueState)>,
    pub(crate) producers: Vec<(Arc<str>, Producer)>,
    pub(crate) facts: Vec<Fact>,
    pub(crate) transactions: Vec<TransactionSnapshot>,
}

/// A transaction stored in a checkpoint.
#[derive(Clone, Debug)]
pub(crate) struct TransactionSnapshot {
    pub(crate) number: u64,
    pub(crate) id: StoreTransaction,
    pub(crate) prepared: Option<u64>,
    pub(crate) operations: Vec<Operation>,
}

impl Index {
    /// Rebuilds the index from a checkpoint and the base LSNs of the existing segments.
    pub(crate) fn restore(mut snapshot: Snapshot, segments: impl IntoIterator<Item = Lsn>) -> Self {
        let mut index = Self {
            counters: snapshot.counters,
            facts: Facts::restore(snapshot.facts),
            ..Self::default()
        };
        for base in segments {
            index.add_segment(base);
        }

        for (number, owner, state) in snapshot.queues {
            index.restore_queue(number, owner, state);
        }
        for (stored, reference) in &snapshot.references {
            index.retain_record(reference);
            if let Some(queue) = index.queues.get_mut(&reference.queue) {
                queue.messages.insert(reference.sequence, *stored);
            }
            index.size.references += size_estimate::of_reference(reference);
        }

        snapshot
            .pages
            .into_iter()
            .for_each(|(key, page)| index.insert_page(key, page));
        index.references = snapshot.references.into_iter().collect();
        snapshot
            .producers
            .sort_unstable_by_key(|(_, producer)| producer.last_used);
        for (name, producer) in snapshot.producers {
            index.producers.restore(&name, producer);
        }

        for TransactionSnapshot {
            number,
            id,
            prepared,
            operations,
        } in snapshot.transactions
        {
            index.size.others += size_estimate::of_transaction(&id);
            for operation in &operations {
                index.size.others += size_estimate::of_operation(operation);
                if let Operation::Send {
                    stored, reference, ..
                } = operation
                {
                    index.retain_record(reference);
                    index.uncommitted.insert(*stored, *reference);
                }
            }
            let checkpointed_ops = Some(operations.len());
            let transaction = Transaction {
                number,
                prepared,
                operations,
                checkpointed_ops,
                changed: false,
                is_relocated: false,
            };
            index.transactions.insert(id, transaction);
        }
        index
    }

    /// Returns the base LSNs of the segments that have no live records, in ascending order.
    pub(crate) fn dead_segments(&self) -> Vec<Lsn> {
        self.segments
            .iter()
            .filter(|(_, live)| **live == 0)
            .map(|(base, _)| Lsn(*base))
            .collect()
    }

    /// Returns the index changes made since the previous call. Each change is returned only once,
    /// so the caller must write all returned changes to the checkpoint, in order.
    pub(crate) fn take_changes(&mut self) -> Changes {
        // A checkpoint must not contain messages of removed subscriptions.
        while self.purge_orphans(usize::MAX) {}
        let mut changes = Changes {
            counters: self.counters,
            references: Vec::with_capacity(self.changed.len()),
            producers: self.producers.take_changes(),
            facts: self.facts.take_changes(),
            transactions: std::mem::take(&mut self.ended_transactions),
            dead_segments: self.dead_segments(),
            dead_large: std::mem::take(&mut self.dead_large),
            removed_queues: std::mem::take(&mut self.removed_queues),
            size: self.size(),
            ..Changes::default()
        };
        self.size.unwritten = 0;
        for key in std::mem::take(&mut self.pages.changed) {
            changes
                .pages
                .push((key, self.pages.summaries.get(&key).cloned()));
        }

        for stored in std::mem::take(&mut self.changed).into_keys() {
            changes
                .references
                .push((stored, self.references.get(&stored).copied()));
        }

        for (number, queue) in &mut self.queues {
            if std::mem::take(&mut queue.changed) {
                changes
                    .queues
                    .push((*number, queue.owner.clone(), queue.state));
            }
        }

        for (id, transaction) in &mut self.transactions {
            if std::mem::take(&mut transaction.changed) {
                let has_moved = transaction.update_locations(&self.uncommitted);
                let from = if has_moved {
                    0
                } else {
                    transaction.checkpointed_ops.unwrap_or(0)
                };
                changes.transactions.push(TransactionChange::Open {
                    number: transaction.number,
                    id: id.clone(),
                    prepared: transaction.prepared,
                    from,
                    operations: transaction.operations[from..].to_vec(),
                });
                transaction.checkpointed_ops = Some(transaction.operations.len());
            }
        }

        // Hash order is random. Sort to keep test runs reproducible.
        changes
            .producers
            .sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
        changes.transactions.sort_by_key(TransactionChange::number);
        changes
    }
}

impl Changes {
    /// Returns `true` if there are no changes to write to the checkpoint.
    pub(crate) fn is_empty(&self) -> bool {
        self.references.is_empty()
            && self.pages.is_empty()
            && self.queues.is_empty()
            && self.removed_queues.is_empty()
            && self.producers.is_empty()
            && self.facts.is_empty()
            && self.transactions.is_empty()
    }
}
