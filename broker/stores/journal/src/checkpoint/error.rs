//! Converts redb errors into checkpoint errors and I/O errors.

use std::io;

use crate::error::CheckpointError;

impl From<redb::BackendError> for CheckpointError {
    fn from(error: redb::BackendError) -> Self {
        Self::Io(error.into())
    }
}

pub(super) fn unreadable(error: impl Into<redb::Error>) -> CheckpointError {
    match error.into() {
        redb::Error::Io(error) if !is_corruption(&error) => CheckpointError::Io(error),
        other => CheckpointError::Unreadable(other.to_string()),
    }
}

/// Returns `true` if a read error indicates invalid contents rather than a device failure.
pub(super) fn is_corruption(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidInput
    )
}

pub(super) fn io_error(error: redb::Error) -> io::Error {
    match error {
        redb::Error::Io(error) => error,
        corrupted @ redb::Error::Corrupted(_) => {
            io::Error::new(io::ErrorKind::InvalidData, corrupted)
        }
        other => io::Error::other(other),
    }
}
