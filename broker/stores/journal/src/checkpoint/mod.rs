//! The checkpoint: a snapshot of the index at one journal position, stored in a redb file.
//!
//! Checkpoints are incremental, and each is written in a single transaction. Journal records before
//! the checkpoint are never replayed; they are read only to load messages.

mod backend;
pub(super) mod checkpointer;
mod error;
mod extent;
mod raw;
mod remains;
pub(super) mod reserve;
mod rows;
mod scratch;
mod tables;
#[cfg(test)]
mod tests;
mod values;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use redb::{Database, DatabaseError, ReadableDatabase, StorageBackend, StorageError};

pub(crate) use self::extent::Extent;
pub(crate) use self::remains::Remains;
pub(crate) use self::scratch::Scratch;
pub(crate) use super::error::CheckpointError;

use corriere_broker_store::fs::{DataFile, FileSystem, Lock, OpenMode};
use corriere_core::panic::catch_panic_sync;

use self::backend::Backend;
use self::error::{io_error, is_corruption, unreadable};
use super::format::lsn::Lsn;
use super::index::{Changes, Snapshot};

/// The size of redb's page cache. A small cache is enough because the checkpoint is read only at
/// startup.
const CACHE_BYTES: usize = 6 << 20;

/// The open checkpoint database.
#[derive(Debug)]
pub(crate) struct Checkpoint {
    files: Arc<dyn FileSystem>,
    path: PathBuf,
    extent: Arc<Extent>,
    /// The redb database. A failed write sets this to `None` until the database is reopened.
    database: Option<Database>,
    /// Index changes that have not been written to the file yet, each with its journal position.
    /// There is more than one entry only after a failed write.
    unwritten: Vec<(Changes, CheckpointPosition)>,
    /// The lock on the file, until the store takes it. Declared last, because `database` writes on
    /// drop.
    pub(super) lock: Option<Box<dyn Lock>>,
}

/// The journal position of a checkpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CheckpointPosition {
    /// A counter that is incremented at every broker startup.
    pub(crate) epoch: u64,
    /// The LSN at which journal replay starts. The checkpoint already reflects all earlier records.
    pub(crate) tail: Lsn,
    /// The LSN up to which the journal was known to be durable when the checkpoint was written.
    /// Never less than `tail`.
    pub(crate) durable: Lsn,
    /// The least length of the segments that this epoch writes to, in bytes, or 0 if it is unknown.
    /// The next startup may have another `max_file_length`.
    pub(crate) segment_bytes: u64,
}

impl Checkpoint {
    /// Opens and locks the checkpoint file, and reads its contents.
    ///
    /// `crashed` is a flag shared with the store. Once the flag is set, all writes to the file
    /// fail, including the writes that redb makes on drop.
    ///
    /// # Errors
    /// See [`CheckpointError`].
    pub(crate) fn open(
        files: &Arc<dyn FileSystem>,
        path: &Path,
        crashed: &Arc<AtomicBool>,
    ) -> Result<(Self, Snapshot, CheckpointPosition), CheckpointError> {
        make_durable(&**files, path)?;
        let (extent, lock) = open_extent(&**files, path, crashed, OpenMode::Existing)?;
        let (database, snapshot, position) = open_and_read(Backend(Arc::clone(&extent)))?;
        Ok((
            Self::new(files, path, extent, database, lock),
            snapshot,
            position,
        ))
    }

    /// Durably creates an empty checkpoint, replacing any existing file.
    ///
    /// # Errors
    /// Returns [`CheckpointError::Io`] if the file cannot be written.
    pub(crate) fn create(
        files: &Arc<dyn FileSystem>,
        path: &Path,
        crashed: &Arc<AtomicBool>,
    ) -> Result<Self, CheckpointError> {
        let directory = path.parent().unwrap_or_else(|| Path::new("."));
        match files.remove(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        let (extent, lock) = open_extent(&**files, path, crashed, OpenMode::CreateNew)?;
        let database = open_database(Backend(Arc::clone(&extent)), OpenMode::CreateNew)?;
        let mut checkpoint = Self::new(files, path, extent, database, lock);
        checkpoint.write(Changes::default(), CheckpointPosition::default())?;
        files.sync_directory(directory)?;
        Ok(checkpoint)
    }

    fn new(
        files: &Arc<dyn FileSystem>,
        path: &Path,
        extent: Arc<Extent>,
        database: Database,
        lock: Box<dyn Lock>,
    ) -> Self {
        Self {
            files: Arc::clone(files),
            path: path.to_owned(),
            extent,
            database: Some(database),
            unwritten: Vec::new(),
            lock: Some(lock),
        }
    }

    /// Durably writes `changes`, together with any changes that earlier calls failed to write.
    ///
    /// # Errors
    /// Returns the underlying I/O error. The changes are retained for [`Checkpoint::retry_write`]
    /// or the next call.
    pub(crate) fn write(
        &mut self,
        changes: Changes,
        position: CheckpointPosition,
    ) -> io::Result<()> {
        self.unwritten.push((changes, position));
        self.retry_write()
    }

    /// Tries again to write the index changes that earlier [`Checkpoint::write`] calls failed to
    /// write.
    ///
    /// # Errors
    /// See [`Checkpoint::write`].
    pub(crate) fn retry_write(&mut self) -> io::Result<()> {
        let written = self.write_unwritten();
        self.mark_if_doubtful(written)
    }

    /// Makes the pages of the previous checkpoint reusable. After a crash or a failed write, redb
    /// releases them only in its next commit, which would therefore need space for three
    /// checkpoints.
    ///
    /// # Errors
    /// Returns the underlying I/O error. Committed data is not affected.
    pub(crate) fn release_freed_pages(&mut self) -> io::Result<()> {
        let released = take_or_reopen(&mut self.database, &self.extent).and_then(|database| {
            let transaction = tables::begin_write(&database).map_err(io_error)?;
            transaction
                .commit()
                .map_err(|error| io_error(error.into()))?;
            // The commit may have shrunk the database. The next write reopens it at its full
            // length.
            database.close().map_err(|error| io_error(error.into()))
        });
        self.mark_if_doubtful(released)
    }

    /// Compacts the database so that the file can be truncated.
    ///
    /// # Errors
    /// Returns the underlying I/O error. Committed data is not affected.
    pub(crate) fn compact(&mut self) -> io::Result<()> {
        let Some(mut database) = self.database.take() else {
            return Err(io::Error::other("checkpoint is not open"));
        };
        let compacted =
            database
                .compact(redb::CompactionMode::Balanced)
                .map_err(|error| match error {
                    redb::CompactionError::Storage(error) => io_error(error.into()),
                    other => io::Error::other(other.to_string()),
                });
        if compacted.is_ok() {
            self.database = Some(database);
        }
        self.mark_if_doubtful(compacted.map(drop))
    }

    fn mark_if_doubtful(&self, result: io::Result<()>) -> io::Result<()> {
        if result.is_err() && self.extent.is_in_doubt() {
            self.mark_doubtful();
        }
        result
    }

    fn write_unwritten(&mut self) -> io::Result<()> {
        let Some((last, position)) = self.unwritten.last() else {
            return Ok(());
        };
        let database = take_or_reopen(&mut self.database, &self.extent)?;
        // redb panics on some damage to its own structure.
        let written = catch_panic_sync(|| {
            tables::write(&database, &self.unwritten, last.counters, *position).map(|()| database)
        });
        let written = written.map_err(|panic| io::Error::new(io::ErrorKind::InvalidData, panic))?;
        self.database = Some(written.map_err(io_error)?);
        self.unwritten.clear();
        Ok(())
    }

    /// Creates a marker file after a failed write or fsync. The marker tells the next startup to
    /// rewrite the checkpoint file, because some of its data may exist only in the page cache.
    fn mark_doubtful(&self) {
        let directory = self.path.parent().unwrap_or_else(|| Path::new("."));
        let created = self
            .files
            .open(&doubtful_marker_path(&self.path), OpenMode::OpenOrCreate);
        if let Err(error) = created.and_then(|_| self.files.sync_directory(directory)) {
            tracing::warn!(path = %self.path.display(), %error, "cannot create the marker file that records a failed checkpoint write");
        }
    }

    /// Returns the checkpoint file, so that the caller can preallocate space in it.
    pub(crate) fn extent(&self) -> &Arc<Extent> {
        &self.extent
    }

    /// Returns the total size, in bytes, of the database pages used by the message reference table.
    /// Requires a full table scan.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    pub(crate) fn measure(&self) -> io::Result<u64> {
        let Some(database) = &self.database else {
            return Err(io::Error::other("checkpoint is not open"));
        };
        tables::reference_pages(database)
            .map(|pages| pages * extent::PAGE_BYTES)
            .map_err(io_error)
    }

    /// Returns a copy of the file.
    ///
    /// # Errors
    /// Fails if the last write failed, or returns the underlying I/O error.
    pub(crate) fn contents(&self) -> io::Result<Vec<u8>> {
        self.copy(|file, bytes| file.read_exact_at(bytes, 0))
    }

    /// Like [`Checkpoint::contents`], but bypasses the operating system's cache.
    pub(crate) fn uncached_contents(&self) -> io::Result<Vec<u8>> {
        self.copy(|file, bytes| file.read_uncached_at(bytes, 0))
    }

    fn copy(
        &self,
        read: impl FnOnce(&dyn DataFile, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<Vec<u8>> {
        if self.has_unwritten() {
            return Err(io::Error::other("the last write failed"));
        }
        let mut bytes = vec![0; self.extent.logical_len() as usize];
        read(&**self.extent.file(), &mut bytes).map(|()| bytes)
    }

    pub(crate) fn has_unwritten(&self) -> bool {
        !self.unwritten.is_empty()
    }

    /// Closes the database cleanly.
    pub(crate) fn close(&mut self) -> io::Result<()> {
        self.database
            .take()
            .map_or(Ok(()), Database::close)
            .map_err(|error| io_error(error.into()))
    }
}

/// Takes the open database. redb is unusable after an error, so a failed operation drops it, and it
/// is reopened here.
fn take_or_reopen(database: &mut Option<Database>, extent: &Arc<Extent>) -> io::Result<Database> {
    if let Some(database) = database.take() {
        return Ok(database);
    }
    extent.reopen();
    open_database(Backend(Arc::clone(extent)), OpenMode::Existing).map_err(|error| match error {
        CheckpointError::Io(error) => error,
        other => io::Error::new(io::ErrorKind::InvalidData, other.to_string()),
    })
}

/// Returns the path of the marker file that indicates that an fsync of the checkpoint failed.
fn doubtful_marker_path(path: &Path) -> PathBuf {
    path.with_extension("doubtful")
}

/// Rewrites and fsyncs the whole checkpoint file if an earlier fsync failed. Another fsync alone
/// would not be enough, because the kernel marks unwritten pages as clean after a failure.
fn make_durable(files: &dyn FileSystem, path: &Path) -> io::Result<()> {
    let marker = doubtful_marker_path(path);
    match files.open(&marker, OpenMode::Existing) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        // Include the marker's path, so that the error is not attributed to the checkpoint file.
        Err(error) => {
            return Err(io::Error::new(
                error.kind(),
                format!("{}: {error}", marker.display()),
            ));
        }
        Ok(_) => {}
    }
    if let Ok(file) = files.open(path, OpenMode::Existing) {
        corriere_broker_store::fs::rewrite(&*file, 0..file.len()?)?;
        file.sync_data()?;
    }
    files.remove(&marker)
}

fn open_extent(
    files: &dyn FileSystem,
    path: &Path,
    crashed: &Arc<AtomicBool>,
    mode: OpenMode,
) -> Result<(Arc<Extent>, Box<dyn Lock>), CheckpointError> {
    let file = files.open(path, mode).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => CheckpointError::Missing,
        _ => error.into(),
    })?;
    let lock = Arc::clone(&file).try_lock()?;
    Ok((Arc::new(Extent::new(file, Arc::clone(crashed))?), lock))
}

/// Opens an existing database, and reads and verifies its contents.
fn open_and_read(
    backend: impl StorageBackend,
) -> Result<(Database, Snapshot, CheckpointPosition), CheckpointError> {
    // redb panics on some damage to its own structure.
    let read = catch_panic_sync(|| -> Result<_, CheckpointError> {
        let database = open_database(backend, OpenMode::Existing)?;
        let (snapshot, position) = tables::read(&database.begin_read().map_err(unreadable)?)?;
        Ok((database, snapshot, position))
    });
    read.map_err(CheckpointError::Unreadable)?
}

fn open_database(
    backend: impl StorageBackend,
    mode: OpenMode,
) -> Result<Database, CheckpointError> {
    if mode == OpenMode::Existing && backend.len()? == 0 {
        return Err(CheckpointError::Unreadable("file is empty".into()));
    }
    // Verify every page, so that corruption is detected before the data is used.
    let database = Database::builder()
        .set_cache_size(CACHE_BYTES)
        .set_check_integrity_on_open(mode == OpenMode::Existing)
        .create_with_backend(backend);
    database.map_err(|error| match error {
        DatabaseError::Storage(StorageError::Io(error)) if !is_corruption(&error) => {
            CheckpointError::Io(error)
        }
        other => unreadable(other),
    })
}
