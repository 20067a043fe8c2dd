//! Sets the files of a damaged member aside, so that it can start again without data. All functions block.
//!
//! The files move to `damaged-N` within the node's directory, which may be a mount point. They keep their layout, so
//! that `corriere store` can read them. A marker exists until all have moved, because a node must never start with
//! only some of them. The marker holds the reason, and moves last.

use std::io;
use std::path::{Path, PathBuf};

use corriere_journal::replica::{REPLICATION_DIRECTORY, store_directories};
use corriere_store::fs::{FileSystem, OpenMode};

use crate::Error;

const DIRECTORY_PREFIX: &str = "damaged-";
/// Followed by the name of the target directory, the name of the marker.
const MARKER_PREFIX: &str = "moving-to-";
const REASON_FILE: &str = "reason.txt";

/// Returns the numbers of the directories in `root` that hold files which were set aside.
pub(crate) fn list(files: &dyn FileSystem, root: &Path) -> io::Result<Vec<u32>> {
    let entries = files.list_non_files(root)?;
    Ok(entries.iter().filter_map(|it| it.name.strip_prefix(DIRECTORY_PREFIX)?.parse().ok()).collect())
}

/// Moves the closed journals in `root` to a new directory, and returns that directory.
pub(crate) fn set_aside(files: &dyn FileSystem, root: &Path, reason: &str) -> Result<PathBuf, Error> {
    while_locked(files, root, || {
        let last = list(files, root)?.into_iter().max().unwrap_or(0);
        let name = format!("{DIRECTORY_PREFIX}{}", u64::from(last) + 1);
        let marker = files.open(&root.join(format!("{MARKER_PREFIX}{name}")), OpenMode::OpenOrCreate)?;
        marker.write_all_at(format!("{reason}\n").as_bytes(), 0)?;
        marker.sync_data()?;
        drop(marker);
        finish(files, root, &name)?;
        Ok(root.join(name))
    })
}

/// Finishes a [`set_aside`] that was interrupted, if any.
pub(super) fn resume(files: &dyn FileSystem, root: &Path) -> Result<(), Error> {
    // A directory that cannot be listed is new, or cannot be opened either.
    for file in files.list(root).unwrap_or_default() {
        if let Some(name) = file.name.strip_prefix(MARKER_PREFIX) {
            while_locked(files, root, || finish(files, root, name))?;
        }
    }
    Ok(())
}

fn while_locked<T>(
    files: &dyn FileSystem,
    root: &Path,
    work: impl FnOnce() -> io::Result<T>,
) -> Result<T, Error> {
    let failed = |error: io::Error| {
        Error::Io(format!(
            "cannot set the damaged files in {} aside: {error}; move the directory away and restart this member",
            root.display()
        ))
    };
    let lock = files.lock(&root.join("lock"), "a member that is setting its files aside");
    let _lock = lock.map_err(|error| failed(io::Error::other(error)))?;
    work().map_err(failed)
}

fn finish(files: &dyn FileSystem, root: &Path, name: &str) -> io::Result<()> {
    let target = root.join(name);
    files.sync_directory(root)?;
    files.create_directory(&target)?;
    for (from, to) in store_directories(root).iter().zip(store_directories(&target)) {
        move_files(files, from, &to)?;
    }
    move_files(files, &root.join(REPLICATION_DIRECTORY), &target.join(REPLICATION_DIRECTORY))?;
    files.rename(&root.join(format!("{MARKER_PREFIX}{name}")), &target.join(REASON_FILE))?;
    files.sync_directory(&target)?;
    files.sync_directory(root)
}

/// Moves the files in and below `from`, and leaves its directories empty.
fn move_files(files: &dyn FileSystem, from: &Path, to: &Path) -> io::Result<()> {
    let listed = match files.list(from) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(());
        }
        listed => listed?,
    };
    files.create_directory(to)?;
    for file in listed {
        // A preallocated segment holds no data, and the new journal needs its space.
        if file.name.starts_with("spare-") {
            files.remove(&from.join(&file.name))?;
        } else {
            files.rename(&from.join(&file.name), &to.join(&file.name))?;
        }
    }
    for directory in files.list_non_files(from)? {
        move_files(files, &from.join(&directory.name), &to.join(&directory.name))?;
    }
    files.sync_directory(to)?;
    files.sync_directory(from)
}
