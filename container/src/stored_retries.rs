//! The table of a data source in which messages wait for a long time, if their broker cannot keep them for that.

use std::fmt::Debug;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use corriere_config::DataSourceConfig;
use corriere_core::provider::RetryDelays;
use corriere_core::{ConnectionFactory, Message, Timestamp};

use crate::lease::Leases;

/// How often an idle process looks for due messages.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The interface of a data source's bean that stores retries. `owner` stands for a queue or a subscription.
#[async_trait]
pub trait RetryTable: Debug + Send + Sync {
    /// Stores all of `messages` or none.
    async fn add(&self, owner: &str, messages: &[(&Message, Wait)]) -> Result<()>;

    /// Returns whether a message was due up to a [`POLL_INTERVAL`] ago. One statement serves all owners.
    async fn has_due(&self, owner: &str) -> Result<bool>;

    /// Gives up to `limit` due messages to the lease with the id `holder`, for as long as that stands. If they are
    /// `for_batch`, a redelivery is the last.
    async fn claim(
        &self,
        owner: &str,
        holder: &str,
        limit: usize,
        for_batch: bool,
    ) -> Result<Vec<StoredRetry>>;

    /// Returns the leases under which messages are claimed.
    fn leases(&self) -> &dyn Leases;

    /// Takes a message from its lease, if `holder` still has it. Without a `wait`, it is as if it had not been claimed.
    async fn release(&self, holder: &str, id: u64, wait: Option<&Wait>) -> Result<()>;

    /// Deletes a message that has been handled or dead-lettered.
    async fn finish(&self, id: u64) -> Result<()>;

    /// Counts the messages.
    async fn count(&self, owner: &str) -> Result<u64>;

    /// Returns a count that can be a [`POLL_INTERVAL`] old, or 15 s in a large table. One statement serves all owners.
    async fn recent_count(&self, owner: &str) -> Result<u64>;

    /// Returns the owners other than `known` that had messages in that count.
    async fn other_owners(&self, known: &[String]) -> Result<Vec<String>>;

    /// Returns the messages with ids above `after`, in ascending order, and only those among `ids` if there are any. It
    /// stops at `MAX_PAGE_BYTES`.
    async fn list(
        &self,
        owner: &str,
        after: u64,
        ids: Option<&[u64]>,
        limit: usize,
    ) -> Result<Vec<StoredRetry>>;

    /// Ends the delays of those of the messages that are not leased, and returns their number.
    async fn run_now(&self, owner: &str, ids: &[u64]) -> Result<u64>;

    /// Deletes those of the messages that are not leased, and returns their number.
    async fn delete(&self, owner: &str, ids: &[u64]) -> Result<u64>;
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
}

/// A message in a [`RetryTable`].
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
    /// The leases that have lapsed since the last outcome.
    pub crashes: u32,
    /// The latest error.
    pub error: String,
    /// The time of the next attempt, by the database's clock.
    pub due_at: Timestamp,
}

/// Returns whether the listeners of `factory` can have retries in a data source. Other brokers store delays themselves.
#[must_use]
pub fn needs_retry_table(factory: &ConnectionFactory) -> bool {
    !factory.is_embedded() && factory.profile().retry_delays != RetryDelays::StoredByBroker
}

/// Returns whether `source` accepts further retries. Those that it has are run in any case.
#[must_use]
pub fn stores_retries(source: &DataSourceConfig) -> bool {
    source.store_retries.unwrap_or(!source.url.value.0.starts_with("sqlite:"))
}
