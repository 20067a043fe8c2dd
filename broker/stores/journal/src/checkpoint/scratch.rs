//! An in-memory copy of the checkpoint file, for readers that must not modify the original.

use corriere_broker_store::fs::{DataFile, OpenMode};
use redb::backends::InMemoryBackend;
use redb::{Database, ReadableDatabase, StorageBackend};

use super::error::unreadable;
use super::{CheckpointError, CheckpointPosition, extent, open_and_read, open_database, tables};
use crate::index::{Changes, Snapshot};

#[derive(Debug)]
pub(crate) struct Scratch(Database);

impl Scratch {
    pub(crate) fn empty() -> Result<Self, CheckpointError> {
        open_database(InMemoryBackend::new(), OpenMode::CreateNew).map(Self)
    }

    pub(crate) fn copy_of(
        file: &dyn DataFile,
    ) -> Result<(Self, Snapshot, CheckpointPosition), CheckpointError> {
        let (copy, mut page) = (InMemoryBackend::new(), [0; extent::PAGE_BYTES as usize]);
        copy.set_len(file.len()? / extent::PAGE_BYTES * extent::PAGE_BYTES)?;
        for offset in (0..copy.len()?).step_by(page.len()) {
            file.read_exact_at(&mut page, offset)?;
            copy.write(offset, &page)?;
        }
        Self::open(copy)
    }

    /// Verifies the `contents` of a checkpoint file that was last written at `expected`, and
    /// returns its rows.
    pub(crate) fn verify(
        contents: Vec<u8>,
        expected: CheckpointPosition,
    ) -> Result<Snapshot, CheckpointError> {
        let copy = InMemoryBackend::new();
        copy.set_len(contents.len() as u64)?;
        copy.write(0, &contents)?;
        drop(contents);
        let (_, snapshot, position) = Self::open(copy)?;
        if position != expected {
            return Err(CheckpointError::Unreadable(
                "the file has an earlier checkpoint".to_owned(),
            ));
        }
        Ok(snapshot)
    }

    fn open(
        copy: InMemoryBackend,
    ) -> Result<(Self, Snapshot, CheckpointPosition), CheckpointError> {
        let (database, snapshot, position) = open_and_read(copy)?;
        Ok((Self(database), snapshot, position))
    }

    /// Applies the index changes to the in-memory checkpoint and returns its updated contents.
    pub(crate) fn merge(
        &self,
        changes: Changes,
        position: CheckpointPosition,
    ) -> Result<Snapshot, CheckpointError> {
        let counters = changes.counters;
        tables::write(&self.0, &[(changes, position)], counters, position).map_err(unreadable)?;
        Ok(tables::read(&self.0.begin_read().map_err(unreadable)?)?.0)
    }
}
