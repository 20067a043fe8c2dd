//! What the operators' API returns.

use std::fmt;
use std::time::Duration;

use corriere_core::{Message, Timestamp};
use easy_ext::ext;
use serde::{Deserialize, Serialize};

/// What a message that has not been handled is waiting for.
///
/// The end of a delay does not change the state. A reminder stays scheduled and a retry stays retrying until a worker takes
/// it, so an action on the waiting messages touches neither. Corriere's broker and ActiveMQ list both as waiting once they are
/// in the queue, but counts and the actions on them spare those too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum State {
    /// The message was sent without a delay, and waits for a worker or for an earlier message that it must follow.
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
    pub const ALL: [Self; 5] = [Self::Waiting, Self::Scheduled, Self::Retrying, Self::Running, Self::Dead];

    /// Returns the name in metrics and URLs, such as `waiting`.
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

/// Something that a broker may be able to do with the messages in one state.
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
    /// Writes the name in URLs and in the log, such as `run-now`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The messages of a queue in one state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Count {
    /// The number of messages.
    pub messages: u64,
    /// Whether `messages` is exact, and not only a lower bound. PostgreSQL stops counting at 50,000.
    pub is_complete: bool,
    /// The time since the oldest message was sent, if there is one and it is known.
    pub oldest: Option<Duration>,
    /// The number of messages that are known to wait only for a worker, and not for a delay.
    pub due: u64,
    /// The longest time for which a due message has waited for a worker, if it is known.
    pub due_for: Option<Duration>,
}

/// Some messages, oldest first.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Page {
    /// The messages. A search can return none although there is a next page.
    pub messages: Vec<QueuedMessage>,
    /// The number of messages that were examined for this page.
    pub examined: u64,
    /// The cursor of the next page, or `None` on the last. Start again after an action, which can move the remaining messages
    /// to earlier pages.
    pub next: Option<String>,
    /// Whether the broker may have more messages than it shows. ActiveMQ shows the first 400.
    pub is_truncated: bool,
}

/// A message that has not been handled.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct QueuedMessage {
    /// The id with which to select the message. The id can change with the message's state, and when a retry fails.
    pub id: String,
    /// The number of failed attempts, unless the broker does not record it.
    pub attempts: Option<u32>,
    /// The error of the last attempt with its chain of causes, up to 4 KiB, if it has been stored.
    pub last_error: Option<String>,
    /// The time of the send, if it is known.
    pub enqueued_at: Option<Timestamp>,
    /// The end of the message's delay.
    pub due_at: Option<Timestamp>,
    /// The time at which the message became a dead letter, unless the broker does not record it.
    pub failed_at: Option<Timestamp>,
    /// The name of the instance in whose memory the message waits for its retry, if it does.
    pub instance: Option<String>,
    /// The message as its listener gets it.
    pub message: Message,
}

/// The methods of [`QueuedMessage`] that only Corriere's own crates call.
#[ext(QueuedMessageInternals)]
pub impl QueuedMessage {
    /// Describes `message` as far as its headers do.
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

/// What an action has done, so far or in all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Progress {
    /// The messages that have been made due, deleted or dead-lettered, or the dead letters that their listener has handled.
    pub succeeded: u64,
    /// The dead letters that have failed again, and are still dead.
    pub failed: u64,
    /// The messages that were left as they are, because they were gone, a consumer had them, or a handler did not settle them.
    pub skipped: u64,
    /// Whether the action has ended, and has reached every selected message.
    pub is_complete: bool,
}
