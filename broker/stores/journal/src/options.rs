//! Journal configuration.

use std::path::PathBuf;
use std::time::Duration;

use super::format::batch::segment_bytes;

/// The configuration of a journal. Use [`JournalOptions::new`] for the defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JournalOptions {
    /// The store's directory: `<data_directory>/<broker name>`.
    pub directory: PathBuf,
    /// Segment size in bytes, from 4 KiB to 1 GiB. A message larger than a quarter of the segment
    /// size is stored in a separate file. Default: 32 MiB.
    pub max_file_length: u64,
    /// Whether sends and commits wait for an fsync. Default: `true`.
    ///
    /// If `false`, writes survive a process crash, but a power failure can lose the last 100 ms of
    /// writes.
    pub sync_on_write: bool,
    /// Whether acknowledgements wait for an fsync. Requires `sync_on_write`. Default: `false`.
    ///
    /// If `false`, acknowledgements survive a process crash, but a power failure can lose the last
    /// 100 ms of acknowledgements.
    pub ack_sync: bool,
    /// Maximum time between checkpoints. Default: 30 s.
    pub cleanup_interval: Duration,
    /// Minimum pause between two passes of the scrubber, which verifies the live data. Default: 1
    /// min.
    pub scrub_interval: Duration,
    /// The number of bytes written to the journal that triggers a checkpoint. Default: 256 MiB.
    pub checkpoint_size: u64,
    /// Maximum disk space used by the store, in bytes. Includes journal segments, spare segments,
    /// large-message files and the checkpoint. Default: unlimited.
    ///
    /// Sends block before the limit is reached, because [`JournalOptions::store_overhead`] bytes
    /// are reserved for internal use. The limit must be at least six times the segment size plus
    /// 2 MiB.
    pub store_limit: Option<u64>,
    /// Maximum number of message index entries to keep in memory. Excess entries are paged out to
    /// disk. Each in-memory entry takes about 300 bytes. Default: 32,768.
    pub resident_messages: usize,
    /// The directory in which obsolete journal segments are archived. If `None` (the default),
    /// obsolete segment files are reused for new writes.
    pub archive: Option<PathBuf>,
    /// Whether the journal is a replica. A replica keeps open transactions at recovery, and fails
    /// when the disk is full. Default: `false`.
    pub is_replica: bool,
}

impl JournalOptions {
    /// Returns the default options for a journal in `directory`.
    #[must_use]
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            max_file_length: 32 << 20,
            sync_on_write: true,
            ack_sync: false,
            cleanup_interval: Duration::from_secs(30),
            scrub_interval: Duration::from_secs(60),
            checkpoint_size: 256 << 20,
            store_limit: None,
            resident_messages: 32_768,
            archive: None,
            is_replica: false,
        }
    }

    /// Returns the number of bytes of `store_limit` that are reserved for internal use and
    /// unavailable to sends.
    ///
    /// The overhead consists of two spare segments, one segment for compaction, and one segment
    /// plus 2 MiB for the checkpoint. If the checkpoint outgrows its share, less space is available
    /// to sends.
    #[must_use]
    pub fn store_overhead(&self) -> u64 {
        3 * self.segment_bytes() + self.checkpoint_allowance()
    }

    pub(super) fn checkpoint_allowance(&self) -> u64 {
        self.segment_bytes() + (2 << 20)
    }

    pub(super) fn segment_bytes(&self) -> u64 {
        segment_bytes(self.max_file_length)
    }
}
