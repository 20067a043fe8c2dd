//! Offline tools for a broker's data directory. They verify the directory, dump its messages, list
//! its segments or write a repaired copy.
//!
//! Each tool locks the directory. No tool modifies the original data.

mod describe;
mod dump;
mod explain;
mod repair;
#[cfg(test)]
mod tests;
mod verify;
mod view;
mod walk;

use std::fmt;
use std::io;
use std::path::PathBuf;

use thiserror::Error;

pub use dump::{DumpReport, dump};
pub use explain::explain;
pub use repair::{RepairReport, repair};
pub use verify::unused_record_kinds;
pub use verify::verify_messages;
pub use verify::{VerifyReport, verify};

use super::error::{OpenError, ScanError};

/// A problem found in a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The affected file.
    pub file: PathBuf,
    /// The byte offset, or `None` if the finding applies to the whole file.
    pub offset: Option<u64>,
    /// A description of the problem, including any data loss that it caused.
    pub description: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.file.display())?;
        if let Some(offset) = self.offset {
            write!(f, ", offset {offset}")?;
        }
        write!(f, ": {}", self.description)
    }
}

/// Error returned when a directory cannot be inspected.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum InspectError {
    /// The directory has no journal.
    #[error(
        "{} is not a broker directory: `journal` not found; expected `<data_directory>/<broker name>`",
        directory.display()
    )]
    NoJournal {
        /// The inspected directory.
        directory: PathBuf,
    },
    /// The repair source and destination are the same, or one contains the other.
    #[error("{} overlaps {}; the repair destination must be outside the source", directory.display(), source_directory.display())]
    Overlap {
        /// The directory being repaired.
        source_directory: PathBuf,
        /// The directory to which the repaired store was to be written.
        directory: PathBuf,
    },
    /// The repair destination is not empty.
    #[error("{} is not empty; the repair destination must be a new directory", directory.display())]
    NotEmpty {
        /// The destination directory.
        directory: PathBuf,
    },
    /// The directory cannot be opened, for example because it is locked, is corrupt or has a newer
    /// format.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The report could not be written.
    #[error("cannot write output: {0}")]
    Output(io::Error),
}

impl InspectError {
    fn scan(error: ScanError, directory: &std::path::Path) -> Self {
        Self::Open(OpenError::scan(error, directory))
    }
}
