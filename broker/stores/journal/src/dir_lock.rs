//! Keeps a data directory to one writer, whatever an operator deletes or replaces.
//!
//! | Lock on | Excludes |
//! | --- | --- |
//! | The directory itself | Every process on this machine, even if all files are deleted |
//! | The file `lock`, which names its holder | Other machines, also while the store is being created |
//! | The checkpoint | Other machines after `lock` has been deleted, because no store opens without its checkpoint |
//!
//! Windows cannot lock a directory, but there nobody can delete or replace `lock` while it is held.
//!
//! No lock helps if the directory is renamed, or is replaced with a copy that another process then
//! opens. The store therefore checks that its open files are still in place before it confirms a
//! write, and before it creates, renames or deletes a file. It fails if they are not.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corriere_broker_store::fs::{DataFile, Lock};
use parking_lot::Mutex;

use super::directory::Directory;

/// This process's locks on the data directory.
#[derive(Debug)]
pub(crate) struct DirLock {
    /// Empty once the locks have been released.
    locks: Mutex<Vec<Box<dyn Lock>>>,
    checkpoint: Arc<dyn DataFile>,
    checkpoint_path: PathBuf,
    /// Set when this process loses ownership of the directory. Prevents further writes.
    crashed: Arc<AtomicBool>,
}

impl DirLock {
    /// Takes ownership of `locks`: the lock of `checkpoint`, followed by the result of
    /// [`Directory::lock`].
    pub(crate) fn new(
        directory: &Directory,
        locks: Vec<Box<dyn Lock>>,
        checkpoint: Arc<dyn DataFile>,
        crashed: &Arc<AtomicBool>,
    ) -> Self {
        Self {
            locks: Mutex::new(locks),
            checkpoint,
            checkpoint_path: directory.checkpoint(),
            crashed: Arc::clone(crashed),
        }
    }

    /// Checks that the directory's path still leads to the store that this process has locked.
    ///
    /// # Errors
    /// Fails if the checkpoint or a directory above it was removed or replaced. The store cannot
    /// recover from this error.
    pub(crate) fn check(&self) -> io::Result<()> {
        self.check_same_file(&*self.checkpoint, &self.checkpoint_path)
    }

    /// Checks that `path` still refers to `file`.
    ///
    /// # Errors
    /// See [`DirLock::check`].
    pub(crate) fn check_same_file(&self, file: &dyn DataFile, path: &Path) -> io::Result<()> {
        // An I/O error does not prove that the file is gone.
        if file.is_at(path).unwrap_or(true) {
            return Ok(());
        }
        self.crashed.store(true, Ordering::Release);
        Err(io::Error::other(format!(
            "{} was removed or replaced while in use: further writes would be lost on restart",
            path.display()
        )))
    }

    pub(crate) fn is_released(&self) -> bool {
        self.locks.lock().is_empty()
    }

    pub(crate) fn release(&self) {
        self.locks.lock().clear();
    }
}
