//! Replaces the files of a stopped journal with a verified copy, so that a crash leaves the old or
//! the new store.
//!
//! The copy is collected in `incoming`, below a work directory in the store's directory. It
//! replaces the store in two steps. A marker file in the work directory names the current step, so
//! that a restart can finish it.

use std::io;
use std::path::{Path, PathBuf};

use corriere_broker_store::fs::{FileSystem, OpenMode};

use super::directory::Directory;
use crate::directory::{CHECKPOINT_PATH, JOURNAL_DIRECTORY};

const REMOVING_MARKER: &str = "removing-old-store";
/// The marker of the second step.
pub const MOVING_MARKER: &str = "moving-new-store";

/// The replacement of a store. All methods block.
///
/// Call [`prepare`](Self::prepare), write and fsync the files in [`incoming`](Self::incoming), and
/// then call [`commit`](Self::commit). Call [`resume`](Self::resume) before opening the store.
#[derive(Debug)]
pub struct Replacement<'a> {
    files: &'a dyn FileSystem,
    root: &'a Path,
    work: PathBuf,
}

impl<'a> Replacement<'a> {
    /// Creates a handle for the store in `root`. `work` is the name of the work directory.
    #[must_use]
    pub fn new(files: &'a dyn FileSystem, root: &'a Path, work: &str) -> Self {
        Self {
            files,
            root,
            work: root.join(work),
        }
    }

    /// Returns the directory of the copy.
    #[must_use]
    pub fn incoming(&self) -> PathBuf {
        self.work.join("incoming")
    }

    /// Removes the files of an interrupted copy.
    ///
    /// # Errors
    /// Fails if an earlier replacement is unfinished, because its files may be the only store.
    pub fn prepare(&self) -> io::Result<()> {
        if self.is_unfinished()? {
            return Err(io::Error::other(
                "the installation of the previous snapshot is unfinished",
            ));
        }
        self.remove_store(&self.incoming())
    }

    /// Replaces the store with the copy.
    ///
    /// # Errors
    /// Returns the underlying I/O error. After [`resume`](Self::resume), the store is the old or
    /// the new one.
    pub fn commit(&self) -> io::Result<()> {
        for directory in store_directories(&self.incoming()) {
            self.files.sync_directory(&directory)?;
        }
        self.files
            .open(&self.work.join(REMOVING_MARKER), OpenMode::OpenOrCreate)?;
        self.resume()
    }

    /// Finishes the replacement, if it has been committed.
    ///
    /// # Errors
    /// Returns the underlying I/O error.
    pub fn resume(&self) -> io::Result<()> {
        let (files, work) = (self.files, &self.work);
        // Each step first syncs its marker, because the process that created the marker may not
        // have.
        if self.has_marker(REMOVING_MARKER)? {
            files.sync_directory(work)?;
            self.remove_store(self.root)?;
            files.rename(&work.join(REMOVING_MARKER), &work.join(MOVING_MARKER))?;
        }

        if self.has_marker(MOVING_MARKER)? {
            files.sync_directory(work)?;
            for (from, to) in store_directories(&self.incoming())
                .iter()
                .zip(store_directories(self.root))
            {
                for file in files.list(from)? {
                    files.rename(&from.join(&file.name), &to.join(&file.name))?;
                }
                files.sync_directory(&to)?;
                files.sync_directory(from)?;
            }
            files.remove(&work.join(MOVING_MARKER))?;
            files.sync_directory(work)?;
        }
        Ok(())
    }

    /// Returns whether a replacement has been committed, but has not finished.
    pub(super) fn is_unfinished(&self) -> io::Result<bool> {
        Ok(self.has_marker(REMOVING_MARKER)? || self.has_marker(MOVING_MARKER)?)
    }

    /// Checks that files can be moved into the store, whose subdirectories may be on other disks.
    pub(super) fn check_renames(&self) -> io::Result<()> {
        const PROBE: &str = "probe.new";
        for (from, to) in store_directories(&self.incoming())
            .iter()
            .zip(store_directories(self.root))
        {
            self.files.create_directory(&to)?;
            self.files.open(&from.join(PROBE), OpenMode::OpenOrCreate)?;
            self.files.rename(&from.join(PROBE), &to.join(PROBE))?;
            self.files.remove(&to.join(PROBE))?;
        }
        Ok(())
    }

    /// Finishes a committed replacement, and removes the work directory with any copy that was not
    /// committed.
    pub(super) fn finish(&self) -> io::Result<()> {
        self.resume()?;
        let [journal, checkpoint] = store_directories(&self.incoming());
        for directory in [journal, checkpoint, self.incoming(), self.work.clone()] {
            match self.remove_files(&directory) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.and_then(|()| self.files.remove_directory(&directory))?,
            }
        }
        Ok(())
    }

    fn has_marker(&self, marker: &str) -> io::Result<bool> {
        match self.files.list(&self.work) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            listed => Ok(listed?.iter().any(|file| file.name == marker)),
        }
    }

    /// Leaves the directories of the store in `root` empty.
    fn remove_store(&self, root: &Path) -> io::Result<()> {
        for directory in store_directories(root) {
            self.files.create_directory(&directory)?;
            self.remove_files(&directory)?;
        }
        // The recorded deliveries would apply to other messages with the same ids.
        match self.files.remove(&Directory::new(root).attempts()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => self.files.sync_directory(root),
        }
    }

    fn remove_files(&self, directory: &Path) -> io::Result<()> {
        for file in self.files.list(directory)? {
            self.files.remove(&directory.join(file.name))?;
        }
        self.files.sync_directory(directory)
    }
}

/// Returns the directories of the segments and of the checkpoint of the store in `root`.
#[must_use]
pub fn store_directories(root: &Path) -> [PathBuf; 2] {
    let mut checkpoint = root.join(CHECKPOINT_PATH);
    checkpoint.pop();
    [root.join(JOURNAL_DIRECTORY), checkpoint]
}

impl Directory {
    /// Returns the replacement of this store with a backup.
    pub(crate) fn restoration<'a>(&'a self, files: &'a dyn FileSystem) -> Replacement<'a> {
        Replacement::new(files, self.root(), "unfinished-restore")
    }
}
