//! Recovers the store at startup by loading the last checkpoint and replaying all later journal
//! records.
//!
//! Open transactions are rolled back and prepared transactions are kept. Messages that were
//! dispatched but not acknowledged are flagged as redelivered. If a crash interrupted the
//! redelivery of a message, the message's delivery count is incremented. Finally, recovery
//! increments the epoch (the startup counter) and writes a checkpoint.

pub(super) mod read_buffer;
pub(super) mod scan;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use corriere_broker_store::fs::{FileSystem, is_full};
use corriere_broker_store::{Recovered, StoreError};

use self::scan::{Tail, check_lengths, scan};
use super::attempts::AttemptsFile;
use super::checkpoint::checkpointer::write_checkpoint;
use super::checkpoint::reserve::{CheckpointReserve, reserve_at_startup};
use super::checkpoint::{Checkpoint, CheckpointError, CheckpointPosition};
use super::dir_lock::DirLock;
use super::directory::Directory;
use super::error::OpenError;
use super::format::lsn::Lsn;
use super::index::shared::SharedIndex;
use super::index::{Index, Snapshot};
use super::options::JournalOptions;
use super::segments::Segments;
use super::write::writer::Writer;

const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(3);

/// A recovered journal, ready for writing.
#[derive(Debug)]
pub(super) struct RecoveredJournal {
    pub(super) dir_lock: Arc<DirLock>,
    pub(super) segments: Arc<Segments>,
    pub(super) writer: Writer,
    pub(super) index: Arc<SharedIndex>,
    pub(super) checkpoint: Checkpoint,
    pub(super) position: CheckpointPosition,
    pub(super) reserve: Arc<CheckpointReserve>,
    pub(super) attempts: AttemptsFile,
    pub(super) recovered: Recovered,
    /// Segments with no live records.
    pub(super) dead_segments: Vec<Lsn>,
}

/// Opens the data directory and recovers the journal. The directory is validated before any journal
/// file is modified.
pub(super) fn open(
    files: &Arc<dyn FileSystem>,
    options: &JournalOptions,
    crashed: &Arc<AtomicBool>,
) -> Result<RecoveredJournal, OpenError> {
    let directory = Directory::new(&options.directory);
    let minimum = options.store_overhead() + 2 * options.segment_bytes();
    if let Some(limit) = options.store_limit.filter(|limit| *limit < minimum) {
        return Err(OpenError::LimitTooSmall { limit, minimum });
    }
    directory.check_format(&**files)?;
    let lock = directory.lock(&**files)?;
    directory.check_no_unfinished_repair(&**files)?;
    directory
        .restoration(&**files)
        .finish()
        .map_err(OpenError::io(directory.root()))?;
    directory.check_entries(&**files)?;
    if let Some(archive) = &options.archive {
        files
            .create_directory(archive)
            .map_err(OpenError::io(archive))?;
    }
    let (mut checkpoint, snapshot, position) = open_checkpoint(files, &directory, crashed)?;
    let journal = directory.journal();
    let journal_error = || OpenError::io(&journal);
    let mut segments = Segments::open(Arc::clone(files), &journal, options.max_file_length)
        .map_err(journal_error())?;
    segments.set_limit(options);
    let segments = Arc::new(segments);

    let live = segments.live();
    let mut index = Index::restore(snapshot, live.iter().map(|segment| segment.base));
    index.enable_paging(Arc::clone(&segments));
    let tail = Tail {
        from: position.tail,
        durable: position.durable,
        epoch: position.epoch,
    };
    let mut progress = Progress::new(
        live.iter().map(|segment| segment.end().0).max(),
        position.tail,
    );
    check_lengths(&segments, position).map_err(|error| OpenError::scan(error, directory.root()))?;
    let scanned = scan(&segments, tail, |entry| {
        progress.record(entry.lsn);
        index.apply(entry);
    });
    let scanned = scanned.map_err(|error| OpenError::scan(error, directory.root()))?;
    if let Some(torn) = &scanned.torn_tail {
        tracing::warn!(
            file = %torn.file.display(), offset = torn.offset, bytes = torn.bytes, why = %torn.reason,
            "discarding torn write at the end of the journal; it contained no confirmed data"
        );
    }
    // The leader may yet commit a replica's open transactions.
    if !options.is_replica {
        index.drop_open();
    }
    tracing::info!(
        directory = %directory.root().display(), messages = index.messages(), records_read = scanned.records,
        "journal recovered"
    );
    verify(&index, &segments, &directory)?;
    let attempts_path = directory.attempts();
    let (attempts, mut recorded) =
        AttemptsFile::open(&**files, &attempts_path).map_err(OpenError::io(&attempts_path))?;
    // Flagging a paged message adds a checkpoint row, and only a few thousand of those are
    // reserved.
    let flags_fit = match index.size_with_in_flight(&recorded.dispatched) {
        Some(size) => reserve_at_startup(&checkpoint, &segments, size)
            .map_err(OpenError::io(&directory.checkpoint()))?,
        None => true,
    };
    if !flags_fit {
        tracing::warn!(
            directory = %directory.root().display(),
            "disk is full; cannot persist the redelivered flags of some messages in large backlogs"
        );
        index.flag_in_memory(&mut recorded.dispatched);
    }
    index.apply_in_flight(recorded);
    index.check().map_err(|error| match error {
        StoreError::Corrupt { .. } => OpenError::Missing {
            file: journal.clone(),
            reason: format!("cannot read an index page: {error}"),
            directory: directory.root().to_owned(),
        },
        other => journal_error()(std::io::Error::other(other)),
    })?;
    let mut recovered = index.recovered();
    recovered.facts.retain(|it| !it.is_replica_state());

    // The previous process's directory entries may not be durable yet. `Writer::resume` syncs the
    // data.
    files.sync_directory(&journal).map_err(journal_error())?;
    let epoch = scanned.epoch.max(position.epoch) + 1;
    let writer = Writer::resume(Arc::clone(&segments), scanned.end, epoch, scanned.durable);
    let writer = writer.map_err(journal_error())?;
    // The writer has retired any segments after a torn write. Remove them from the index, because
    // new segments may start at different LSNs.
    index.retain_segments(
        &segments
            .live()
            .iter()
            .map(|segment| segment.base)
            .collect::<Vec<_>>(),
    );
    let position = CheckpointPosition {
        epoch,
        tail: scanned.end,
        durable: scanned.end,
        segment_bytes: segments.max_file_length(),
    };
    let mut changes = index.take_changes();
    let dead_segments = std::mem::take(&mut changes.dead_segments);
    let checkpoint_path = directory.checkpoint();
    let written = write_checkpoint(&mut checkpoint, &segments, 0, changes, position);
    written.map_err(|error| {
        let path = checkpoint_path.clone();
        if is_full(&error) {
            OpenError::DiskFull { path, error }
        } else {
            OpenError::Io { path, error }
        }
    })?;
    let pages = checkpoint
        .measure()
        .map_err(OpenError::io(&checkpoint_path))?;
    // The next startup needs the marks whose flags are not in the checkpoint. Applying a slot twice
    // is harmless.
    let settled = if flags_fit {
        attempts.clear()
    } else {
        attempts.sync()
    };
    settled.map_err(OpenError::io(&attempts_path))?;
    directory.record_format(&**files)?;
    remove_orphans(&index, &segments).map_err(journal_error())?;
    let index = Arc::new(SharedIndex::new(index, scanned.end, Arc::clone(&segments)));
    let extent = Arc::clone(checkpoint.extent());
    let reserve = Arc::new(CheckpointReserve::new(
        extent,
        pages,
        Arc::clone(&segments),
        Arc::clone(&index),
    ));
    let locks = checkpoint.lock.take().into_iter().chain([lock]).collect();
    let checkpoint_file = Arc::clone(checkpoint.extent().file());
    let dir_lock = Arc::new(DirLock::new(&directory, locks, checkpoint_file, crashed));
    segments.set_dir_lock(&dir_lock);
    Ok(RecoveredJournal {
        dir_lock,
        segments,
        writer,
        index,
        checkpoint,
        position,
        reserve,
        attempts,
        recovered,
        dead_segments,
    })
}

/// Opens the checkpoint, or creates one if the directory is new.
fn open_checkpoint(
    files: &Arc<dyn FileSystem>,
    directory: &Directory,
    crashed: &Arc<AtomicBool>,
) -> Result<(Checkpoint, Snapshot, CheckpointPosition), OpenError> {
    let path = directory.checkpoint();
    let open_error = |error| OpenError::checkpoint(error, &path, directory.root());
    let error = loop {
        match Checkpoint::open(files, &path, crashed) {
            Ok(opened) => return Ok(opened),
            // After a crash, opening the checkpoint needs disk space. If the disk is full, delete a
            // spare segment and retry.
            Err(CheckpointError::Io(error))
                if is_full(&error) && directory.drop_spare(&**files)? => {}
            Err(CheckpointError::Io(error)) if is_full(&error) => {
                return Err(OpenError::DiskFull {
                    path: path.clone(),
                    error,
                });
            }
            Err(error) => break error,
        }
    };
    let is_unusable = matches!(
        error,
        CheckpointError::Missing | CheckpointError::Unreadable(_)
    );
    if !is_unusable || directory.any_data_file(&**files)?.is_some() {
        return Err(open_error(error));
    }

    // With no data files, the directory is new, or a crash interrupted its creation.
    directory.remove_spares(&**files)?;
    let created = Checkpoint::create(files, &path, crashed).map_err(open_error)?;
    Ok((created, Snapshot::default(), CheckpointPosition::default()))
}

/// Checks that every segment and large message file referenced by a live message exists.
fn verify(index: &Index, segments: &Segments, directory: &Directory) -> Result<(), OpenError> {
    let live = segments.live();
    let large = segments.large_files();
    for lsn in index.pages().flat_map(|(_, page)| page.pins()) {
        if !live[..live.partition_point(|it| it.base <= lsn)]
            .last()
            .is_some_and(|it| it.contains(lsn))
        {
            let (file, reason) = (
                segments.expected_path(lsn),
                "file is missing: it holds live messages or their index".to_owned(),
            );
            return Err(OpenError::Missing {
                file,
                reason,
                directory: directory.root().to_owned(),
            });
        }
    }

    for (stored, reference) in index.live() {
        let before = live.partition_point(|segment| segment.base <= reference.lsn);
        let end = reference.lsn.0 + u64::from(reference.length);
        let segment = before.checked_sub(1).map(|i| &live[i]);
        if segment.is_none_or(|segment| segment.end().0 < end) {
            let file = segments.expected_path(reference.lsn);
            let reason = format!(
                "file is missing: it holds message {} at {}",
                stored.0, reference.lsn
            );
            return Err(OpenError::Missing {
                file,
                reason,
                directory: directory.root().to_owned(),
            });
        }
        let id = reference.large.map(|large| large.id);
        if let Some(id) = id.filter(|id| large.binary_search_by_key(id, |(id, _)| *id).is_err()) {
            let file = segments.large_path(id);
            let reason = format!("file is missing: it holds the body of message {}", stored.0);
            return Err(OpenError::Missing {
                file,
                reason,
                directory: directory.root().to_owned(),
            });
        }
    }
    Ok(())
}

/// Removes large message files that no live message refers to.
fn remove_orphans(index: &Index, segments: &Segments) -> std::io::Result<()> {
    let files = segments.large_files();
    if files.is_empty() {
        return Ok(());
    }
    let live = index.live().filter_map(|(_, reference)| reference.large);
    let live: std::collections::HashSet<_> = live.map(|large| large.id).collect();
    let orphans = files.into_iter().filter(|(id, _)| !live.contains(id));
    orphans
        .map(|(id, _)| id)
        .try_for_each(|id| segments.remove_large(id))
}

/// Logs progress during a long replay.
struct Progress {
    from: u64,
    bytes: u64,
    records: u64,
    last_logged: Instant,
}

impl Progress {
    fn new(end: Option<u64>, tail: Lsn) -> Self {
        let bytes = end.unwrap_or(0).saturating_sub(tail.0);
        Self {
            from: tail.0,
            bytes,
            records: 0,
            last_logged: Instant::now(),
        }
    }

    fn record(&mut self, lsn: Lsn) {
        self.records += 1;
        // Reading the clock costs as much as replaying a record.
        if self.records.is_multiple_of(4_096) && self.last_logged.elapsed() >= PROGRESS_LOG_INTERVAL
        {
            self.last_logged = Instant::now();
            tracing::info!(
                bytes = lsn.0.saturating_sub(self.from),
                total_bytes = self.bytes,
                records = self.records,
                "replaying journal"
            );
        }
    }
}
