//! The encoded form of a submitted batch of operations.

use std::ops::Range;

use corriere_broker_store::codec::fields::TooLong;
use corriere_broker_store::{
    Durability, EnqueueReason, StoreError, StoreOperation, StoreTransaction, StoredId,
};

use crate::format::change::{Change, Entry};
use crate::format::lsn::Lsn;
use crate::format::record::{self, LargePayload};
use crate::index::{SizeEstimate, max_change_size, max_transaction_size};

/// A batch of store operations, encoded as journal records. The records get their LSNs later, when
/// they are written. Encoding happens on the submitting thread, outside any lock.
#[derive(Debug)]
pub(crate) struct Submission {
    bytes: Vec<u8>,
    records: Vec<RecordSpan>,
    large: Vec<LargePayload>,
    durability: Durability,
    is_send: bool,
    is_reserve_copy: bool,
    size_estimate: SizeEstimate,
}

/// The byte range of one record in a submission's buffer, and the change that the record makes to
/// the index.
#[derive(Debug)]
struct RecordSpan {
    start: usize,
    length: u32,
    /// Whether this record updates the delivery state of a message whose index entry is known to be
    /// in memory. Such an update changes an existing entry, so it does not make the checkpoint
    /// larger.
    reuses_row: bool,
    change: Change,
}

impl Submission {
    /// Encodes `operations`. A message whose record would exceed `large_threshold` bytes gets a
    /// separate file.
    ///
    /// # Errors
    /// Fails if a record exceeds `large_threshold` even without its payload, or if a string or body
    /// exceeds 4 GiB.
    pub(crate) fn new(
        operations: &[StoreOperation],
        large_threshold: u64,
    ) -> Result<Self, StoreError> {
        let mut encoded = Self {
            records: Vec::with_capacity(operations.len()),
            durability: StoreOperation::durability(operations),
            is_send: operations.iter().any(is_send),
            ..Self::empty()
        };
        let mut last_transaction = None;
        for operation in operations {
            encoded.encode(operation, large_threshold, &mut last_transaction)?;
        }
        Ok(encoded)
    }

    fn encode(
        &mut self,
        operation: &StoreOperation,
        large_threshold: u64,
        last_transaction: &mut Option<StoreTransaction>,
    ) -> Result<(), StoreError> {
        let start = self.bytes.len();
        let (change, large) = record::put_record(&mut self.bytes, operation, large_threshold)
            .map_err(|_| too_large("a string or body exceeds 4 GiB"))?;
        let length = self.bytes.len() - start;
        if length as u64 > large_threshold {
            let Some(halves) = split_recipients(operation) else {
                return Err(too_large(&format!(
                    "record metadata is {length} bytes (limit {large_threshold})"
                )));
            };
            drop(large);
            self.bytes.truncate(start);
            return halves
                .iter()
                .try_for_each(|half| self.encode(half, large_threshold, last_transaction));
        }

        let length = u32::try_from(length).map_err(|_| too_large("record exceeds 4 GiB"))?;
        self.size_estimate += max_change_size(&change);
        let transaction = change.opened_transaction();
        if transaction.is_some() && transaction != *last_transaction {
            self.size_estimate += transaction.as_ref().map_or_default(max_transaction_size);
            *last_transaction = transaction;
        }

        self.records.push(RecordSpan {
            start,
            length,
            reuses_row: false,
            change,
        });
        self.large.extend(large);
        Ok(())
    }

    pub(crate) fn empty() -> Self {
        Self {
            bytes: Vec::new(),
            records: Vec::new(),
            large: Vec::new(),
            durability: Durability::Written,
            is_send: false,
            is_reserve_copy: false,
            size_estimate: SizeEstimate::default(),
        }
    }

    /// Returns an empty submission for the copies of all live records of one segment.
    pub(crate) fn reserve_copy() -> Self {
        Self {
            is_reserve_copy: true,
            ..Self::empty()
        }
    }

    pub(crate) fn is_reserve_copy(&self) -> bool {
        self.is_reserve_copy
    }

    /// Appends an internal maintenance record, such as an index page, to the submission.
    pub(crate) fn push(
        &mut self,
        put: impl FnOnce(&mut Vec<u8>) -> Result<(), TooLong>,
    ) -> Result<(), StoreError> {
        let start = self.bytes.len();
        put(&mut self.bytes).map_err(|_| too_large("record exceeds 4 GiB"))?;
        let record = &self.bytes[start..];
        let change =
            record::read_change(record).map_err(|error| StoreError::Io(error.to_owned()))?;
        self.size_estimate += max_change_size(&change);
        self.records.push(RecordSpan {
            start,
            length: record.len() as u32,
            reuses_row: false,
            change,
        });
        Ok(())
    }

    /// Encodes a rollback record for `transaction`. Returns `None` if the transaction id is too
    /// long to encode. Such a transaction has no journal records, so it needs no rollback.
    pub(crate) fn rollback(transaction: StoreTransaction, large_threshold: u64) -> Option<Self> {
        Self::new(&[StoreOperation::Rollback(transaction)], large_threshold).ok()
    }

    pub(crate) fn durability(&self) -> Durability {
        self.durability
    }

    /// Returns the total size in bytes, including large payloads.
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
            + self
                .large
                .iter()
                .map(|payload| payload.bytes.len())
                .sum::<usize>()
    }

    /// Returns `true` if the submission sends or copies a message. Such a submission must not use
    /// the segments that are reserved for draining a full store.
    pub(crate) fn is_send(&self) -> bool {
        self.is_send
    }

    /// Returns `true` if the submission contains a message or an index page. While such a record is
    /// live, its segment cannot be reclaimed.
    pub(crate) fn has_message(&self) -> bool {
        self.changes().any(|change| {
            matches!(
                change,
                Change::Append(_) | Change::Relocate(_) | Change::Page(_)
            )
        })
    }

    /// Returns `true` if the store must keep this submission queued when the disk is full, because
    /// the broker cannot resubmit any of its operations.
    pub(crate) fn must_not_reject(&self) -> bool {
        self.changes().all(|change| {
            matches!(
                change,
                Change::Remove {
                    transaction: None,
                    ..
                } | Change::RemoveSubscription(_)
                    | Change::RemoveQueue(_)
                    | Change::DeleteFact(_)
                    | Change::SubscriptionOffline { .. }
                    | Change::DeliveryState { .. }
                    | Change::Rollback(_)
            ) || matches!(change, Change::PutFact(fact) if fact.is_replica_state())
        })
    }

    /// Returns an upper bound on how much this submission grows the index.
    pub(crate) fn size_estimate(&self) -> SizeEstimate {
        self.size_estimate
    }

    /// Discards the delivery state updates of messages whose index entries are paged out.
    /// `is_resident` returns whether a message's index entry is in memory. Returns `true` if any
    /// update was discarded.
    ///
    /// All delivery state updates, including those that are kept, are subtracted from
    /// `size_estimate`.
    pub(crate) fn discard_page_ins(&mut self, is_resident: impl Fn(StoredId) -> bool) -> bool {
        let count = self.records.len();
        self.records.retain_mut(|record| match record.change {
            Change::DeliveryState { stored, .. } if !record.reuses_row => {
                self.size_estimate -= max_change_size(&record.change);
                record.reuses_row = is_resident(stored);
                record.reuses_row
            }
            _ => true,
        });
        self.records.len() < count
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.records.iter().map(|record| &record.change)
    }

    pub(crate) fn records(&self) -> usize {
        self.records.len()
    }

    /// Returns the size of the given records in bytes, excluding large payloads.
    pub(crate) fn bytes(&self, records: Range<usize>) -> usize {
        self.records[records]
            .iter()
            .map(|record| record.length as usize)
            .sum()
    }

    /// Returns the payloads of large messages.
    pub(crate) fn large(&self) -> &[LargePayload] {
        &self.large
    }

    /// Appends the given records to `out` and their metadata to `entries`. `lsn` is the journal
    /// position of the start of `out`.
    pub(crate) fn write_records(
        &self,
        records: Range<usize>,
        lsn: Lsn,
        out: &mut Vec<u8>,
        entries: &mut Vec<Entry>,
    ) {
        for record in &self.records[records] {
            let record_lsn = Lsn(lsn.0 + out.len() as u64);
            let start = out.len();
            out.extend_from_slice(&self.bytes[record.start..][..record.length as usize]);
            record::bind_to_lsn(&mut out[start..], record_lsn);
            entries.push(Entry {
                lsn: record_lsn,
                length: record.length,
                change: record.change.clone(),
            });
        }
    }
}

/// Divides an append whose recipient list does not fit in one record. Returns `None` unless there
/// are several recipients.
fn split_recipients(operation: &StoreOperation) -> Option<[StoreOperation; 2]> {
    let StoreOperation::Append {
        recipients: all, ..
    } = operation
    else {
        return None;
    };
    let middle = all.len() / 2;
    let part = |range: Range<usize>| {
        let mut part = operation.clone();
        if let StoreOperation::Append {
            stored, recipients, ..
        } = &mut part
        {
            (*stored, *recipients) = (stored.nth(range.start), all[range].into());
        }
        part
    };
    (middle > 0).then(|| [part(0..middle), part(middle..all.len())])
}

fn is_send(operation: &StoreOperation) -> bool {
    matches!(
        operation.enqueue_reason(),
        Some(EnqueueReason::Sent | EnqueueReason::Copied)
    )
}

fn too_large(reason: &str) -> StoreError {
    StoreError::Io(format!("message is too large for the store: {reason}"))
}
