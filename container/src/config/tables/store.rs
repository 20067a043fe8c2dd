//! `[broker.store]`: message store settings.

use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use config::Value;

use crate::config::reader::TableReader;
use crate::config::schema::{KeySchema, Kind};
use crate::config::{ConfigError, Setting, value};

const FILE_LENGTHS: std::ops::RangeInclusive<u64> = 16 << 10..=1 << 30;
const DEFAULT_FILE_LENGTH: u64 = 32 << 20;
const DEFAULT_LEASE_DURATION: Duration = Duration::from_secs(10);
/// The names of the files and subdirectories that the store reserves in its directory.
const RESERVED_NAMES: [&str; 5] = ["lock", "attempts", "journal", "kr-store", "tmp-storage"];
/// The configuration keys that apply only to a journal. They have no meaning for a SQL store without one.
const JOURNAL_KEYS: [&str; 8] = [
    "sync_on_write",
    "max_file_length",
    "store_limit",
    "ack_sync",
    "checkpoint_size",
    "cleanup_interval",
    "archive_data_logs",
    "directory_archive",
];

pub(super) const DIRECTORY: Kind = Kind::Text("a directory path");
pub(super) const SYNC_ON_WRITE: KeySchema = KeySchema::new(
    "sync_on_write",
    Kind::Boolean,
    "Whether persistent sends, commits and prepares are fsynced before they are confirmed. If \
     `false`, they are confirmed once written, and a power failure can lose the last 100 ms of them.",
);
const NO_INDEX_FILE: &str = "the index has a fixed layout";

/// The keys of `[broker.store]`. For compatibility, they include the options of ActiveMQ's original AMQ
/// message store.
pub(super) const KEYS: &[KeySchema] = &[
    KeySchema::new(
        "url",
        Kind::Text("a database URL"),
        "The database in which the broker stores messages: `postgres://…`, `mysql://…` or `sqlite:FILE`. \
         Requires the Cargo feature for the database. If unset, the broker uses its journal.",
    )
    .equivalent("`jdbcPersistenceAdapter`, `dataSource`"),
    KeySchema::new(
        "journaled",
        Kind::Boolean,
        "Whether a journal in `data_directory` confirms writes, and only unconsumed messages are written to \
         the database at each checkpoint. Cannot be combined with `broker.standby`.",
    )
    .default("false")
    .equivalent("`journaledJDBC`"),
    KeySchema::new(
        "lease_duration",
        Kind::Duration { may_be_zero: false },
        "How long the database stays reserved for a broker that has stopped responding, from 1 second to 1 \
         hour. A longer lease tolerates a slower database, but delays a takeover or a restart after a crash.",
    )
    .default("\"10s\"")
    .equivalent("`lease-database-locker`"),
    KeySchema::new("directory", DIRECTORY, "Alias of `broker.data_directory`.").equivalent("`directory`"),
    KeySchema::new("sync_on_write", Kind::Boolean, "Alias of `broker.sync_on_write`.")
        .equivalent("`syncOnWrite`"),
    KeySchema::new(
        "max_file_length",
        Kind::Size { min: *FILE_LENGTHS.start(), max: Some(*FILE_LENGTHS.end()) },
        "Size of each journal segment, rounded down to a multiple of 4 KiB.",
    )
    .default("\"32MiB\"")
    .equivalent("`maxFileLength`, `journalMaxFileLength`"),
    KeySchema::new(
        "store_limit",
        Kind::Size { min: min_store_limit(*FILE_LENGTHS.start()), max: None },
        "Maximum disk space for segments, spare segments, large messages and the checkpoint. Must be at \
         least six times `max_file_length` plus 2 MiB. At the limit, \
         sends block for up to `send_timeout` and then fail, while consumers continue.",
    )
    .expecting("a size such as \"10GiB\", at least six times `max_file_length` plus 2 MiB")
    .equivalent("`storeUsage`"),
    KeySchema::new(
        "ack_sync",
        Kind::Boolean,
        "Whether acknowledgements are fsynced before they are confirmed. If `false`, a power failure \
         can lose the last 100 ms of acks, and those messages are redelivered. Has no effect when \
         `sync_on_write = false`.",
    )
    .default("false"),
    KeySchema::new(
        "checkpoint_size",
        Kind::Size { min: 1, max: None },
        "Amount of new journal data that triggers an index checkpoint. Recovery replays the journal \
         from the last checkpoint.",
    )
    .expecting("a positive size such as \"256MiB\"")
    .default("\"256MiB\""),
    KeySchema::new(
        "cleanup_interval",
        Kind::DurationOrMilliseconds { min: 1 },
        "Maximum time between checkpoints. Journal segments that are no longer needed are then \
         reused or archived.",
    )
    .default("\"30s\"")
    .equivalent("`cleanupInterval`, `checkpointInterval`"),
    KeySchema::new(
        "archive_data_logs",
        Kind::Boolean,
        "Whether journal segments that are no longer needed are archived instead of reused. The \
         broker never deletes archived segments.",
    )
    .default("false")
    .equivalent("`archiveDataLogs`"),
    KeySchema::new(
        "directory_archive",
        Kind::Text("a directory path that the store does not already use"),
        "The archive directory. A relative path is resolved against the broker's directory. Segments \
         are copied if it is on another file system. While it is not writable, segments stay in the \
         journal and count towards `store_limit`.",
    )
    .default("\"archive\"")
    .equivalent("`directoryArchive`"),
    KeySchema::ignored("use_nio", "the store always uses positional I/O").equivalent("`useNIO`"),
    KeySchema::ignored("persistent_index", "the index is always written at checkpoints")
        .equivalent("`persistentIndex`"),
    KeySchema::ignored(
        "max_checkpoint_message_add_size",
        "transactions of any size are written incrementally",
    )
    .equivalent("`maxCheckpointMessageAddSize`"),
    KeySchema::ignored("index_bin_size", NO_INDEX_FILE).equivalent("`indexBinSize`"),
    KeySchema::ignored("index_key_size", NO_INDEX_FILE).equivalent("`indexKeySize`"),
    KeySchema::ignored("index_page_size", NO_INDEX_FILE).equivalent("`indexPageSize`"),
];

/// The message store settings, from `[broker.store]` and the store-related keys of `[broker]`.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct StoreConfig {
    /// The URL of the database that stores the messages.
    pub url: Option<Setting<String>>,
    /// Whether writes go to a local journal first and reach the database only at a checkpoint.
    pub journaled: bool,
    lease_duration: Option<Duration>,
    /// The directory in which the broker creates its store directory. If this field and `url` are `None`,
    /// messages are held only in memory.
    pub data_directory: Option<Setting<PathBuf>>,
    /// Whether a persistent send waits for fsync before it completes.
    pub sync_on_write: Option<bool>,
    /// Size of each journal segment, in bytes.
    pub max_file_length: Option<u64>,
    /// Maximum disk space for the journal, in bytes.
    pub store_limit: Option<u64>,
    /// Whether an acknowledgement waits for fsync before it completes. Has no effect when
    /// `sync_on_write = false`.
    pub ack_sync: Option<bool>,
    /// Amount of new journal data that triggers a checkpoint, in bytes.
    pub checkpoint_size: Option<u64>,
    /// Maximum time between checkpoints. Each checkpoint also reclaims unused segments.
    pub cleanup_interval: Option<Duration>,
    /// Whether journal segments that are no longer needed are moved to the archive directory instead of being
    /// reused.
    pub archive_data_logs: Option<bool>,
    /// The directory for archived journal segments. A relative path is resolved against the broker's store
    /// directory.
    pub directory_archive: Option<PathBuf>,
    /// Whether the `[broker.store]` table is present.
    pub is_present: bool,
    /// The settings that cannot take effect, each with a description of the prerequisite that it lacks.
    pub(crate) unmet_requirements: Vec<Setting<&'static str>>,
}

impl StoreConfig {
    /// Returns the duration of the broker's lease on the database.
    #[must_use]
    pub fn lease_duration(&self) -> Duration {
        self.lease_duration.unwrap_or(DEFAULT_LEASE_DURATION)
    }

    pub(super) fn read(broker: &TableReader<'_>) -> Self {
        let mut parsed = Self {
            data_directory: broker.setting("data_directory", directory),
            sync_on_write: broker.value("sync_on_write", value::boolean),
            ..Self::default()
        };
        let Some(store) = broker.table("store") else { return parsed };
        parsed.is_present = true;
        for (name, broker_key) in [("directory", "data_directory"), ("sync_on_write", "sync_on_write")] {
            if store.values().contains_key(name) && broker.values().contains_key(broker_key) {
                store.report(ConfigError::Value {
                    location: store.location(name),
                    found: format!("also set as `broker.{broker_key}`"),
                    expected: "only one of them".to_owned(),
                });
            }
        }
        parsed.data_directory = parsed.data_directory.or_else(|| store.setting("directory", directory));
        parsed.sync_on_write = parsed.sync_on_write.or_else(|| store.value("sync_on_write", value::boolean));
        parsed.max_file_length = store.value("max_file_length", |value| {
            value::size(value).filter(|length| FILE_LENGTHS.contains(length))
        });
        let min = min_store_limit(parsed.max_file_length.unwrap_or(DEFAULT_FILE_LENGTH));
        parsed.store_limit =
            store.value("store_limit", |value| value::size(value).filter(|limit| *limit >= min));
        parsed.ack_sync = store.value("ack_sync", value::boolean);
        parsed.checkpoint_size =
            store.value("checkpoint_size", |value| value::size(value).filter(|size| *size > 0));
        parsed.cleanup_interval = store.value("cleanup_interval", |value| {
            let milliseconds = value::integer(value).and_then(|number| u64::try_from(number).ok());
            let interval = milliseconds.map(Duration::from_millis).or_else(|| value::duration(value));
            interval.filter(|interval| !interval.is_zero())
        });
        parsed.archive_data_logs = store.value("archive_data_logs", value::boolean);
        parsed.directory_archive = store.value("directory_archive", |value| {
            directory(value).filter(|archive| is_valid_archive_path(archive))
        });
        parsed.read_database(broker, &store);
        parsed
    }

    fn read_database(&mut self, broker: &TableReader<'_>, store: &TableReader<'_>) {
        self.url = store.setting("url", value::string);
        self.journaled = store.value("journaled", value::boolean).unwrap_or(false);
        self.lease_duration =
            store.value("lease_duration", |value| value::duration(value).filter(|it| !it.is_zero()));
        let mut reject = |table: &TableReader<'_>, keys: &[&str], value: &'static str| {
            let present = keys.iter().filter(|key| table.values().contains_key(**key));
            self.unmet_requirements
                .extend(present.map(|key| Setting { value, location: table.location(key) }));
        };
        if !store.values().contains_key("url") {
            reject(
                store,
                &[if self.journaled { "journaled" } else { "lease_duration" }],
                "`broker.store.url`",
            );
        } else if !cfg!(feature = "sql") {
            reject(store, &["url"], "the Cargo feature `postgres`, `mysql` or `sqlite`");
        } else if !self.journaled {
            let requirement = "`broker.store.journaled = true`, because it configures the journal";
            reject(store, &JOURNAL_KEYS, requirement);
            reject(broker, &["sync_on_write"], requirement);
        } else if self.data_directory.is_none() {
            reject(store, &["journaled"], "`broker.data_directory`");
        }
    }
}

fn directory(value: &Value) -> Option<PathBuf> {
    value::string(value).filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Returns whether `archive` can be used as the archive directory. A relative path must not refer to the
/// store directory itself or start with one of the [`RESERVED_NAMES`].
fn is_valid_archive_path(archive: &Path) -> bool {
    let mut components = archive.components().filter(|component| *component != Component::CurDir);
    match components.next() {
        None => false,
        Some(Component::Normal(first)) => RESERVED_NAMES.iter().all(|reserved| first != *reserved),
        Some(_) => true,
    }
}

/// Returns the smallest valid `store_limit` for journal segments of `max_file_length` bytes.
const fn min_store_limit(max_file_length: u64) -> u64 {
    6 * max_file_length + (2 << 20)
}
