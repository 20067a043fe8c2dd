//! The file system abstraction used by the store, and its real implementation.
//! `corriere-broker-simulation` has a simulated one for crash tests.

mod disk;
mod latency;
mod platform;
#[cfg(test)]
mod tests;

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::Arc;

pub use disk::Disk;
pub use latency::{FSYNC_LATENCY, Latency};

/// File and directory operations.
///
/// [`DataFile::sync_data`] makes file contents durable, and [`FileSystem::sync_directory`] makes
/// directory entries durable. A power failure may lose any subset of the unsynced changes,
/// regardless of the order in which they were made.
pub trait FileSystem: Debug + Send + Sync {
    /// Durably creates a directory and its missing parents. Does nothing if the directory exists.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::NotADirectory`] if a path component is not a directory, or the
    /// underlying I/O error.
    fn create_directory(&self, path: &Path) -> io::Result<()>;

    /// Lists the regular files in a directory, sorted by name.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn list(&self, directory: &Path) -> io::Result<Vec<FileEntry>>;

    /// Lists the entries that are not regular files, such as directories, links and pipes, sorted
    /// by name.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn list_non_files(&self, directory: &Path) -> io::Result<Vec<NonFileEntry>>;

    /// Opens a file.
    ///
    /// # Errors
    /// Returns the underlying I/O error. Fails without blocking if the path is not a regular file.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DataFile>>;

    /// Renames a file, replacing the target if it exists.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn remove_directory(&self, path: &Path) -> io::Result<()>;

    /// Makes a directory's entries durable.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn sync_directory(&self, directory: &Path) -> io::Result<()>;

    /// Locks the file at `path`, creating the file if necessary. Writes `holder`, a description of
    /// the lock's owner, to the file. The lock is released when the returned guard is dropped or
    /// the process exits.
    ///
    /// # Errors
    /// Returns [`LockError::Held`] if the file is already locked.
    fn lock(&self, path: &Path, holder: &str) -> Result<Box<dyn Lock>, LockError>;

    /// Locks an existing file without writing to it.
    ///
    /// # Errors
    /// See [`FileSystem::lock`].
    fn lock_read_only(&self, path: &Path) -> Result<Box<dyn Lock>, LockError>;

    /// Locks a directory itself, so that deleting a file in it does not release the lock. Returns
    /// `None` if the file system cannot lock directories. On NFS, the lock excludes only the
    /// processes of this machine.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::WouldBlock`] if the directory is already locked, or the underlying
    /// I/O error.
    fn lock_directory(&self, directory: &Path) -> io::Result<Option<Box<dyn Lock>>>;
}

/// A lock that is released on drop.
pub trait Lock: Debug + Send + Sync {}

/// Several locks, which are released in order.
impl Lock for Vec<Box<dyn Lock>> {}

/// An open file. Every read and write takes an explicit offset, so multiple threads can share the
/// file.
pub trait DataFile: Debug + Send + Sync {
    /// Returns the file length in bytes.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn len(&self) -> io::Result<u64>;

    /// Returns `true` if the file is empty.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Truncates the file or extends it with zeros.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    fn set_len(&self, length: u64) -> io::Result<()>;

    /// Fills `buffer` with the bytes at `offset`.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::UnexpectedEof`] if the file is too short, or the underlying I/O
    /// error.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Like [`DataFile::read_exact_at`], but reads the medium instead of the operating system's
    /// cache where that is possible. The cache keeps its copy.
    ///
    /// # Errors
    /// See [`DataFile::read_exact_at`].
    fn read_uncached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }

    /// Writes all of `bytes` at `offset`, extending the file if necessary.
    ///
    /// # Errors
    /// Returns the underlying I/O error. Any part of the data may have been written.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Makes the file's contents and length durable (`fdatasync`).
    ///
    /// # Errors
    /// Returns the underlying I/O error. After an error, any write since the last successful sync
    /// may or may not be durable.
    fn sync_data(&self) -> io::Result<()>;

    /// Returns `true` if `path` still refers to this file.
    ///
    /// # Errors
    /// Returns the underlying I/O error. A missing path is not an error.
    fn is_at(&self, path: &Path) -> io::Result<bool>;

    /// Locks the file through this handle. Windows and SMB deny all other handles access to a
    /// locked file.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::WouldBlock`] if the file is already locked, or the underlying I/O
    /// error.
    fn try_lock(self: Arc<Self>) -> io::Result<Box<dyn Lock>>;
}

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Open an existing file for reading and writing.
    Existing,
    /// Open an existing file for reading only.
    ReadOnly,
    /// Create the file, failing if it exists.
    CreateNew,
    /// Open the file, creating it if necessary.
    OpenOrCreate,
}

/// A regular file in a directory listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileEntry {
    /// The file name, without the directory.
    pub name: String,
    /// The file length in bytes.
    pub length: u64,
}

/// A directory entry that is not a regular file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NonFileEntry {
    /// The entry's name, without the directory.
    pub name: String,
    /// The type of the entry as shown in error messages, such as "a directory".
    pub kind: &'static str,
}

/// Error returned when a file cannot be locked.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// The file is already locked.
    #[error("lock is held by {holder}")]
    Held {
        /// A description of the lock's owner, read from the lock file.
        holder: String,
    },
    /// An I/O operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The identity of a file on the disk. A file that replaces an open one has a different identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId((u64, u64));

impl FileId {
    /// Identifies the file at `path`, without affecting its locks.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    pub fn of(path: &Path) -> io::Result<Self> {
        platform::identity(path).map(Self)
    }
}

/// Returns `true` if `error` indicates a full disk or an exceeded quota. The caller can recover
/// from such an error if the failed operation wrote no data.
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Returns `true` if `error` indicates too many open files in the process or system. In that case,
/// the failed operation had no effect and can be retried.
pub fn is_out_of_handles(error: &io::Error) -> bool {
    // `EMFILE` and `ENFILE` have no `ErrorKind`. Windows has no comparable limit.
    cfg!(unix) && matches!(error.raw_os_error(), Some(23 | 24))
}

/// Reads a byte range of `file` and writes it back unchanged, so that the next fsync flushes the
/// range. This is needed after a failed fsync, because the kernel marks pages as clean even though
/// they never reached the disk.
pub fn rewrite(file: &dyn DataFile, range: std::ops::Range<u64>) -> io::Result<()> {
    const CHUNK_BYTES: u64 = 1024 * 1024;
    let mut offset = range.start;
    while offset < range.end {
        let length = CHUNK_BYTES.min(range.end - offset);
        let mut bytes = vec![0; usize::try_from(length).unwrap_or(usize::MAX)];
        file.read_exact_at(&mut bytes, offset)?;
        file.write_all_at(&bytes, offset)?;
        offset += length;
    }
    Ok(())
}

/// Preallocates a byte range of `file` by writing zeros, so that later writes to the range succeed
/// even if the disk is full.
pub fn fill_with_zeros(file: &dyn DataFile, from: u64, to: u64) -> io::Result<()> {
    // Large writes create large page cache folios, and ext4 walks every block of a folio on each
    // write and fsync. With 1 MiB chunks, a single producer was 25% slower.
    const CHUNK_BYTES: u64 = 16 * 1024;
    let zeros = vec![0; CHUNK_BYTES.min(to.saturating_sub(from)) as usize];
    let mut offset = from;
    while offset < to {
        let length = CHUNK_BYTES.min(to - offset);
        file.write_all_at(&zeros[..length as usize], offset)?;
        offset += length;
    }
    Ok(())
}
