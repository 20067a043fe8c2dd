//! The methods that only a [replica](crate::replica) needs.

use std::sync::Arc;

use corriere_broker_store::{Backup, Recovered, StoreError, StoreOperation};

use super::JournalStore;
use crate::attempts::InFlight;
use crate::backup::JournalBackup;
use crate::checkpoint::Scratch;
use crate::directory::Directory;
use crate::replica::{Export, ExportedFile};

impl JournalStore {
    /// Returns the current contents of the store. Open transactions are left out.
    ///
    /// # Errors
    /// Fails if an index page cannot be read.
    pub fn contents(&self) -> Result<Recovered, StoreError> {
        let index = &mut self.core.shared_index.lock_purged().index;
        index.page_in_prepared_acks();
        index.check().map(|()| index.recovered())
    }

    /// Returns the operations that have the effect of crash recovery: they roll back the open
    /// transactions and update the messages that were in flight.
    ///
    /// # Errors
    /// Fails if an index page cannot be read.
    pub fn recovery_operations(
        &self,
        in_flight: InFlight,
    ) -> Result<Vec<StoreOperation>, StoreError> {
        self.core
            .shared_index
            .lock_current()
            .index
            .recovery_operations(in_flight)
    }

    /// Returns the size of the segments that are in use and of the large message files, in bytes.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        let segments = &self.core.segments;
        segments
            .live()
            .iter()
            .map(|segment| segment.length)
            .sum::<u64>()
            + segments
                .large_files()
                .iter()
                .map(|(_, length)| length)
                .sum::<u64>()
    }

    /// Starts the checkpoint and compaction that otherwise follow `cleanup_interval`. Does not wait
    /// for them.
    pub fn clean_up_now(&self) {
        self.core.housekeeper.request_checkpoint();
    }

    /// Makes the scrubber finish a pass at full speed, because the caller suspects damage. Does not
    /// wait for it.
    pub fn scrub_now(&self) {
        self.core.scrubber.hurry();
    }

    /// Begins a backup in which the messages `in_flight` count as delivered.
    ///
    /// # Errors
    /// Fails if the checkpoint is damaged. See also [`JournalStore::export`].
    pub fn backup_with(&self, in_flight: &InFlight) -> Result<Box<dyn Backup>, StoreError> {
        let (segments, dir_lock) = (
            Arc::clone(&self.core.segments),
            Arc::clone(&self.core.dir_lock),
        );
        // A checkpoint would write to a directory that another process may own by now.
        if dir_lock.is_released() {
            return Err(StoreError::Closed);
        }

        let export = self.export()?;
        let snapshot =
            Scratch::verify(export.checkpoint.clone(), export.position).map_err(|error| {
                let location = Directory::new(&self.core.options.directory)
                    .checkpoint()
                    .display()
                    .to_string();
                StoreError::Corrupt {
                    location,
                    reason: error.to_string(),
                }
            })?;
        Ok(Box::new(JournalBackup::new(
            segments, dir_lock, export, snapshot, in_flight,
        )))
    }

    /// Returns a copy of the store that contains every completed batch.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be written or read.
    pub fn export(&self) -> Result<Export, StoreError> {
        self.core.checkpoint()?;
        let checkpointer = self.core.checkpointer.lock();
        let checkpoint = checkpointer.checkpoint.contents();
        let checkpoint =
            checkpoint.map_err(|error| StoreError::Io(format!("checkpoint: {error}")))?;
        let segments = &self.core.segments;
        let mut files = Vec::new();
        for segment in segments.live() {
            let used = checkpointer
                .position
                .tail
                .0
                .saturating_sub(segment.base.0)
                .min(segment.length);
            files.push(ExportedFile {
                path: segment.path,
                used,
                length: segment.length,
            });
        }

        for (stored, length) in segments.large_files() {
            files.push(ExportedFile {
                path: segments.large_path(stored),
                used: length,
                length,
            });
        }

        Ok(Export {
            checkpoint,
            files,
            position: checkpointer.position,
            _pin: Arc::clone(&checkpointer.exports),
        })
    }
}
