//! The stored entries through which the instances of a service coordinate.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;

use crate::lease::Leases;

/// The kind of an entry in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// The pause of a listener.
    Pause,
    /// The latest reservation under a listener's rate limit.
    Rate,
    /// Who holds the permits of a listener's `shared_concurrency`.
    Permits,
    /// The summary of an instance.
    Instance,
    /// A request that one instance sends to another instance.
    Order,
    /// The progress or the result of the request in an `Order` entry.
    Reply,
    /// A count that one instance has stored for all instances to reuse.
    Count,
    /// A record of which service owns the retries that are stored under a given name.
    RetryOwner,
    /// A record of which subscribers store their inbox keys under a given listener id.
    InboxOwners,
    /// The result of a recurring job's latest run.
    JobResult,
}

impl EntryKind {
    /// Returns the name under which the store records this kind.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Pause => "pause",
            Self::Rate => "rate",
            Self::Permits => "permits",
            Self::Instance => "instance",
            Self::Order => "order",
            Self::Reply => "reply",
            Self::Count => "count",
            Self::RetryOwner => "retry_owner",
            Self::InboxOwners => "inbox_owners",
            Self::JobResult => "job_result",
        }
    }
}

/// A snapshot of an entry.
#[derive(Debug)]
pub struct Reading {
    /// The content, or `None` if the entry is missing or has expired.
    pub content: Option<String>,
    /// The number of changes so far, which is 0 for a missing entry.
    pub version: i64,
    /// The store's time since the Unix epoch.
    pub now: Duration,
}

/// A small table in a data source, through which the instances coordinate.
///
/// Every method has a timeout, and holds no lock between two SQL statements.
#[async_trait]
pub trait ServiceStore: Leases {
    /// Returns the contents of all unexpired entries of the given `kinds`.
    async fn list(&self, kinds: &[EntryKind]) -> Result<Vec<(EntryKind, String)>>;

    /// Returns the summaries that have expired in about the last hour. Their instances have died,
    /// or have lost the data source.
    async fn list_silent_instances(&self) -> Result<Vec<String>>;

    /// Reads one entry.
    async fn read(&self, kind: EntryKind, name: &str) -> Result<Reading>;

    /// Writes an entry. If `lifetime` is given, the entry expires after that time.
    async fn put(
        &self,
        kind: EntryKind,
        name: &str,
        content: &str,
        lifetime: Option<Duration>,
    ) -> Result<()>;

    /// Writes an entry only if it still has `version` (compare and swap). Returns whether the entry
    /// was written.
    ///
    /// The written entry does not expire.
    async fn swap(&self, kind: EntryKind, name: &str, version: i64, content: &str) -> Result<bool>;

    /// Deletes an entry, if it exists.
    async fn remove(&self, kind: EntryKind, name: &str) -> Result<()>;

    /// Deletes the entries that have expired, except those of the silent instances.
    async fn remove_expired(&self) -> Result<()>;
}
