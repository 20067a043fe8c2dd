//! Copies a journal's files from the leader to another member, one chunk at a time.
//!
//! The receiver collects the files in `replication/incoming` and verifies them there, before they
//! replace its own.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use corriere_broker_journal::JournalOptions;
use corriere_broker_journal::replica::{
    CHECKPOINT_PATH, Export, ExportedFile, JOURNAL_DIRECTORY, REPLICATION_DIRECTORY, Replacement,
};
use corriere_broker_store::MessageStore;
use corriere_broker_store::fs::{FileSystem, OpenMode};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use super::journal::{self, blocking};
use super::space::free_bytes;
use super::state::State;
use crate::error::Error;
use crate::types::SnapshotMeta;

const CHUNK_BYTES: u64 = 1 << 20;

/// A part of a file.
#[derive(Serialize, Deserialize)]
pub(crate) struct Chunk {
    /// The name of a file in the journal's directory, or `None` for the checkpoint.
    name: Option<String>,
    file_length: u64,
    offset: u64,
    data: Bytes,
}

impl Chunk {
    pub(crate) fn bytes(&self) -> u64 {
        self.data.len() as u64
    }
}

/// A snapshot that is being sent.
pub(crate) struct Outgoing {
    files: Arc<dyn FileSystem>,
    export: Export,
    /// The position of the current file. The checkpoint follows the files of `export`.
    position: usize,
    offset: u64,
}

impl Outgoing {
    pub(super) fn new(files: Arc<dyn FileSystem>, export: Export) -> Self {
        Self {
            files,
            export,
            position: 0,
            offset: 0,
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.export.checkpoint.len() as u64
            + self.export.files.iter().map(|file| file.used).sum::<u64>()
    }

    pub(crate) async fn next_chunk(&mut self) -> io::Result<Option<Chunk>> {
        let offset = self.offset;
        let (chunk, used) = match self.export.files.get(self.position) {
            Some(ExportedFile { path, used, length }) => {
                let name = path
                    .file_name()
                    .map(|name| name.to_string_lossy().into_owned());
                let (files, path) = (Arc::clone(&self.files), path.clone());
                let mut data = vec![0; CHUNK_BYTES.min(used - offset) as usize];
                let read = blocking(move || {
                    files
                        .open(&path, OpenMode::ReadOnly)?
                        .read_exact_at(&mut data, offset)
                        .map(|()| data)
                });
                (
                    Chunk {
                        name,
                        file_length: *length,
                        offset,
                        data: read.await?.into(),
                    },
                    *used,
                )
            }
            None if self.position == self.export.files.len() => {
                let length = self.export.checkpoint.len() as u64;
                let data = &self.export.checkpoint
                    [offset as usize..length.min(offset + CHUNK_BYTES) as usize];
                (
                    Chunk {
                        name: None,
                        file_length: length,
                        offset,
                        data: Bytes::copy_from_slice(data),
                    },
                    length,
                )
            }
            None => return Ok(None),
        };
        self.offset += chunk.data.len() as u64;
        if self.offset == used {
            (self.position, self.offset) = (self.position + 1, 0);
        }
        Ok(Some(chunk))
    }
}

/// A snapshot that is being received.
pub(crate) struct Incoming {
    files: Arc<dyn FileSystem>,
    /// The options of the node's own journal.
    options: JournalOptions,
    _turn: OwnedMutexGuard<()>,
}

impl Incoming {
    /// Removes the files of an interrupted transfer. This function blocks.
    pub(super) fn new(
        files: Arc<dyn FileSystem>,
        options: JournalOptions,
        turn: OwnedMutexGuard<()>,
    ) -> io::Result<Self> {
        replacement(&*files, &options.directory).prepare()?;
        Ok(Self {
            files,
            options,
            _turn: turn,
        })
    }

    /// Fails if the disk has no room for a copy of `bytes`.
    pub(crate) async fn check_space(&self, bytes: u64) -> io::Result<()> {
        let directory = self.options.directory.clone();
        match blocking(move || free_bytes(&directory)).await {
            Some(free) if free < bytes => Err(io::Error::other(format!(
                "a snapshot of {} MiB does not fit on the disk; free some space or consume messages",
                bytes.div_ceil(1 << 20)
            ))),
            _ => Ok(()),
        }
    }

    pub(crate) async fn write(
        &self,
        Chunk {
            name,
            file_length,
            offset,
            data,
        }: Chunk,
    ) -> io::Result<()> {
        let directory = replacement(&*self.files, &self.options.directory).incoming();
        let path = match name {
            None => directory.join(CHECKPOINT_PATH),
            Some(name) if Path::new(&name).file_name() == Some(name.as_ref()) => {
                directory.join(JOURNAL_DIRECTORY).join(name)
            }
            Some(name) => {
                return Err(io::Error::other(format!(
                    "invalid file name {name:?} in a snapshot"
                )));
            }
        };
        let files = Arc::clone(&self.files);
        let written = blocking(move || {
            let file = files.open(&path, OpenMode::OpenOrCreate)?;
            if offset == 0 {
                file.set_len(file_length)?;
            }
            file.write_all_at(&data, offset)?;
            // One fsync of a whole file would delay other writers of the disk.
            file.sync_data()
        });
        written.await
    }

    /// Opens the copy, reads every message, and checks that the copy is the snapshot `meta`.
    pub(crate) async fn verify(&self, meta: &SnapshotMeta) -> Result<(), Error> {
        let (files, mut options) = (Arc::clone(&self.files), self.options.clone());
        let directory = replacement(&*files, &options.directory).incoming();
        options.directory.clone_from(&directory);
        let journal =
            blocking(move || journal::open(&files, options.clone(), &options.directory, drop));
        let journal = journal.await?;
        let verified = State::verify(&journal, &directory).await;
        blocking(move || journal.close()).await.map_err(Error::io)?;
        let (state, damage) = verified?;
        if let Some(reason) = damage {
            return Err(Error::damaged(&directory, reason));
        }
        if state.meta() != *meta {
            return Err(Error::damaged(
                &directory,
                "the copy is not the announced snapshot",
            ));
        }
        Ok(())
    }

    /// Replaces the node's journal, which must be closed, with the verified copy. This method
    /// blocks.
    pub(super) fn install(self) -> io::Result<()> {
        replacement(&*self.files, &self.options.directory).commit()
    }
}

/// Returns the replacement of the journal in `root` with a snapshot.
pub(super) fn replacement<'a>(files: &'a dyn FileSystem, root: &'a Path) -> Replacement<'a> {
    Replacement::new(files, root, REPLICATION_DIRECTORY)
}
