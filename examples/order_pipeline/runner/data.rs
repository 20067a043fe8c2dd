//! The directory that holds the broker's journal.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

#[derive(Debug)]
pub(crate) enum DataDir {
    /// A user-supplied directory that is kept after the program exits.
    Persistent(PathBuf),
    /// A directory that is deleted on drop.
    Temporary(TempDir),
}

impl DataDir {
    pub(crate) fn open(directory: Option<&Path>) -> io::Result<Self> {
        match directory {
            Some(directory) => Ok(Self::Persistent(directory.to_owned())),
            None => TempDir::with_prefix("order_pipeline-").map(Self::Temporary),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Persistent(path) => path,
            Self::Temporary(directory) => directory.path(),
        }
    }
}

impl fmt::Display for DataDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Persistent(path) => write!(f, "kept in {}", path.display()),
            Self::Temporary(_) => f.write_str("temporary (use `--data DIR` to keep it)"),
        }
    }
}
