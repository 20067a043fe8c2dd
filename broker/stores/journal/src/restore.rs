//! Replaces a stopped broker's store with a backup.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use corriere_broker_store::fs::{FileSystem, OpenMode, fill_with_zeros};
use corriere_broker_store::{Completion, MessageStore, StoreError, StoreOperation};
use corriere_core::panic::catch_panic_sync;
use thiserror::Error;

use crate::backup::reader::Reader;
use crate::directory::{CHECKPOINT_PATH, Directory};
use crate::inspect::InspectError;
use crate::replacement::{Replacement, store_directories};
use crate::replica::REPLICATION_DIRECTORY;
use crate::{JournalOptions, JournalStore, OpenError, inspect};

/// The reason why a backup was not restored.
#[derive(Debug, Error)]
pub enum RestoreError {
    /// The directory is in use, has another format or cannot be written.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The directory has a replication log.
    #[error(
        "{} belongs to a member of a replicated cluster; move the directory away first; nothing was changed",
        .0.display()
    )]
    Member(PathBuf),
    /// The backup is invalid, or could not be copied.
    #[error("{0}; nothing was changed")]
    Rejected(io::Error),
    /// The verified copy could not be moved into place.
    #[error(
        "{0}; the store may be partly replaced; correct the problem and restore the backup again"
    )]
    Interrupted(io::Error),
}

/// Replaces the store in `root` with the backup in `input`, and returns the number of stored
/// messages. The directory is created if necessary.
///
/// The backup is copied next to the store, and every message is read, before anything is replaced.
/// After a crash, the next broker finds the old or the new store. The result is a single broker's
/// store, also if the backup is a cluster's.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore(
    files: &Arc<dyn FileSystem>,
    input: impl Read,
    root: &Path,
) -> Result<u64, RestoreError> {
    let directory = Directory::new(root);
    directory.check_format(&**files)?;
    files.create_directory(root).map_err(OpenError::io(root))?;
    let _lock = directory.lock_read_only(&**files)?;
    directory.check_no_unfinished_repair(&**files)?;
    if files
        .list_non_files(root)
        .map_err(OpenError::io(root))?
        .iter()
        .any(|it| it.name == REPLICATION_DIRECTORY)
    {
        return Err(RestoreError::Member(root.to_owned()));
    }

    let replacement = directory.restoration(&**files);
    replacement.finish().map_err(OpenError::io(root))?;
    match stage(files, input, &replacement) {
        Ok(messages) => {
            replacement
                .commit()
                .and_then(|()| replacement.finish())
                .map_err(RestoreError::Interrupted)?;
            Ok(messages)
        }
        Err(error) => {
            // The next broker removes the copy if this fails.
            _ = replacement.finish();
            Err(RestoreError::Rejected(error))
        }
    }
}

/// Writes the files of a backup to a new `directory` without verifying them, so that they can be
/// repaired. Returns what is wrong with the backup as a whole, if anything.
///
/// # Errors
/// Fails if `input` is not a backup in this version's format, or if the files cannot be written.
pub fn unpack(
    files: &dyn FileSystem,
    input: impl Read,
    directory: &Path,
) -> io::Result<Option<io::Error>> {
    let reader = Reader::new(input)?;
    for path in store_directories(directory) {
        files.create_directory(&path)?;
    }
    match extract(files, reader, directory) {
        Ok(_) => Ok(None),
        // A flipped bit can give a file the name of another.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::InvalidData | io::ErrorKind::AlreadyExists
            ) =>
        {
            Ok(Some(error))
        }
        Err(error) => Err(error),
    }
}

/// Builds the verified copy, and returns the number of its messages.
fn stage(
    files: &Arc<dyn FileSystem>,
    input: impl Read,
    replacement: &Replacement<'_>,
) -> io::Result<u64> {
    replacement.prepare()?;
    replacement.check_renames()?;
    let options = extract(&**files, Reader::new(input)?, &replacement.incoming())?;
    // The checksum does not protect against a forged checkpoint, on which its parser may panic.
    let verified = catch_panic_sync(|| {
        recover(files, &options)?;
        verify(files, &options.directory)
    });
    let verified = verified.unwrap_or_else(Err);
    verified.map_err(|reason| io::Error::other(format!("cannot verify the backup: {reason}")))
}

/// Durably writes the backup's files, and returns the options with which to open them.
fn extract(
    files: &dyn FileSystem,
    mut reader: Reader<impl Read>,
    directory: &Path,
) -> io::Result<JournalOptions> {
    let mut has_checkpoint = false;
    let mut options = JournalOptions {
        max_file_length: 0,
        ..JournalOptions::new(directory)
    };
    while let Some(entry) = reader.next_entry()? {
        let file = files.open(&directory.join(&entry.path), OpenMode::CreateNew)?;
        reader.read_contents(&entry, |chunk, offset| file.write_all_at(chunk, offset))?;
        fill_with_zeros(&*file, entry.stored, entry.length)?;
        file.sync_data()?;
        has_checkpoint |= entry.path == CHECKPOINT_PATH && entry.length > 0;
        if entry.is_segment {
            options.max_file_length = options.max_file_length.max(entry.length);
        }
    }
    if !has_checkpoint {
        return Err(io::Error::other("the backup has no checkpoint"));
    }
    Ok(options)
}

/// Recovers the copy as after a crash, and removes what it knows about a cluster.
fn recover(files: &Arc<dyn FileSystem>, options: &JournalOptions) -> Result<(), String> {
    let store =
        JournalStore::open_stepwise(Arc::clone(files), options.clone()).map_err(describe)?;
    remove_replica_facts(&store)
        .and_then(|()| store.close())
        .map_err(|error| error.to_string())
}

fn remove_replica_facts(store: &JournalStore) -> Result<(), StoreError> {
    let mut removals = Vec::new();
    for fact in store.contents()?.facts {
        if fact.is_replica_state() {
            removals.push(StoreOperation::DeleteFact(fact.key));
        }
    }
    if removals.is_empty() {
        return Ok(());
    }

    let (sender, result) = mpsc::channel();
    store.write(
        removals.into(),
        Completion::new(move |outcome| _ = sender.send(outcome)),
    );
    store.step();

    // A batch is left waiting only for space.
    result.try_recv().unwrap_or_else(|_| {
        Err(StoreError::Full {
            reason: "no space on the disk".into(),
        })
    })
}

fn verify(files: &Arc<dyn FileSystem>, directory: &Path) -> Result<u64, String> {
    let report = inspect::verify_messages(files, directory).map_err(|error| match error {
        InspectError::Open(error) => describe(error),
        other => other.to_string(),
    })?;
    match report.findings.first() {
        Some(finding) => Err(finding.to_string()),
        None => Ok(report.messages),
    }
}

/// Leaves out the advice to repair the copy, which is about to be removed.
fn describe(error: OpenError) -> String {
    match error {
        OpenError::Corrupt { file, reason, .. } | OpenError::Missing { file, reason, .. } => {
            format!("{}: {reason}", file.display())
        }
        other => other.to_string(),
    }
}
