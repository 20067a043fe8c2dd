//! What a journal needs in order to be one replica of a replicated store.
//!
//! A replica is opened with [`JournalOptions::is_replica`](super::JournalOptions::is_replica). Its
//! contents must depend only on the batches that it was given, so it never rolls back or rejects
//! anything on its own.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::checkpoint::CheckpointPosition;
use super::directory::Directory;
pub use super::directory::{CHECKPOINT_PATH, JOURNAL_DIRECTORY};
use super::error::OpenError;
use super::format::change::Change;
use super::format::lsn::Lsn;
use super::format::record::{StoredMessage, bind_to_lsn, put_record, read_change, record_at};
pub use super::replacement::{MOVING_MARKER, Replacement, store_directories};
use corriere_broker_store::fs::FileSystem;
use corriere_broker_store::{StoreError, StoreOperation};

use super::write::submission::Submission;

/// The subdirectory that holds the Raft log. A store that has it must not be opened by a single
/// broker.
pub const REPLICATION_DIRECTORY: &str = "replication";

/// A consistent copy of a running journal. The journal reclaims no file until this value is
/// dropped.
#[derive(Debug)]
pub struct Export {
    /// The contents of the file at [`CHECKPOINT_PATH`].
    pub checkpoint: Vec<u8>,
    /// The files in [`JOURNAL_DIRECTORY`] that the checkpoint needs.
    pub files: Vec<ExportedFile>,
    pub(super) position: CheckpointPosition,
    pub(super) _pin: Arc<()>,
}

/// A segment or a large message file in an [`Export`].
#[derive(Debug)]
pub struct ExportedFile {
    /// The location of the file.
    pub path: PathBuf,
    /// The number of bytes to copy. The journal may still be writing behind them.
    pub used: u64,
    /// The length of the copy in bytes. It is padded with zeros.
    pub length: u64,
}

/// Checks that the store in `root` has the format of this version. Changes nothing.
///
/// # Errors
/// Returns [`OpenError::UnsupportedFormat`] if it has another.
pub fn check_format(files: &dyn FileSystem, root: &Path) -> Result<(), OpenError> {
    Directory::new(root).check_format(files)
}

/// Appends `operations` to `out` as journal records.
///
/// # Errors
/// Fails if a journal with segments of `max_file_length` bytes could not store an operation. `out`
/// is then unchanged.
pub fn encode_operations(
    out: &mut Vec<u8>,
    operations: &[StoreOperation],
    max_file_length: u64,
) -> Result<(), StoreError> {
    let (first, large_threshold) = (
        out.len(),
        super::format::batch::segment_bytes(max_file_length) / 4,
    );
    let encoded = operations.iter().try_for_each(|operation| {
        let start = out.len();
        let record = put_record(out, operation, u64::MAX);
        if record.is_err() || (out.len() - start) as u64 > large_threshold {
            Submission::new(std::slice::from_ref(operation), large_threshold)?;
        }
        record.map_err(|_| StoreError::Io("message is too large for the store".to_owned()))?;
        bind_to_lsn(&mut out[start..], Lsn(0));
        Ok(())
    });
    encoded.inspect_err(|_| out.truncate(first))
}

/// Decodes the output of [`encode_operations`]. Message bodies are slices of `bytes`.
///
/// # Errors
/// Returns a description of the corruption.
pub fn decode_operations(bytes: &Bytes) -> Result<Vec<StoreOperation>, &'static str> {
    let (mut rest, mut operations) = (&bytes[..], Vec::new());
    while !rest.is_empty() {
        let record = record_at(rest, Lsn(0))?;
        rest = &rest[record.len()..];
        operations.push(match read_change(record)? {
            Change::Append(meta) => {
                let stored = StoredMessage::read(&bytes.slice_ref(record))?;
                StoreOperation::Append {
                    stored: meta.stored,
                    recipients: meta.recipients,
                    reason: meta.enqueue_reason,
                    message: Arc::new(stored.message(|_, _| Err("message has no payload"))?),
                    delivery_time: meta.delivery_time,
                    transaction: meta.transaction,
                }
            }
            Change::CreateSubscription {
                subscription,
                topic,
                no_local,
                selector,
                shared,
            } => StoreOperation::CreateSubscription {
                subscription,
                topic,
                no_local,
                selector,
                shared,
            },
            Change::SubscriptionOffline {
                subscription,
                since,
            } => StoreOperation::SubscriptionOffline {
                subscription,
                since,
            },
            Change::RemoveQueue(queue) => StoreOperation::RemoveQueue(queue),
            Change::RemoveSubscription(subscription) => {
                StoreOperation::RemoveSubscription(subscription)
            }
            Change::Remove {
                stored,
                reason,
                transaction,
            } => StoreOperation::Remove {
                stored,
                reason,
                transaction,
            },
            Change::DeliveryState { stored, state } => {
                StoreOperation::DeliveryState { stored, state }
            }
            Change::PutFact(fact) => StoreOperation::PutFact(fact),
            Change::DeleteFact(key) => StoreOperation::DeleteFact(key),
            Change::Prepare(xid) => StoreOperation::Prepare(xid),
            Change::Commit(transaction) => StoreOperation::Commit(transaction),
            Change::Rollback(transaction) => StoreOperation::Rollback(transaction),
            Change::Relocate(_) | Change::Page(_) | Change::Unknown => {
                return Err("record is not an operation");
            }
        });
    }
    Ok(operations)
}
