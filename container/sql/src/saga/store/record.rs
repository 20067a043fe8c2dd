//! The data that the store keeps about an instance in addition to the application's state.
//!
//! The data is stored in a single JSON column, so that a step writes only one row.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

/// The number of events that an instance remembers.
const MAX_HISTORY_EVENTS: usize = 32;

/// The stage of an instance's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// Messages have arrived for the instance, but the message that starts it has not.
    Waiting,
    /// The instance has started and has not ended.
    Running,
    /// A method has failed on a message and has not processed that message since, or the instance
    /// cannot be read.
    Failing,
    /// A method has completed the instance.
    Completed,
    /// An operator has ended the instance.
    Aborted,
}

impl Status {
    /// Returns the value of the `status` column.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Failing => "failing",
            Self::Completed => "completed",
            Self::Aborted => "aborted",
        }
    }
}

/// What happened to a message or an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// The start method created the state.
    Started,
    /// A method processed the message.
    Handled,
    /// A method processed the message and completed the instance.
    Completed,
    /// The message arrived before the start, and waits for it.
    Early,
    /// The message waits behind earlier messages of the instance.
    Queued,
    /// The message was a cancelled timeout, or came too late for a method with `ignore_late`.
    Ignored,
    /// No method could take the message, so it was dead-lettered.
    Rejected,
    /// The method failed.
    Failed,
    /// An operator sent the failed messages again.
    Retried,
    /// An operator ended the instance.
    Aborted,
}

impl EventKind {
    /// Returns the name that metrics and the admin API use.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Handled => "handled",
            Self::Completed => "completed",
            Self::Early => "early",
            Self::Queued => "queued",
            Self::Ignored => "ignored",
            Self::Rejected => "rejected",
            Self::Failed => "failed",
            Self::Retried => "retried",
            Self::Aborted => "aborted",
        }
    }
}

/// An entry in the history of an instance.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Event {
    /// The application's time, in milliseconds since the Unix epoch.
    pub at: u64,
    /// The saga's method, or an empty string for an operator's action.
    pub method: String,
    /// What happened.
    pub kind: EventKind,
    /// The name of the state afterwards.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub state: String,
    /// The error, or the reason why the message was ignored.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// A message that has been acknowledged to the broker, and waits for its turn in
/// `corriere_saga_held`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Queued {
    /// The name of the row, which is also the message key of its copies. Names sort in the order of
    /// arrival.
    pub name: String,
    /// The time of arrival, in milliseconds since the Unix epoch.
    pub since: u64,
    /// The time at which the message expires, in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<u64>,
    /// Whether a method can take the message before the instance has started.
    pub can_be_first: bool,
    /// The number of failures that count towards the redelivery limit.
    pub failures: u32,
}

/// The bookkeeping of one instance.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[serde(expecting = "struct Record")]
pub struct SagaRecord {
    /// `Completed` or `Aborted`, once the instance has ended.
    pub ending: Option<Status>,
    /// The W3C trace context of the start.
    pub traceparent: Option<String>,
    /// The due time and the id of each timeout that is neither processed nor cancelled, by method.
    /// A timeout message with another id is stale.
    pub timeouts: BTreeMap<String, (u64, String)>,
    /// The messages that wait for the start, for another attempt or for an earlier message, oldest
    /// first.
    pub queued: Vec<Queued>,
    /// The name of the queued message that has been sent to the broker, or that is scheduled to be
    /// sent.
    pub scheduled: Option<String>,
    /// The row names of the held copies of failed messages.
    pub failed: Vec<String>,
    /// Whether the record was unreadable and has been rebuilt. No method runs until an operator has
    /// retried the instance.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_damaged: bool,
    /// Whether a message has reached a version of the application that is too old to read the
    /// state. The flag is cleared when a method succeeds.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_newer_program: bool,
    /// The latest events, oldest first.
    pub history: VecDeque<Event>,
}

impl SagaRecord {
    pub(super) fn log(&mut self, event: Event) {
        // The redeliveries of one failing message must not displace the rest of the history.
        self.history.pop_back_if(|last| {
            last.kind == EventKind::Failed
                && (event.kind, &event.method, &event.detail)
                    == (last.kind, &last.method, &last.detail)
        });
        if self.history.len() >= MAX_HISTORY_EVENTS {
            self.history.pop_front();
        }
        self.history.push_back(event);
    }
}
