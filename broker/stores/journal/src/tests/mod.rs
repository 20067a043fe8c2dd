//! Tests of the journal's file layer: round trips, torn writes and corruption.

mod corruption;
mod crash_cycles;
mod round_trips;
mod writing;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use corriere_broker_simulation::SimFileSystem;
use corriere_broker_store::{
    Addressee, DeliveryState, EnqueueReason, StoreOperation, StoreTransaction, StoredId,
};
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::{ConnectionId, Destination, Message};

use super::error::ScanError;
use super::format::change::{AppendMeta, Change, Entry};
use super::format::lsn::Lsn;
use super::index::Reference;
use super::recovery::scan::{ScanResult, Tail, scan};
use super::segments::Segments;
use super::write::submission::Submission;
use super::write::writer::{WriteClass, WriteError, WriteResult, Writer};

/// A seeded `SplitMix64` generator.
pub(super) struct TestRng(pub(super) u64);

impl TestRng {
    pub(super) fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit.max(1)
    }

    pub(super) fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }
}

/// A small journal on a simulated file system.
struct Journal {
    files: SimFileSystem,
    length: u64,
    segments: Arc<Segments>,
    writer: Writer,
}

impl Journal {
    /// Creates an empty journal with segments of `length` bytes.
    fn new(length: u64) -> Self {
        Self::resume(SimFileSystem::new(), length, Tail::default()).0
    }

    /// Opens an existing journal. Returns the journal, the replayed records and the scan result.
    fn resume(files: SimFileSystem, length: u64, tail: Tail) -> (Self, Vec<Entry>, ScanResult) {
        let (segments, entries, scanned) = open(&files, length, tail).unwrap();
        let writer = Writer::resume(
            Arc::clone(&segments),
            scanned.end,
            scanned.epoch + 1,
            scanned.durable,
        )
        .unwrap();
        (
            Self {
                files,
                length,
                segments,
                writer,
            },
            entries,
            scanned,
        )
    }

    fn write(&mut self, parts: &[Vec<StoreOperation>]) -> Result<WriteResult, WriteError> {
        let encoded = |part: &Vec<StoreOperation>| {
            Submission::new(part, self.segments.large_threshold()).unwrap()
        };
        self.writer.write(
            &parts.iter().map(encoded).collect::<Vec<_>>(),
            WriteClass::Removal,
        )
    }

    fn read(&self, tail: Tail) -> Result<(Vec<Entry>, ScanResult), ScanError> {
        open(&self.files, self.length, tail).map(|(_, entries, scanned)| (entries, scanned))
    }
}

fn open(
    files: &SimFileSystem,
    length: u64,
    tail: Tail,
) -> Result<(Arc<Segments>, Vec<Entry>, ScanResult), ScanError> {
    let segments = Segments::open(Arc::new(files.clone()), directory(), length).unwrap();
    let mut entries = Vec::new();
    let scanned = scan(&segments, tail, |entry| entries.push(entry))?;
    Ok((Arc::new(segments), entries, scanned))
}

fn directory() -> &'static Path {
    Path::new("/data/journal")
}

fn segment(base: u64) -> PathBuf {
    directory().join(format!("{base:016x}.journal"))
}

/// Builds an operation that appends a message whose body is `bytes` bytes long.
fn append(stored: u64, bytes: usize) -> StoreOperation {
    StoreOperation::Append {
        stored: StoredId(stored),
        recipients: [Addressee::queue(Destination::queue("orders").unwrap())].into(),
        reason: EnqueueReason::Sent,
        message: Arc::new(Message::from_text("x".repeat(bytes))),
        transaction: None,
        delivery_time: None,
    }
}

fn append_in(transaction: &StoreTransaction, stored: u64, bytes: usize) -> StoreOperation {
    let StoreOperation::Append {
        stored,
        recipients,
        reason: enqueue_reason,
        message,
        ..
    } = append(stored, bytes)
    else {
        unreachable!("`append` always returns an `Append`")
    };
    StoreOperation::Append {
        stored,
        recipients,
        reason: enqueue_reason,
        message,
        transaction: Some(transaction.clone()),
        delivery_time: None,
    }
}

fn local(number: u64) -> StoreTransaction {
    StoreTransaction::Local(ConnectionId::from_peer("ID:1-2-3"), number)
}

fn appended_ids(entries: &[Entry]) -> Vec<u64> {
    let stored = |entry: &Entry| match &entry.change {
        Change::Append(appended) => Some(appended.stored.0),
        _ => None,
    };
    entries.iter().filter_map(stored).collect()
}

/// Builds the index entry for a message record.
fn reference(entry: &Entry) -> Reference {
    let Change::Append(AppendMeta {
        priority,
        expiration,
        size,
        large,
        ..
    }) = entry.change
    else {
        panic!("not a message record: {entry:?}")
    };

    let (lsn, length, state) = (entry.lsn, entry.length, DeliveryState::default());
    Reference {
        lsn,
        length,
        queue: 0,
        sequence: 0,
        group: None,
        size,
        priority,
        expiration,
        state,
        large,
    }
}

/// Returns the replay starting point for a checkpoint at `end`.
fn tail_at(end: Lsn, epoch: u64) -> Tail {
    Tail {
        from: end,
        durable: end,
        epoch,
    }
}

/// Chooses the size of a costly test. A plain `cargo test` uses `short`.
/// `cargo xtask test-extended` sets `CORRIERE_FULL_COUNTS`, and so uses `full`.
///
/// The short form may drop repetitions, but no case.
pub(crate) fn short_or_full<T>(short: T, full: T) -> T {
    if std::env::var_os("CORRIERE_FULL_COUNTS").is_some() {
        full
    } else {
        short
    }
}
