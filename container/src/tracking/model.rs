//! What is known about a tracked message and a fan-out.

use std::fmt;

use corriere_core::{Message, Timestamp};
use serde::{Deserialize, Serialize};

use crate::listener::{FromDelivery, Invocation, ListenerError};

/// The state of a tracked message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TrackedState {
    /// No handler has started yet.
    Waiting,
    /// A handler has started. After a crash, this state lasts until the redelivery ends, or until
    /// the message is missing.
    Running,
    /// An attempt has failed or was postponed, and the message gets another attempt.
    Retrying,
    /// A handler has succeeded.
    Succeeded,
    /// The listener has given up. A retry of the dead letter can still succeed.
    Failed,
    /// The message was cancelled or deleted, so no further handler starts.
    Cancelled,
    /// The message has left its queue, and no listener has recorded an end. For example, the queue
    /// was purged with the broker's own tools. If the message comes back, it runs as usual.
    Missing,
}

impl TrackedState {
    /// All states.
    pub const ALL: [Self; 7] = [
        Self::Waiting,
        Self::Running,
        Self::Retrying,
        Self::Succeeded,
        Self::Failed,
        Self::Cancelled,
        Self::Missing,
    ];

    /// Returns the name of the state, such as `waiting`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Retrying => "retrying",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::Missing => "missing",
        }
    }

    /// Returns whether the message has succeeded, has failed or was cancelled.
    #[must_use]
    pub fn has_ended(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed | Self::Cancelled)
    }
}

impl fmt::Display for TrackedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// What has become of a tracked message.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TrackedStatus {
    /// The id that the send has returned.
    pub id: String,
    /// The message's queue, such as `queue://exports`.
    pub destination: String,
    /// The current state.
    pub state: TrackedState,
    /// The number of the latest attempt, or 0 before the first attempt. Under PostgreSQL's
    /// `REPEATABLE READ`, an attempt that follows a crash is not recorded.
    pub attempts: u32,
    /// The error of the latest failed attempt, up to 4 KiB. A success removes the error.
    pub error: Option<String>,
    /// The value that the handler has returned. Read it with your converter's `decode`.
    pub result: Option<Message>,
    /// Whether the handler's value was not stored, because it takes more than 64 KiB.
    pub is_result_too_large: bool,
    /// The time at which the state last changed.
    pub changed_at: Timestamp,
    /// The id of the fan-out to which the message belongs.
    pub fan_out: Option<String>,
}

impl TrackedStatus {
    #[doc(hidden)]
    #[must_use]
    pub fn new(id: String, destination: String, state: TrackedState) -> Self {
        Self {
            id,
            destination,
            state,
            attempts: 0,
            error: None,
            result: None,
            is_result_too_large: false,
            changed_at: Timestamp(0),
            fan_out: None,
        }
    }
}

/// How many messages of a fan-out are in each state.
///
/// A handler takes this type as its argument, to receive the message that ends a fan-out. It needs
/// no converter.
///
/// ```standalone_crate
/// // Needs Corriere's `postgres`, `mysql` or `sqlite` feature.
/// use corriere::prelude::*;
/// use corriere::sql::FanOutSummary;
///
/// #[jms_listener(queue = "imports.finished")]
/// async fn on_import_finished(summary: FanOutSummary) {
///     println!("{}: {} of {} rows", summary.label, summary.succeeded, summary.total);
/// }
/// ```
// The type has no `Deserialize`, which would make it a payload as well.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct FanOutSummary {
    /// The id that sending the fan-out has returned.
    pub id: String,
    /// The label that the sender has chosen.
    pub label: String,
    /// The number of messages, which is the sum of the following counts.
    pub total: u64,
    /// The number of messages whose handler has succeeded.
    pub succeeded: u64,
    /// The number of messages that their listener has given up on.
    pub failed: u64,
    /// The number of messages that were cancelled or deleted.
    pub cancelled: u64,
    /// The number of messages that have not ended. In the message that ends a fan-out, any other
    /// number than 0 means that the deadline has passed.
    pub unfinished: u64,
}

#[derive(Deserialize)]
#[serde(remote = "FanOutSummary")]
struct SummaryBody {
    id: String,
    label: String,
    total: u64,
    succeeded: u64,
    failed: u64,
    cancelled: u64,
    unfinished: u64,
}

#[diagnostic::do_not_recommend]
impl FromDelivery for FanOutSummary {
    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        let text = invocation.message().text().unwrap_or_default();
        // The parser's error could quote the payload.
        SummaryBody::deserialize(&mut serde_json::Deserializer::from_str(text)).map_err(|_| {
            ListenerError::dead_letter(
                "the handler takes a `FanOutSummary`, but the message does not end a fan-out",
            )
        })
    }
}

/// A fan-out, as the console shows it.
#[derive(Clone, Debug)]
pub struct FanOutStatus {
    /// The current counts.
    pub summary: FanOutSummary,
    /// The time at which the fan-out was sent.
    pub created_at: Timestamp,
    /// The time at which the summary is sent at the latest.
    pub deadline: Timestamp,
    /// The time at which the summary was sent.
    pub closed_at: Option<Timestamp>,
}
