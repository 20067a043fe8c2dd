//! Errors from opening a journal.

use std::io;
use std::path::{Path, PathBuf};

use corriere_broker_store::fs::is_out_of_handles;
use thiserror::Error;

use super::format::{CHECKPOINT_VERSION, batch, unsupported};

/// Error returned when a journal cannot be opened. A failed open leaves the data directory
/// unchanged, unless an I/O error occurred partway through recovery.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The directory is locked by another broker or tool.
    #[error("{} is in use: locked by {holder}", directory.display())]
    Locked {
        /// The data directory.
        directory: PathBuf,
        /// A description of the process that holds the lock, read from the lock file.
        holder: String,
    },
    /// The directory is the output of an interrupted repair.
    #[error(
        "{} is the output of an interrupted repair; delete this directory, then repair \
         {source_directory} again",
        directory.display()
    )]
    UnfinishedRepair {
        /// The output directory of the interrupted repair.
        directory: PathBuf,
        /// The directory that was being repaired.
        source_directory: String,
    },
    /// Data that was already synced to disk is corrupt.
    #[error("{}, offset {offset}: {reason}; nothing was changed; {}", file.display(), repair_hint(directory))]
    Corrupt {
        /// The corrupt file.
        file: PathBuf,
        /// The byte offset in the file.
        offset: u64,
        /// A description of the corruption.
        reason: String,
        /// The directory to repair.
        directory: PathBuf,
    },
    /// A file needed to recover messages is missing or unusable.
    #[error("{}: {reason}; nothing was changed; {}", file.display(), repair_hint(directory))]
    Missing {
        /// The affected file.
        file: PathBuf,
        /// A description of the problem.
        reason: String,
        /// The directory to repair.
        directory: PathBuf,
    },
    /// An entry in the journal directory has the name of a journal file, but is not a regular file
    /// or is too large.
    #[error("{}: {reason}; move it out of the journal directory (nothing was changed)", path.display())]
    UnexpectedEntry {
        /// The path of the invalid directory entry.
        path: PathBuf,
        /// Why the directory entry is not a valid journal file.
        reason: String,
    },
    /// A file has a format version that this release cannot read.
    #[error("{}: {reason}; nothing was changed", file.display())]
    UnsupportedFormat {
        /// The affected file.
        file: PathBuf,
        /// The error message, which includes the file's format version.
        reason: String,
    },
    /// The configured `store_limit` is too small for the store to hold any messages.
    #[error(
        "`store_limit` is {limit} bytes but must be at least {minimum}; raise it or lower `max_file_length`"
    )]
    LimitTooSmall {
        /// The configured limit in bytes.
        limit: u64,
        /// The smallest valid limit in bytes.
        minimum: u64,
    },
    /// The disk is too full to write the startup checkpoint, even after deleting the spare journal
    /// segments.
    #[error(
        "{}: not enough space to write the startup checkpoint: {error}; free some disk space and \
         restart", path.display()
    )]
    DiskFull {
        /// The checkpoint file.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// An I/O operation failed.
    #[error("{}: {error}{}", path.display(), io_hint(error))]
    Io {
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
}

fn repair_hint(directory: &Path) -> String {
    format!(
        "run `corriere store repair {} DEST` to copy the readable data to a new directory",
        directory.display()
    )
}

/// Returns a troubleshooting hint to append to the message of `error`. Returns an empty string if
/// no hint applies.
pub(super) fn io_hint(error: &io::Error) -> &'static str {
    if is_out_of_handles(error) {
        return "; raise the open file limit of the process (RLIMIT_NOFILE, `ulimit -n`) or the system \
             (`fs.file-max`)";
    }
    match error.kind() {
        io::ErrorKind::NotADirectory => {
            "; expected a directory: move the conflicting entry or choose another path"
        }
        io::ErrorKind::IsADirectory => "; expected a file: move the conflicting directory",
        io::ErrorKind::PermissionDenied => {
            "; give this process read and write access to the path and its parent, or choose another \
             directory"
        }
        io::ErrorKind::ReadOnlyFilesystem => {
            "; remount the file system read-write or choose another directory"
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "; free some disk space",
        _ => "",
    }
}

impl OpenError {
    pub(crate) fn io(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |error| Self::Io { path, error }
    }

    /// Returns the error for a directory whose lock file does not name the process that has locked
    /// it.
    pub(crate) fn locked(directory: &Path) -> Self {
        Self::Locked {
            directory: directory.to_owned(),
            holder: "another process".to_owned(),
        }
    }

    pub(crate) fn scan(error: ScanError, directory: &Path) -> Self {
        let directory = directory.to_owned();
        match error {
            ScanError::Corrupt {
                file,
                offset,
                reason,
            } => Self::Corrupt {
                file,
                offset,
                reason,
                directory,
            },
            ScanError::Missing { file, reason } => Self::Missing {
                file,
                reason: format!("file is missing: {reason}"),
                directory,
            },
            ScanError::UnsupportedFormat {
                file,
                offset,
                version,
            } => Self::UnsupportedFormat {
                file,
                reason: format!("offset {offset}: {}", unsupported_batch(version)),
            },
            ScanError::Io { path, error } => Self::Io { path, error },
        }
    }

    pub(crate) fn checkpoint(error: CheckpointError, file: &Path, directory: &Path) -> Self {
        let file = file.to_owned();
        match error {
            CheckpointError::UnsupportedFormat { .. } => Self::UnsupportedFormat {
                file,
                reason: error.to_string(),
            },
            CheckpointError::Io(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Self::locked(directory)
            }
            CheckpointError::Io(error) => Self::Io { path: file, error },
            CheckpointError::Missing | CheckpointError::Unreadable(_) => {
                let reason = format!("cannot open the journal's checkpoint: {error}");
                Self::Missing {
                    file,
                    reason,
                    directory: directory.to_owned(),
                }
            }
        }
    }
}

/// Error returned when the journal cannot be replayed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScanError {
    /// Data that was already synced to disk is corrupt.
    #[error("{}, offset {offset}: {reason}", file.display())]
    Corrupt {
        file: PathBuf,
        offset: u64,
        reason: String,
    },
    /// A segment is missing.
    #[error("{} is missing: {reason}", file.display())]
    Missing { file: PathBuf, reason: String },
    /// A batch has an unknown format version.
    #[error("{}, offset {offset}: {}", file.display(), unsupported_batch(*version))]
    UnsupportedFormat {
        file: PathBuf,
        offset: u64,
        version: u8,
    },
    /// A journal file could not be read.
    #[error("{}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
}

fn unsupported_batch(version: u8) -> String {
    unsupported("journal", version.into(), batch::VERSION.into())
}

/// Error returned when a checkpoint cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckpointError {
    /// The file does not exist.
    #[error("file is missing")]
    Missing,
    /// The file cannot be decoded.
    #[error("checkpoint has invalid contents: {0}")]
    Unreadable(String),
    /// The file has a format version that this release cannot read.
    #[error("{}", unsupported("checkpoint", *found, CHECKPOINT_VERSION))]
    UnsupportedFormat {
        /// The file's format version.
        found: u64,
    },
    /// An I/O operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}
