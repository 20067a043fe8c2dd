//! A read-only view of a data directory.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use corriere_broker_store::StoreError;
use corriere_broker_store::fs::{FileSystem, Lock, OpenMode};

use super::InspectError;
use crate::attempts::AttemptsFile;
use crate::checkpoint::{CheckpointError, CheckpointPosition, Scratch};
use crate::directory::Directory;
use crate::error::{OpenError, ScanError};
use crate::format::lsn::Lsn;
use crate::index::{Index, Snapshot};
use crate::recovery::scan::{ScanResult, Tail, check_lengths, scan};
use crate::segments::Segments;

/// The segment size to assume if the inspected directory has no segment files from which to infer
/// the size.
const DEFAULT_SEGMENT_BYTES: u64 = 32 << 20;

/// A data directory opened for inspection. The directory stays locked until this value is dropped.
#[derive(Debug)]
pub(super) struct DirectoryView {
    pub(super) files: Arc<dyn FileSystem>,
    pub(super) directory: Directory,
    pub(super) segments: Arc<Segments>,
    _lock: Box<dyn Lock>,
}

impl DirectoryView {
    /// Locks a directory and lists its files.
    pub(super) fn open(files: &Arc<dyn FileSystem>, root: &Path) -> Result<Self, InspectError> {
        let directory = Directory::new(root);
        directory.check_format(&**files)?;
        let journal = directory.journal();
        // Check that the journal exists before locking, because locking creates a file.
        let entries = files.list(&journal).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => InspectError::NoJournal {
                directory: root.to_owned(),
            },
            _ => OpenError::io(&journal)(error).into(),
        })?;
        let is_segment = |name: &str| name.ends_with(".journal") && !name.starts_with("spare-");
        let lengths = entries
            .iter()
            .filter(|file| is_segment(&file.name))
            .map(|file| file.length);
        let length = lengths.max().unwrap_or(DEFAULT_SEGMENT_BYTES);
        let lock = directory.lock_read_only(&**files)?;
        directory.check_no_unfinished_repair(&**files)?;
        if directory
            .restoration(&**files)
            .is_unfinished()
            .map_err(OpenError::io(root))?
        {
            let error =
                io::Error::other("a restore was interrupted; start the broker to finish it");
            return Err(OpenError::io(root)(error).into());
        }

        directory.check_entries(&**files)?;
        let segments = Segments::open_read_only(Arc::clone(files), &journal, length)
            .map_err(OpenError::io(&journal))?;
        Ok(Self {
            files: Arc::clone(files),
            directory,
            segments: Arc::new(segments),
            _lock: lock,
        })
    }

    /// Returns the base LSN of the oldest segment.
    pub(super) fn first_lsn(&self) -> Lsn {
        self.segments
            .live()
            .first()
            .map_or_default(|segment| segment.base)
    }

    /// Returns the path of the segment file that contains `lsn`, and the offset within that file.
    /// The offset is `None` if the file is missing.
    pub(super) fn location(&self, lsn: Lsn) -> (PathBuf, Option<u64>) {
        match self.segments.locate(lsn) {
            Ok(segment) => (segment.path, Some(lsn.0 - segment.base.0)),
            Err(missing) => (missing, None),
        }
    }

    /// Opens an in-memory copy of the checkpoint, because redb may modify any file that it opens.
    /// Returns the copy, a snapshot of its contents and its journal position. The snapshot also
    /// includes the entries from index pages, so it lists every message.
    pub(super) fn checkpoint(
        &self,
    ) -> Result<(Scratch, Snapshot, CheckpointPosition), CheckpointError> {
        let (scratch, mut snapshot, position) = self.copy_checkpoint()?;
        let pages: Vec<_> = snapshot.pages.iter().map(|(key, _)| *key).collect();
        if !pages.is_empty() {
            let mut index = self.restore(snapshot);
            index.enable_paging(Arc::clone(&self.segments));
            index.dissolve(&pages).map_err(|error| match error {
                StoreError::Corrupt { .. } => {
                    CheckpointError::Unreadable(format!("cannot read an index page: {error}"))
                }
                other => io::Error::other(other).into(),
            })?;
            snapshot = scratch.merge(index.take_changes(), position)?;
        }
        Ok((scratch, snapshot, position))
    }

    /// Makes a scratch copy of the checkpoint and reads it. Unlike [`DirectoryView::checkpoint`],
    /// this does not read the index pages, so the snapshot omits the messages in those pages.
    pub(super) fn copy_checkpoint(
        &self,
    ) -> Result<(Scratch, Snapshot, CheckpointPosition), CheckpointError> {
        let path = self.directory.checkpoint();
        let original = self
            .files
            .open(&path, OpenMode::ReadOnly)
            .map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => CheckpointError::Missing,
                _ => error.into(),
            })?;
        Scratch::copy_of(&*original)
    }

    /// Updates the delivery counts in `index` for deliveries that a crash interrupted.
    pub(super) fn apply_attempts(&self, index: &mut Index) -> Result<(), OpenError> {
        let path = self.directory.attempts();
        let attempts = AttemptsFile::read(&*self.files, &path).map_err(OpenError::io(&path))?;
        index.apply_in_flight(attempts);
        Ok(())
    }

    /// Runs recovery in memory and returns the state that a broker would have after starting on
    /// this directory.
    pub(super) fn state(&self) -> Result<(Snapshot, CheckpointPosition, ScanResult), InspectError> {
        let path = self.directory.checkpoint();
        let open_error = |error| OpenError::checkpoint(error, &path, self.directory.root());
        let (scratch, snapshot, position) = self.checkpoint().map_err(open_error)?;
        let mut index = self.restore(snapshot);
        let scanned = self
            .scan(position, &mut index)
            .map_err(|error| InspectError::scan(error, self.directory.root()))?;
        index.drop_open();
        self.apply_attempts(&mut index)?;
        let snapshot = scratch
            .merge(index.take_changes(), position)
            .map_err(open_error)?;
        Ok((snapshot, position, scanned))
    }

    /// Builds an index from a snapshot and the existing segments.
    pub(super) fn restore(&self, snapshot: Snapshot) -> Index {
        Index::restore(
            snapshot,
            self.segments.live().into_iter().map(|segment| segment.base),
        )
    }

    /// Applies the journal records that follow the checkpoint to `index`.
    pub(super) fn scan(
        &self,
        position: CheckpointPosition,
        index: &mut Index,
    ) -> Result<ScanResult, ScanError> {
        let tail = Tail {
            from: position.tail,
            durable: position.durable,
            epoch: position.epoch,
        };
        check_lengths(&self.segments, position)?;
        scan(&self.segments, tail, |entry| index.apply(entry))
    }
}
