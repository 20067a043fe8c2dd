//! The types that the operators' API returns.

use std::fmt;
use std::time::Duration;

use corriere_core::{Message, Timestamp};
use easy_ext::ext;
use serde::{Deserialize, Serialize};

/// The state of a message that has not been handled yet.
///
/// A message keeps its state when its delay ends. Until a worker takes it, a message that was sent
/// with a delay stays `Scheduled`, and a retry stays `Retrying`. An action on the `Waiting`
/// messages therefore affects neither of them.
///
/// A Corriere server and ActiveMQ list both kinds of message as `Waiting` once they are in the
/// queue. The embedded broker does that with a scheduled message. Even on these brokers,
/// `Selection::count` does not include them in the `Waiting` messages. An action on the counted
/// messages therefore does not affect them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum State {
    /// The message was sent without a delay, and waits for a worker or for an earlier message that
    /// it must follow.
    Waiting,
    /// The message was sent with a delay.
    Scheduled,
    /// The message has failed or was postponed, and gets another attempt.
    Retrying,
    /// A worker handles the message, or has prefetched it.
    Running,
    /// The listener has given up, so the message is a dead letter and waits for an operator.
    Dead,
}

impl State {
    /// All states.
    pub const ALL: [Self; 5] = [
        Self::Waiting,
        Self::Scheduled,
        Self::Retrying,
        Self::Running,
        Self::Dead,
    ];

    /// Returns the name of the state in metrics and URLs, such as `waiting`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Scheduled => "scheduled",
            Self::Retrying => "retrying",
            Self::Running => "running",
            Self::Dead => "dead",
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An operation on the messages in one state. Not every broker supports every operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Operation {
    /// List, search and count the messages.
    List,
    /// End the delays of the messages.
    RunNow,
    /// Give dead letters to their listener.
    Retry,
    /// Delete the messages.
    Delete,
    /// Move the messages to their dead-letter queue.
    DeadLetter,
}

impl fmt::Display for Operation {
    /// Writes the name that is used in URLs and in the log, such as `run-now`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The number and the age of a queue's messages in one state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Count {
    /// The number of messages.
    pub messages: u64,
    /// Whether `messages` is exact. If this is `false`, `messages` is a lower bound. On PostgreSQL,
    /// counting stops at 50,000.
    pub is_complete: bool,
    /// The time since the oldest message was sent, or `None` if there is no message or its age is
    /// unknown.
    pub oldest: Option<Duration>,
    /// The number of messages that are known to be due. A due message has no delay left, and is
    /// only waiting for a worker.
    pub due: u64,
    /// The longest time for which a due message has waited for a worker, if it is known.
    pub due_for: Option<Duration>,
}

/// One page of a listing of messages, oldest first.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Page {
    /// The messages on this page. In a search, a page can be empty even though a next page exists.
    pub messages: Vec<QueuedMessage>,
    /// The number of messages that were examined for this page.
    pub examined: u64,
    /// The cursor of the next page, or `None` if this is the last page.
    ///
    /// An action can move the remaining messages to earlier pages, so start again from the first
    /// page after an action.
    pub next: Option<String>,
    /// Whether the broker may have more messages than it shows. ActiveMQ shows the first 400.
    pub is_truncated: bool,
}

/// A message that has not been handled.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct QueuedMessage {
    /// The id with which to select the message. The id can change with the message's state, and
    /// when a retry fails.
    pub id: String,
    /// The number of failed attempts, or `None` if the broker does not record it.
    pub attempts: Option<u32>,
    /// The error of the last attempt with its chain of causes, up to 4 KiB, if it has been stored.
    pub last_error: Option<String>,
    /// The time at which the message was sent, if known.
    pub enqueued_at: Option<Timestamp>,
    /// The end of the message's delay.
    pub due_at: Option<Timestamp>,
    /// The time at which the message became a dead letter, if the broker has recorded it.
    pub failed_at: Option<Timestamp>,
    /// The name of the instance that keeps the message in memory until its retry, or `None` if the
    /// message waits elsewhere.
    pub instance: Option<String>,
    /// The message as its listener gets it.
    pub message: Message,
}

/// The methods of [`QueuedMessage`] that only Corriere's own crates call.
#[ext(QueuedMessageInternals)]
pub impl QueuedMessage {
    /// Creates a description of `message` from the information in its headers.
    fn new(id: String, message: Message) -> Self {
        let headers = message.headers();
        Self {
            id,
            attempts: Some(headers.delivery_count.saturating_sub(1)),
            last_error: None,
            enqueued_at: (headers.timestamp.0 > 0).then_some(headers.timestamp),
            due_at: None,
            failed_at: None,
            instance: None,
            message,
        }
    }
}

/// The progress of a running action, or the result of an action that has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Progress {
    /// The number of messages that the action has made due, deleted or dead-lettered. For a retry,
    /// this is the number of dead letters that the listener has handled and acknowledged.
    pub succeeded: u64,
    /// The number of dead letters that have failed again, and therefore remain dead letters.
    pub failed: u64,
    /// The number of messages that the action has left unchanged.
    ///
    /// A message is skipped if it is gone, if a consumer has it, or if its handler does not settle
    /// it (give it an outcome, such as an acknowledgement).
    pub skipped: u64,
    /// Whether the action has ended, and has reached every selected message.
    pub is_complete: bool,
}
