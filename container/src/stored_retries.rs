//! The interface to stored retries.
//!
//! A *stored retry* is a message that waits for its next attempt in a data source, because its
//! broker cannot keep the message for such a long delay.

use std::fmt::Debug;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use corriere_config::DataSourceConfig;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::RetryDelays;
use corriere_core::{ConnectionFactory, Message, Timestamp};

use crate::lease::Leases;

/// How often an idle process looks for due messages.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Stores retries in a data source. A bean of the data source implements this trait.
///
/// In each method, `owner` names the queue or the subscription that the messages came from.
#[async_trait]
pub trait RetryStore: Debug + Send + Sync {
    /// Stores `messages` atomically: either all of them are stored, or none.
    async fn add(&self, owner: &str, messages: &[(&Message, Wait)]) -> Result<()>;

    /// Returns whether a message of `owner` is due.
    ///
    /// One SQL statement serves all owners, so the answer can be up to one [`POLL_INTERVAL`] old.
    async fn has_due(&self, owner: &str) -> Result<bool>;

    /// Claims up to `limit` due messages by assigning them to the lease with the id `holder`.
    ///
    /// The claim expires when that lease ends. If `for_batch` is set, claiming stops after the
    /// first message that has previously failed or been claimed.
    async fn claim(
        &self,
        owner: &str,
        holder: &str,
        limit: usize,
        for_batch: bool,
    ) -> Result<Vec<StoredRetry>>;

    /// Returns the leases under which messages are claimed.
    fn leases(&self) -> &dyn Leases;

    /// Releases a claimed message, provided that the lease `holder` still has the claim.
    ///
    /// With a `wait`, the message becomes due again after the wait's delay. Its count of crashes is
    /// reset, unless [`Wait::keeps_crashes`] is set. Without a `wait`, the message is left as if it
    /// had not been claimed.
    async fn release(&self, holder: &str, retry: &StoredRetry, wait: Option<&Wait>) -> Result<()>;

    /// Deletes a message that has been handled or dead-lettered.
    async fn finish(&self, retry: &StoredRetry) -> Result<()>;

    /// Counts the messages of `owner`.
    async fn count(&self, owner: &str) -> Result<u64>;

    /// Returns a recent count of the messages of `owner`.
    ///
    /// One SQL statement serves all owners, so the count can be up to one [`POLL_INTERVAL`] old. In
    /// a large table, it can be up to 15 s old.
    async fn recent_count(&self, owner: &str) -> Result<u64>;

    /// Returns the owners that have messages and are not in `known`. The answer comes from the same
    /// snapshot as `recent_count`.
    async fn other_owners(&self, known: &[String]) -> Result<Vec<String>>;

    /// Returns the messages with ids above `after`, in ascending order. If `ids` is given, only
    /// those messages are returned. The list ends when it reaches `MAX_PAGE_BYTES`.
    async fn list(
        &self,
        owner: &str,
        after: u64,
        ids: Option<&[u64]>,
        limit: usize,
    ) -> Result<Vec<StoredRetry>>;

    /// Makes the messages with `ids` due immediately, and returns how many were changed. Leased
    /// messages are skipped.
    async fn run_now(&self, owner: &str, ids: &[u64]) -> Result<u64>;

    /// Deletes the messages with `ids`, and returns how many were deleted. Leased messages are
    /// skipped.
    async fn delete(&self, owner: &str, ids: &[u64]) -> Result<u64>;
}

/// What happens to a stored message when it is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryState {
    /// The handler gets the message again.
    Retrying,
    /// The message is sent to its dead-letter queue again, because the broker did not accept the
    /// previous send. The handler never gets the message, even if attempts are left.
    DeadLettering,
}

/// Why and for how long a message waits.
#[derive(Clone, Debug)]
pub struct Wait {
    /// The time until the next attempt.
    pub delay: Duration,
    /// The failures that count towards the redelivery limit.
    pub failures: u32,
    /// The latest error.
    pub error: String,
    /// What happens after the delay.
    pub state: RetryState,
    /// Whether the message keeps its count of crashes, because its handler has not run.
    pub keeps_crashes: bool,
}

/// A message in a [`RetryStore`].
#[derive(Clone, Debug)]
pub struct StoredRetry {
    /// The row's id.
    pub id: u64,
    /// The message, or only its bytes if the row `is_damaged`.
    pub message: Message,
    /// Whether the row's headers cannot be read.
    pub is_damaged: bool,
    /// The failures that count towards the redelivery limit.
    pub failures: u32,
    /// How often a lease has expired while it had this message claimed, counted since the message's
    /// last recorded outcome. A job's wait for its lease is not an outcome.
    pub crashes: u32,
    /// The latest error.
    pub error: String,
    /// What happens when the message is due.
    pub state: RetryState,
    /// The time of the next attempt, by the database's clock.
    pub due_at: Timestamp,
}

/// Returns whether the listeners of `factory` need a retry store, because their broker does not
/// store delays itself.
#[must_use]
pub fn needs_retry_store(factory: &ConnectionFactory) -> bool {
    !factory.is_embedded() && factory.profile().retry_delays != RetryDelays::StoredByBroker
}

/// Returns whether `source` accepts new retries. Retries that are already stored in `source` run in
/// either case.
#[must_use]
pub fn stores_retries(source: &DataSourceConfig) -> bool {
    source
        .store_retries
        .unwrap_or(!source.url.value.0.starts_with("sqlite:"))
}
