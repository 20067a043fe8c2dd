//! A stand-in for a mail server that writes each e-mail to a file.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use thiserror::Error;
use tokio::sync::watch;

/// A directory that stores one file per e-mail.
///
/// Writes are atomic, durable and idempotent, so redelivering a message after a crash is harmless.
#[derive(Clone, Debug)]
pub struct Outbox {
    directory: PathBuf,
    is_shared: bool,
    failure: watch::Sender<Option<Arc<OutboxError>>>,
}

/// An error opening or writing to an [`Outbox`].
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum OutboxError {
    /// The outbox path exists but is not a directory.
    #[error("outbox: {} is a file; expected a directory", path.display())]
    NotADirectory {
        /// The configured outbox path.
        path: PathBuf,
    },
    /// A file system operation failed.
    #[error("outbox: cannot write {}: {source}", path.display())]
    Write {
        /// The directory or file being written.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl Outbox {
    /// Opens the outbox, creating the directory if necessary.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or is not writable.
    pub fn open(directory: impl Into<PathBuf>) -> Result<Self, OutboxError> {
        let directory = directory.into();
        if directory.exists() && !directory.is_dir() {
            return Err(OutboxError::NotADirectory { path: directory });
        }

        // Use a fixed name, so that the next start removes a probe file left by a crash.
        let probe = directory.join(".probe.part");
        let result = fs::create_dir_all(&directory)
            .and_then(|()| write_or_remove(&probe, b"probe", remove_if_exists));

        match result {
            Ok(()) => Ok(Self {
                directory,
                is_shared: false,
                failure: watch::Sender::new(None),
            }),
            Err(source) => Err(OutboxError::Write {
                path: directory,
                source,
            }),
        }
    }

    /// Sets whether several writers may store the same e-mail at once. If so, each write uses a
    /// uniquely named temporary file. Such files are not cleaned up after a crash.
    #[must_use]
    pub fn shared(self, is_shared: bool) -> Self {
        Self { is_shared, ..self }
    }

    /// Stores an e-mail under `name`, replacing any existing file.
    ///
    /// Writes and fsyncs a temporary file, renames it, then fsyncs the directory.
    ///
    /// # Errors
    /// Fails on any I/O error, after removing the temporary file.
    pub fn put(&self, name: &str, mail: &[u8]) -> Result<(), Arc<OutboxError>> {
        let path = self.directory.join(name);
        let writer = if self.is_shared {
            format!(".{:x}", RandomState::new().hash_one(name))
        } else {
            String::new()
        };
        let temp = self.directory.join(format!(".{name}{writer}.part"));

        let commit =
            |temp: &Path| fs::rename(temp, &path).and_then(|()| sync_directory(&self.directory));
        write_or_remove(&temp, mail, commit).map_err(|source| {
            let error = Arc::new(OutboxError::Write { path, source });
            self.failure.send_replace(Some(Arc::clone(&error)));
            error
        })
    }

    /// Waits until a write fails on this outbox or one of its clones, and returns the error.
    /// Cancel-safe.
    pub async fn failed(&self) -> Arc<OutboxError> {
        let mut failure = self.failure.subscribe();
        match failure.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(error)) => Arc::clone(error),
            // Unreachable: `self` holds the sender, so the channel cannot close.
            _ => std::future::pending().await,
        }
    }

    /// Returns the outbox directory.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }
}

/// Writes and fsyncs a file, then calls `finish`. Removes the file if any step fails.
fn write_or_remove(
    path: &Path,
    bytes: &[u8],
    finish: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let written = File::create(path).and_then(|mut file| {
        file.write_all(bytes)?;
        // Without this fsync, a power failure could persist the rename but not the contents.
        file.sync_data()
    });
    written.and_then(|()| finish(path)).inspect_err(|_| {
        // Ignore cleanup errors: the file may not exist, and the original error matters more.
        let _ = fs::remove_file(path);
    })
}

/// Removes a file. A missing file is not an error, because another process may have removed it
/// first.
fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Fsyncs a directory to make a rename durable.
fn sync_directory(directory: &Path) -> io::Result<()> {
    // `File::open` cannot open a directory on Windows. On Windows, a power cut can therefore undo
    // the latest renames.
    if cfg!(unix) {
        File::open(directory)?.sync_data()
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(directory: &Path) -> Vec<std::ffi::OsString> {
        fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect()
    }

    #[test]
    fn put_overwrites_existing_file_and_leaves_no_temp_file() {
        let directory = tempfile::tempdir().unwrap();
        let outbox = Outbox::open(directory.path().join("new/nested/directory")).unwrap();
        outbox.put("order-1.eml", b"first").unwrap();
        outbox.put("order-1.eml", b"second").unwrap();
        assert_eq!(names(outbox.directory()), ["order-1.eml"]);
        assert_eq!(
            fs::read(outbox.directory().join("order-1.eml")).unwrap(),
            b"second"
        );
    }

    #[tokio::test]
    async fn outbox_reports_a_failed_write_and_removes_the_temp_file() {
        let directory = tempfile::tempdir().unwrap();
        // A directory at the target path makes the rename fail.
        fs::create_dir(directory.path().join("order-1.eml")).unwrap();
        let outbox = Outbox::open(directory.path()).unwrap();
        let error = outbox.put("order-1.eml", b"mail").unwrap_err();
        assert!(error.to_string().contains("order-1.eml: "), "{error}");
        assert_eq!(outbox.failed().await.to_string(), error.to_string());
        assert_eq!(names(directory.path()), ["order-1.eml"]);
    }

    #[test]
    fn open_fails_if_the_outbox_path_is_a_regular_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("file");
        fs::write(&file, "").unwrap();
        let error = Outbox::open(&file).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("outbox: {} is a file; expected a directory", file.display())
        );
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn open_rejects_an_unwritable_directory() {
        // Even root cannot create files in /proc.
        let error = Outbox::open("/proc/self").unwrap_err();
        assert!(
            error
                .to_string()
                .starts_with("outbox: cannot write /proc/self: "),
            "{error}"
        );
    }
}
