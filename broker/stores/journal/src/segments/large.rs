//! Files that hold the payloads of large messages.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use corriere_broker_store::StoredId;
use corriere_broker_store::fs::{DataFile, OpenMode};

use super::Segments;

impl Segments {
    /// Returns the message id and file length of each file that holds a large message's payload.
    pub(crate) fn large_files(&self) -> Vec<(StoredId, u64)> {
        self.state
            .lock()
            .large
            .iter()
            .map(|(stored, length)| (*stored, *length))
            .collect()
    }

    pub(crate) fn large_path(&self, stored: StoredId) -> PathBuf {
        self.directory.join(format!("{:016x}.large", stored.0))
    }

    /// Opens the payload file of a large message.
    pub(crate) fn large_file(&self, stored: StoredId) -> io::Result<Arc<dyn DataFile>> {
        self.open_file(&self.large_path(stored), self.mode)
    }

    /// Writes and syncs a large message file. Does not sync the directory.
    ///
    /// # Errors
    /// Returns the underlying I/O error. The partial file is removed.
    pub(crate) fn write_large(&self, stored: StoredId, bytes: &[u8]) -> io::Result<()> {
        self.check_dir_lock()?;
        let path = self.large_path(stored);
        let write = || {
            // An orphaned file with this name may exist.
            let file = self.open_file(&path, OpenMode::OpenOrCreate)?;
            file.set_len(0)?;
            file.write_all_at(bytes, 0)?;
            file.sync_data()
        };
        if let Err(error) = write() {
            let _ = self.files.remove(&path);
            return Err(error);
        }
        self.state.lock().large.insert(stored, bytes.len() as u64);
        Ok(())
    }

    /// Fsyncs the journal directory, so that newly created large message files survive a power
    /// failure.
    pub(crate) fn sync_directory(&self) -> io::Result<()> {
        self.retry_on_fd_exhaustion(|| self.files.sync_directory(&self.directory))
    }

    /// Removes the payload file of a large message, if the file exists.
    pub(crate) fn remove_large(&self, stored: StoredId) -> io::Result<()> {
        self.check_dir_lock()?;
        let removed = self.files.remove(&self.large_path(stored));
        let not_found = removed
            .as_ref()
            .err()
            .is_some_and(|error| error.kind() == io::ErrorKind::NotFound);
        if removed.is_ok() || not_found {
            self.state.lock().large.remove(&stored);
            return Ok(());
        }
        removed
    }
}
