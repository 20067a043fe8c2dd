//! Sets the files of a damaged member aside, so that it can start again without data. All functions
//! block.
//!
//! The files move to `damaged-N` within the node's directory, which may be a mount point. They keep
//! their layout, so that `corriere store` can read them. A marker exists until all have moved,
//! because a node must never start with only some of them. The marker holds the reason, and moves
//! last.
//!
//! The files of one repair replace those of the previous one, so that a failing disk does not fill
//! up. Only those of a member that the leader has contradicted stay, because they hold messages
//! that no other member has.

use std::io;
use std::path::{Path, PathBuf};

use corriere_broker_journal::replica::{REPLICATION_DIRECTORY, store_directories};
use corriere_broker_store::fs::{FileSystem, LockError, OpenMode};

use crate::Error;

const DIRECTORY_PREFIX: &str = "damaged-";
/// Followed by the name of the target directory, the name of the marker.
const MARKER_PREFIX: &str = "moving-to-";
const REASON_FILE: &str = "reason.txt";
/// The start of the reason of files that are never replaced.
pub(crate) const CONTRADICTED: &str = "it has applied entries that the leader";

/// Returns the numbers of the directories in `root` that hold files which were set aside.
pub(crate) fn list(files: &dyn FileSystem, root: &Path) -> io::Result<Vec<u32>> {
    let entries = files.list_non_files(root)?;
    Ok(entries
        .iter()
        .filter_map(|it| it.name.strip_prefix(DIRECTORY_PREFIX)?.parse().ok())
        .collect())
}

/// Returns the size of the files that the next [`set_aside`] deletes, in bytes.
pub(crate) fn replaceable_bytes(files: &dyn FileSystem, root: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for earlier in replaceable(files, root)? {
        for directory in journal_directories(files, &earlier)? {
            bytes += files
                .list(&directory)?
                .iter()
                .map(|file| file.length)
                .sum::<u64>();
        }
    }
    Ok(bytes)
}

/// Moves the closed journals in `root` to a new directory, and returns that directory. Deletes the
/// files of earlier repairs, so another member must have verified its copy.
pub(crate) fn set_aside(
    files: &dyn FileSystem,
    root: &Path,
    reason: &str,
) -> Result<PathBuf, Error> {
    while_locked(files, root, || {
        let last = list(files, root)?.into_iter().max().unwrap_or(0);
        let name = format!("{DIRECTORY_PREFIX}{}", u64::from(last) + 1);
        for earlier in replaceable(files, root)? {
            match delete(files, &earlier) {
                Ok(()) => tracing::warn!(
                    "deleted {}, which an earlier repair had left",
                    earlier.display()
                ),
                Err(error) => tracing::warn!(%error, "cannot delete {}", earlier.display()),
            }
        }
        let marker = files.open(
            &root.join(format!("{MARKER_PREFIX}{name}")),
            OpenMode::OpenOrCreate,
        )?;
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

fn replaceable(files: &dyn FileSystem, root: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for name in subdirectories(files, root)? {
        let directory = root.join(&name);
        if name
            .strip_prefix(DIRECTORY_PREFIX)
            .is_some_and(|number| number.parse::<u32>().is_ok())
            && read_reason(files, &directory)
                .is_ok_and(|it| !it.starts_with(CONTRADICTED.as_bytes()))
        {
            found.push(directory);
        }
    }
    Ok(found)
}

fn read_reason(files: &dyn FileSystem, directory: &Path) -> io::Result<Vec<u8>> {
    let file = files.open(&directory.join(REASON_FILE), OpenMode::ReadOnly)?;
    let mut reason = vec![0; file.len()? as usize];
    file.read_exact_at(&mut reason, 0).map(|()| reason)
}

/// Returns the names of the directories in `parent`. Links are left out, because they may lead
/// anywhere.
fn subdirectories(files: &dyn FileSystem, parent: &Path) -> io::Result<Vec<String>> {
    let entries = files.list_non_files(parent)?.into_iter();
    Ok(entries
        .filter(|it| it.kind == "a directory")
        .map(|it| it.name)
        .collect())
}

/// Returns the directories that [`set_aside`] has created in `target`, each before those in it.
fn journal_directories(files: &dyn FileSystem, target: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found: Vec<_> = subdirectories(files, target)?
        .iter()
        .map(|name| target.join(name))
        .collect();
    found
        .retain(|it| store_directories(target).contains(it) || it.ends_with(REPLICATION_DIRECTORY));
    let mut visited = 0;
    while let Some(parent) = found.get(visited).cloned() {
        found.extend(
            subdirectories(files, &parent)?
                .iter()
                .map(|name| parent.join(name)),
        );
        visited += 1;
    }
    Ok(found)
}

/// Deletes what [`set_aside`] has moved to `target`, unless `corriere store` is reading it. The
/// reason goes last, so that the next repair can finish the work.
fn delete(files: &dyn FileSystem, target: &Path) -> io::Result<()> {
    if let Err(error @ LockError::Held { .. }) = files.lock_read_only(&target.join("lock")) {
        return Err(io::Error::other(error));
    }
    for directory in journal_directories(files, target)?.iter().rev() {
        for file in files.list(directory)? {
            files.remove(&directory.join(file.name))?;
        }
        files.sync_directory(directory)?;
        files.remove_directory(directory)?;
    }
    // `corriere store` leaves a lock in a directory that it has inspected.
    if files.list(target)?.iter().any(|file| file.name == "lock") {
        files.remove(&target.join("lock"))?;
    }
    files.remove(&target.join(REASON_FILE))?;
    files.sync_directory(target)?;
    files.remove_directory(target)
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
    let lock = files.lock(
        &root.join("lock"),
        "a member that is setting its files aside",
    );
    let _lock = lock.map_err(|error| failed(io::Error::other(error)))?;
    work().map_err(failed)
}

fn finish(files: &dyn FileSystem, root: &Path, name: &str) -> io::Result<()> {
    let target = root.join(name);
    files.sync_directory(root)?;
    files.create_directory(&target)?;
    for (from, to) in store_directories(root)
        .iter()
        .zip(store_directories(&target))
    {
        move_files(files, from, &to)?;
    }
    move_files(
        files,
        &root.join(REPLICATION_DIRECTORY),
        &target.join(REPLICATION_DIRECTORY),
    )?;
    files.rename(
        &root.join(format!("{MARKER_PREFIX}{name}")),
        &target.join(REASON_FILE),
    )?;
    files.sync_directory(&target)?;
    files.sync_directory(root)
}

/// Moves the files in and below `from`, and leaves its directories empty.
fn move_files(files: &dyn FileSystem, from: &Path, to: &Path) -> io::Result<()> {
    let listed = match files.list(from) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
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
        move_files(
            files,
            &from.join(&directory.name),
            &to.join(&directory.name),
        )?;
    }
    files.sync_directory(to)?;
    files.sync_directory(from)
}
