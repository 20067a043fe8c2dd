//! What the messages API takes and returns.

use std::time::Duration;

use corriere_core::{Message, Timestamp};

/// What a message in a queue is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum State {
    /// A worker, or an earlier message that it must follow.
    Waiting,
    /// The end of the delay with which it was sent.
    Scheduled,
    /// The end of the delay after a failure.
    Retrying,
    /// The end of its handler. A message that a worker has only prefetched counts too.
    Running,
}

impl State {
    /// All states.
    pub const ALL: [Self; 4] = [Self::Waiting, Self::Scheduled, Self::Retrying, Self::Running];

    /// Returns the name in metrics and URLs, such as `waiting`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Scheduled => "scheduled",
            Self::Retrying => "retrying",
            Self::Running => "running",
        }
    }
}

/// Something that a broker may be able to do with the messages in one state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    /// List, search and get them.
    List,
    /// End the delay of one.
    RunNow,
    /// Delete one.
    Delete,
    /// Delete all.
    Purge,
}

/// The number of messages in one state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Count {
    /// The number.
    pub messages: u64,
    /// `false` if there may be more.
    pub is_complete: bool,
    /// The age of the oldest, if there is one and it is known.
    pub oldest: Option<Duration>,
}

impl Count {
    /// Creates a complete count.
    #[doc(hidden)]
    #[must_use]
    pub fn exactly(messages: u64, oldest: Option<Duration>) -> Self {
        Self { messages, is_complete: true, oldest }
    }
}

/// Some messages, oldest first.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct MessagePage {
    /// The messages. A search can return none although there is a next page.
    pub messages: Vec<QueuedMessage>,
    /// The number of messages that were examined for this page.
    pub examined: u64,
    /// The cursor of the next page, or `None` on the last.
    pub next: Option<String>,
}

/// A message that has not been consumed yet.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct QueuedMessage {
    /// The id with which to select it. It can change with its state.
    pub id: String,
    /// The number of failed attempts.
    pub attempts: u32,
    /// The error of the last attempt, if it has been stored.
    pub last_error: Option<String>,
    /// The time of the send, if it is known.
    pub enqueued_at: Option<Timestamp>,
    /// The end of its delay.
    pub due_at: Option<Timestamp>,
    /// The message.
    pub message: Message,
}

impl QueuedMessage {
    /// Describes `message` as far as its headers do.
    #[doc(hidden)]
    #[must_use]
    pub fn new(id: String, message: Message) -> Self {
        let headers = message.headers();
        let attempts = headers.delivery_count.saturating_sub(1);
        let enqueued_at = (headers.timestamp.0 > 0).then_some(headers.timestamp);
        Self { id, attempts, last_error: None, enqueued_at, due_at: None, message }
    }
}

/// The reason why messages could not be read or changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MessagesError {
    /// The service has no such queue.
    #[error("the service has no queue `{}`; names have the form `queue://orders`", queue.escape_debug())]
    #[non_exhaustive]
    UnknownQueue {
        /// The requested name.
        queue: String,
    },
    /// The message is gone, or in another state by now.
    #[error("`{queue}` has no {} message `{}`", state.name(), id.escape_debug())]
    #[non_exhaustive]
    UnknownMessage {
        /// The queue's name.
        queue: String,
        /// The requested state.
        state: State,
        /// The requested id.
        id: String,
    },
    /// A cursor or a search is not valid.
    #[error("{reason}")]
    #[non_exhaustive]
    Invalid {
        /// What is wrong.
        reason: String,
    },
    /// The broker cannot do this, or a consumer has the message.
    #[error("messages of `{queue}`: {reason}")]
    #[non_exhaustive]
    Refused {
        /// The queue's name.
        queue: String,
        /// The condition, and what to do about it.
        reason: String,
    },
    /// The broker or the database has failed, or the application has stopped.
    #[error("the messages are unavailable: {reason}")]
    #[non_exhaustive]
    Unavailable {
        /// The error.
        reason: String,
    },
}
