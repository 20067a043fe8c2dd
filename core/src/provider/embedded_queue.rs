//! An operator's access to the messages of a broker in this process.
//!
//! A message is a *retry* if it has failed or was postponed, and is neither in flight nor parked.
//! Its delay may be over. Every other message counts as *waiting*.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::error::ProviderError;
use super::subscription_kind::SubscriptionKind;
use crate::destination::Destination;
use crate::message::Message;
use crate::time::Timestamp;

/// The messages of a queue or durable subscription, whatever the selectors of its consumers.
#[async_trait]
pub trait EmbeddedQueue: Debug + Send + Sync {
    /// Counts the messages without reading any.
    fn counts(&self) -> EmbeddedCounts;

    /// Returns the topics that a subscription has had, including its current topic. A queue has
    /// none.
    fn topics(&self) -> Vec<Destination> {
        Vec::new()
    }

    /// Returns the positions and ids of up to `limit` retries after the position `after`, without
    /// reading them.
    fn retry_ids(&self, after: u64, limit: usize) -> Vec<(u64, String)>;

    /// Calls `visit` with each message of `part` after the position `after`, in delivery order,
    /// until it returns `false`. With `ids`, it reads only those messages.
    ///
    /// Returns the number of messages that the store could not read.
    async fn scan(
        &self,
        part: QueuePart,
        ids: Option<&[String]>,
        after: u64,
        visit: &mut (dyn FnMut(EmbeddedMessage) -> bool + Send),
    ) -> u64;

    /// Changes the messages among `ids` that pass `filter`. Returns their number once the change is
    /// stored. Skips a message that is gone, in flight, or in the other part of the queue.
    ///
    /// # Errors
    /// Fails if the broker stops. Some of the messages may have changed.
    async fn apply(
        &self,
        change: QueueChange,
        ids: &[String],
        filter: &(dyn for<'m> Fn(&'m Message) -> bool + Sync),
    ) -> Result<u64, ProviderError>;
}

/// The messages that wait for their time of delivery to one queue or topic.
///
/// The id of such a message is the id that its send has returned.
#[async_trait]
pub trait EmbeddedSchedule: Debug + Send + Sync {
    /// Counts the messages without reading any.
    fn count(&self) -> u64;

    /// Calls `visit` with each message after the position `after`, in the order of their sends,
    /// until it returns `false`. With `ids`, it may leave out the other messages.
    ///
    /// Returns the number of messages that the store could not read.
    async fn scan(
        &self,
        ids: Option<&[String]>,
        after: u64,
        visit: &mut (dyn FnMut(EmbeddedMessage) -> bool + Send),
    ) -> u64;

    /// Makes the messages among `ids` that pass `filter` due. Returns their number once the change
    /// is stored.
    ///
    /// # Errors
    /// Fails if the broker stops. Some of the messages may have changed.
    async fn run_now(
        &self,
        ids: &[String],
        filter: &(dyn for<'m> Fn(&'m Message) -> bool + Sync),
    ) -> Result<u64, ProviderError>;

    /// Deletes the messages among `ids` that pass `filter`. Returns their number once the change is
    /// stored.
    ///
    /// # Errors
    /// See [`Self::run_now`].
    async fn cancel(
        &self,
        ids: &[String],
        filter: &(dyn for<'m> Fn(&'m Message) -> bool + Sync),
    ) -> Result<u64, ProviderError>;
}

/// One of the two parts into which the messages of an [`EmbeddedQueue`] fall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueuePart {
    /// All messages except the retries. This includes those in flight.
    Waiting,
    /// The messages that have failed or were postponed, and are neither in flight nor parked.
    Retries,
}

/// What an operator does to messages of an [`EmbeddedQueue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueChange {
    /// Deletes messages of this part.
    Delete(QueuePart),
    /// Makes retries due. They keep their places and their attempts.
    EndDelay,
}

/// The numbers of messages in an [`EmbeddedQueue`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EmbeddedCounts {
    /// The messages of [`QueuePart::Waiting`].
    pub waiting: u64,
    /// The messages of [`QueuePart::Retries`].
    pub retries: u64,
    /// The retries whose delay is over.
    pub due_retries: u64,
    /// The longest time for which a message that has never failed has waited for a consumer.
    pub longest_wait: Option<Duration>,
    /// The longest time for which a retry has been due, without going to a consumer.
    pub longest_retry_wait: Option<Duration>,
}

/// A message of an [`EmbeddedQueue`] or an [`EmbeddedSchedule`].
#[derive(Clone, Debug)]
pub struct EmbeddedMessage {
    /// The place in the order of a scan. It is above 0.
    pub position: u64,
    /// Selects this message, and never its replacement. In a queue, it is valid until the broker
    /// restarts.
    pub id: String,
    /// The number of failed attempts.
    pub failures: u32,
    /// Whether the message has failed or was postponed, even if it is in flight again.
    pub has_failed: bool,
    /// The wall-clock time at which the message's delay ends, if it is known.
    pub due_at: Option<Timestamp>,
    /// The message.
    pub message: Arc<Message>,
}

/// The queues and durable subscriptions that have messages, on a broker in this process.
#[derive(Clone, Debug, Default)]
pub struct EmbeddedBacklogs {
    /// The backlogs, ordered by destination. Temporary queues and Corriere's own bookkeeping are
    /// left out.
    pub backlogs: Vec<EmbeddedBacklog>,
    /// Whether other processes use the broker too, so that a backlog may belong to one of them.
    pub has_remote_clients: bool,
}

/// The messages of a queue or a durable subscription, or those that are scheduled for a topic.
#[derive(Clone, Debug)]
pub struct EmbeddedBacklog {
    /// The queue or the topic.
    pub destination: Destination,
    /// The durable subscription, or [`SubscriptionKind::Unnamed`] if this is no subscription.
    pub subscription: SubscriptionKind,
    /// The client id of an unshared subscription.
    pub client_id: Option<Arc<str>>,
    /// The number of waiting messages and retries.
    pub pending: u64,
    /// The number of messages that wait for their delivery time. A subscription has none.
    pub scheduled: u64,
    /// Whether a consumer is open.
    pub has_consumer: bool,
    /// Whether the broker treats the queue as a dead-letter queue.
    pub is_dead_letter_queue: bool,
    /// Whether the backlog had messages when the broker started.
    pub is_recovered: bool,
}
