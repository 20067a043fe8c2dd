//! The interface of the rows that record tracked messages.

use std::fmt::Debug;
use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::{ConnectionFactory, Destination, Message};

use super::model::{FanOutStatus, TrackedState, TrackedStatus};
use crate::listener::{Invocation, ListenerDef};

/// The row of a message whose handler is about to start.
#[derive(Clone, Debug)]
pub struct StartedRow {
    /// The id of the message.
    pub id: String,
    /// Whether the handler must not start.
    pub is_cancelled: bool,
    /// Whether the message's end frees a unique key.
    pub holds_key: bool,
    /// Whether the message's end can end a fan-out.
    pub is_in_fan_out: bool,
}

/// The messages of one successful handler call.
#[derive(Clone, Debug)]
pub struct Success {
    /// The rows of the messages.
    pub rows: Vec<StartedRow>,
    /// The handler's encoded value.
    pub result: Option<Message>,
}

/// The tracked messages and the fan-outs of one data source.
///
/// A method that takes ids ignores each id without a row.
#[async_trait]
pub trait TrackedStore: Debug + Send + Sync {
    /// Records the start of an attempt, frees the keys that last until the start, and returns the
    /// rows.
    ///
    /// A failed row stays failed while an operator retries its dead letter, because the letter
    /// remains if that retry is given up.
    async fn start(
        &self,
        ids: &[String],
        attempt: u32,
        is_dead_letter: bool,
    ) -> Result<Vec<StartedRow>>;

    /// Makes the started messages `ids` fail if this process ends without recording an outcome. The
    /// caller keeps `ids` while the handler and its commit run.
    async fn watch_last_attempt(&self, ids: &Arc<[String]>) -> Result<()>;

    /// Returns whether the handler of `listener` runs in a database transaction.
    fn has_transaction(&self, listener: &ListenerDef) -> bool;

    /// Makes the handler's transaction record `success`. Returns `false` if `invocation` has no
    /// transaction in this data source.
    fn succeed_with_transaction(&self, invocation: &mut Invocation, success: &Success) -> bool;

    /// Records `success` at once.
    async fn succeed(&self, success: &Success) -> Result<()>;

    /// Deletes the unique key of a message that has succeeded.
    async fn free_key(&self, id: &str) -> Result<()>;

    /// Records that the running messages among `ids` get another attempt.
    async fn retry_later(&self, ids: &[String], error: Option<&str>) -> Result<()>;

    /// Records that the listener has given up on the messages.
    async fn fail(&self, ids: &[String], error: &str, replaces_success: bool) -> Result<()>;

    /// Cancels the messages that have not ended, and returns their number.
    async fn cancel(&self, ids: &[String]) -> Result<u64>;

    /// Returns whether any message has not ended.
    async fn has_unfinished(&self) -> Result<bool>;

    /// Returns the factory to which the data source's outbox publishes.
    fn connection_factory(&self) -> &ConnectionFactory;

    /// Returns the queues that have overdue rows. Such a row is waiting, running or retrying, and
    /// has been due and unchanged for some seconds.
    async fn overdue_queues(&self) -> Result<Vec<Destination>>;

    /// Returns the ids and states of some overdue rows whose message has left the outbox.
    async fn overdue_rows(
        &self,
        queue: &Destination,
        limit: usize,
    ) -> Result<Vec<(String, TrackedState)>>;

    /// Marks the rows that are still overdue as missing, and returns their number.
    async fn mark_missing(&self, ids: &[String]) -> Result<u64>;

    /// Replaces each missing holder of a unique key with its spare, which is a send that
    /// was dropped for it. Deletes the spares that are no longer needed.
    async fn settle_spares(&self) -> Result<()>;

    /// Reads one row.
    async fn status(&self, id: &str) -> Result<Option<TrackedStatus>>;

    /// Reads and counts one fan-out.
    async fn fan_out(&self, id: &str) -> Result<Option<FanOutStatus>>;

    /// Reads and counts the open fan-outs with the earliest deadlines, and those that have ended
    /// last.
    async fn current_fan_outs(&self) -> Result<Vec<FanOutStatus>>;

    /// Returns the first messages of a fan-out that have failed or have not ended.
    async fn failed_or_unfinished(&self, fan_out: &str) -> Result<Vec<TrackedStatus>>;
}
