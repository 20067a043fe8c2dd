//! The configuration of the SQL store.

use std::ops::RangeInclusive;
use std::time::Duration;

use corriere_broker_journal::JournalOptions;
use corriere_database::{DataSource, Dialect};

use super::error::{Result, SqlStoreError};

const LEASE_DURATIONS: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(3_600);

/// The configuration of a [`SqlStore`](super::SqlStore). Use [`SqlStoreOptions::new`] for the
/// defaults.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SqlStoreOptions {
    /// The database that holds the store's tables.
    pub source: DataSource,
    /// A description of this broker. It appears in the errors and logs of other brokers that find
    /// the lease taken. Default: the process id and the host name.
    pub holder: String,
    /// How long this broker's lease on the database stays valid after each renewal, from 1 s to 1
    /// h. Once the lease expires, another broker may take over. This value is also the timeout for
    /// each statement that writes to PostgreSQL or MySQL, and a transaction that takes a quarter of
    /// it counts as an outage. Default: 10 s.
    pub lease_duration: Duration,
    /// Whether other brokers are waiting to take over. If `true`, the store fails when it cannot
    /// reach the database for `lease_duration`, so that clients fail over. If `false` (the
    /// default), the store keeps trying to reconnect.
    pub has_standby: bool,
    /// The local journal that confirms writes before they reach the database. The store checkpoints
    /// to the database at least every [`cleanup_interval`](JournalOptions::cleanup_interval).
    /// Default: none.
    pub journal: Option<JournalOptions>,
}

impl SqlStoreOptions {
    /// Returns the default options for a store in the database `source`.
    #[must_use]
    pub fn new(source: DataSource) -> Self {
        let host =
            std::fs::read_to_string("/etc/hostname").map(|host| format!(" on {}", host.trim()));
        let holder = format!("process {}{}", std::process::id(), host.unwrap_or_default());
        Self {
            source,
            holder,
            lease_duration: Duration::from_secs(10),
            has_standby: false,
            journal: None,
        }
    }

    /// Checks the options without connecting to the database.
    ///
    /// # Errors
    /// Fails if the lease duration is out of range, or if a standby is combined with a journal or
    /// with SQLite.
    pub fn validate(&self) -> Result<(), SqlStoreError> {
        let problem = if !LEASE_DURATIONS.contains(&self.lease_duration) {
            "`lease_duration` must be between 1 second and 1 hour"
        } else if self.has_standby && self.journal.is_some() {
            "a journaled SQL store cannot have a standby, because the standby would miss the messages that are \
             only in the master's journal"
        } else if self.has_standby && self.source.dialect() == Dialect::Sqlite {
            "a standby requires PostgreSQL, MySQL or MariaDB, because a stalled master can keep an SQLite \
             database locked"
        } else {
            return Ok(());
        };
        Err(SqlStoreError::InvalidOptions(problem))
    }
}
