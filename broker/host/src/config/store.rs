//! `[broker.store]`

use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use corriere_config::internal::ConfigErrorInternals;
use corriere_config::reader::TableReader;
use corriere_config::schema::{KeyKind, size};
use corriere_config::table::Table;
use corriere_config::{ConfigError, ExplicitKeys, Setting};

const MIN_FILE_LENGTH: u64 = 16 << 10;
/// The fewest segments in `store_limit`. The journal and the users' shares take up to seven.
const MIN_SEGMENTS: u64 = 12;
/// The fewest segments of the default length in `store_limit`.
const DEFAULT_SEGMENTS: u64 = 32;
const PAGE_BYTES: u64 = 4096;
/// The names of the files and subdirectories that the store reserves in its directory.
const RESERVED_NAMES: [&str; 6] = [
    "lock",
    "attempts",
    "journal",
    "kr-store",
    "tmp-storage",
    "replication",
];

/// The message store settings.
#[derive(Clone, Debug, PartialEq, Table)]
#[table(default)]
#[non_exhaustive]
pub struct StoreConfig {
    /// The keys that the table sets.
    #[key(computed = ExplicitKeys::of)]
    pub explicit: ExplicitKeys,
    /// The database in which the broker stores messages: `postgres://…`, `mysql://…` or
    /// `sqlite:FILE`. Requires the Cargo feature for the database. If unset, the broker uses its
    /// journal.
    #[key(
        expects = "a database URL",
        equivalent = "`jdbcPersistenceAdapter`, `dataSource`"
    )]
    pub url: Option<Setting<String>>,
    /// Whether a journal in `data_directory` confirms writes, and only unconsumed messages are
    /// written to the database at each checkpoint. Cannot be combined with `broker.standby`.
    #[key(default = false, equivalent = "`journaledJDBC`")]
    pub journaled: bool,
    /// How long the database stays reserved for a broker that has stopped responding, from 1 second
    /// to 1 hour. A longer lease tolerates a slower database, but delays a takeover or a restart
    /// after a crash.
    #[key(default = "10s", positive, equivalent = "`lease-database-locker`")]
    pub lease_duration: Duration,
    /// Size of each journal segment, rounded down to a multiple of 4 KiB.
    /// Outside a cluster, the default is at most 1/32 of `store_limit`. It is at most 4 MiB if
    /// `broker.data_directory` is unset.
    #[key(default = "32MiB", min = MIN_FILE_LENGTH as i64, max = 1 << 30)]
    #[key(equivalent = "`maxFileLength`, `journalMaxFileLength`")]
    pub max_file_length: u64,
    /// Maximum disk space for segments, spare segments, large messages and the checkpoint. Must be
    /// at least 12 times `max_file_length` plus 2 MiB. At the limit, sends block for up to
    /// `send_timeout` and then fail, while consumers continue.
    #[key(min = min_store_limit(MIN_FILE_LENGTH) as i64, equivalent = "`storeUsage`")]
    #[key(expects = "a size such as \"10GiB\", at least 12 times `max_file_length` plus 2 MiB")]
    pub store_limit: Option<u64>,
    /// Whether acknowledgements are fsynced before they are confirmed. If `false`, a power failure
    /// can lose the last 100 ms of acks, and those messages are redelivered. Has no effect when
    /// `sync_on_write = false`.
    #[key(default = false)]
    pub ack_sync: bool,
    /// Amount of new journal data that triggers an index checkpoint. Recovery replays the journal
    /// from the last checkpoint.
    #[key(
        default = "256MiB",
        positive,
        expects = "a positive size such as \"256MiB\""
    )]
    pub checkpoint_size: u64,
    /// Maximum time between checkpoints. Journal segments that are no longer needed are then reused
    /// or archived.
    #[key(default = "30s", kind = KeyKind::DurationOrMilliseconds { min: 1 })]
    #[key(equivalent = "`cleanupInterval`, `checkpointInterval`")]
    pub cleanup_interval: Duration,
    /// Minimum pause between two passes of the scrubber, which rereads the stored messages to find
    /// damage early. It reads at most 8 MiB per second, and pauses for at least nine times as long
    /// as the last pass took.
    #[key(default = "1m", positive)]
    pub scrub_interval: Duration,
    /// Whether journal segments that are no longer needed are archived instead of reused. The
    /// broker never deletes archived segments.
    #[key(default = false, equivalent = "`archiveDataLogs`")]
    pub archive_data_logs: bool,
    /// The archive directory. A relative path is resolved against the broker's directory. Segments
    /// are copied if it is on another file system. While it is not writable, segments stay in the
    /// journal and count towards `store_limit`.
    #[key(default = "archive", check = is_valid_archive_path, equivalent = "`directoryArchive`")]
    #[key(expects = "a directory path that the store does not already use")]
    pub directory_archive: PathBuf,
}

impl StoreConfig {
    /// Determines the effective `max_file_length`, and checks that `store_limit` has room for
    /// enough segments.
    pub(super) fn fit_segments(&mut self, broker: &TableReader<'_>, is_replicated: bool) {
        let Some(limit) = self.store_limit else {
            return;
        };
        // The members of a cluster exchange segments, and can have different limits.
        if self.explicit.get("max_file_length").is_none() && !is_replicated {
            self.max_file_length = self
                .max_file_length
                .min(limit / DEFAULT_SEGMENTS / PAGE_BYTES * PAGE_BYTES);
        }

        let minimum = min_store_limit(self.max_file_length);
        if limit < minimum {
            let reason = format!(
                "segments of {} need a limit of at least {}; raise it, or lower `broker.store.max_file_length`",
                size(self.max_file_length),
                size(minimum)
            );
            broker.report(ConfigError::invalid(
                broker.nested_location(&["store", "store_limit"]),
                reason,
            ));
            self.store_limit = None;
        }
    }
}

/// Returns whether `archive` can be used as the archive directory. A relative path must not refer
/// to the store directory itself or start with one of the [`RESERVED_NAMES`].
fn is_valid_archive_path(archive: &str) -> bool {
    let mut components = Path::new(archive)
        .components()
        .filter(|component| *component != Component::CurDir);
    match components.next() {
        None => false,
        Some(Component::Normal(first)) => RESERVED_NAMES.iter().all(|reserved| first != *reserved),
        Some(_) => true,
    }
}

/// Returns the smallest valid `store_limit` for journal segments of `max_file_length` bytes.
const fn min_store_limit(max_file_length: u64) -> u64 {
    MIN_SEGMENTS * max_file_length + (2 << 20)
}
