//! The interface of the table in which the instances of a service share their history.

use std::fmt::Debug;
use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::Timestamp;

use super::Record;

/// A table of records. Each record gets an id, which is higher than the ids of earlier records.
///
/// Each method has a time limit, is cancel safe, and connects if necessary.
#[async_trait]
pub trait HistoryTable: Debug + Send + Sync {
    /// Connects unless the connection works. It then checks that the table can be read, and creates
    /// the table if it is missing.
    async fn connect(&self) -> Result<()>;

    /// Inserts `records`. After an error, they may or may not have been inserted.
    async fn insert(&self, records: &[Arc<Record>]) -> Result<()>;

    /// Deletes some of the records that have expired or are too many. Returns whether more of them
    /// may be left.
    async fn prune(&self, now: Timestamp) -> Result<bool>;

    /// Reads a part of one listener's records.
    async fn scan(&self, listener: &str, scan: &Scan) -> Result<Candidates>;

    /// Returns the newest `limit` records of any listener that have `key_hash`, with their ids.
    async fn find(&self, key_hash: i64, limit: usize) -> Result<Vec<(u64, Arc<Record>)>>;

    /// Returns the time of the oldest record of `listener`, or of any listener if it is `None`.
    async fn oldest(&self, listener: Option<&str>) -> Result<Option<Timestamp>>;

    /// Closes the connection until it is needed again.
    async fn disconnect(&self);
}

/// A request for the records of a listener, newest first.
#[derive(Clone, Debug)]
pub struct Scan {
    /// The id below which to begin.
    pub before: u64,
    /// The maximum number of records to examine.
    pub max_examined: usize,
    /// The maximum number of records to return.
    pub limit: usize,
    /// A text that every wanted record contains. The table may leave out a record without that
    /// text, unless the record's payload was dropped.
    pub required_text: Option<String>,
    /// Whether a payload may have `required_text` in JSON's `\u00` escapes.
    pub may_be_escaped: bool,
}

/// The answer to a [`Scan`].
#[derive(Debug, Default)]
pub struct Candidates {
    /// The records with their ids, newest first.
    pub records: Vec<(u64, Arc<Record>)>,
    /// The number of records that were examined, but lack the required text.
    pub excluded: u64,
    /// The [`Scan::before`] with which to continue, if there may be older records.
    pub next: Option<u64>,
}
