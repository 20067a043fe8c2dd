//! Container status and shutdown reports.

use std::fmt;
use std::time::Duration;

use super::DeliveryOutcome;
use crate::hold::{Hold, HoldReason};

/// The lifecycle state of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub enum ContainerState {
    /// The container is receiving messages.
    Running,
    /// Receiving is suspended until the container is resumed.
    Paused,
    /// The container is finishing its running handlers, and any backlog that would end with it.
    Stopping,
    /// The container has no workers and no connection.
    Stopped,
}

/// A snapshot of a container's state and counters.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ContainerStatus {
    /// The lifecycle state.
    pub state: ContainerState,
    /// Number of workers.
    pub workers: usize,
    /// Number of workers running the handler.
    pub busy: usize,
    /// Number of workers with an open consumer. A topic listener receives messages only after a
    /// worker has subscribed.
    pub subscribed: usize,
    /// Number of messages that were handled successfully since startup.
    ///
    /// Each message of a batch counts separately.
    pub handled: u64,
    /// Number of failed message deliveries since startup, including panics and postponements.
    ///
    /// A message counts again each time it fails. A failed batch is not counted if it is retried in
    /// smaller batches. If a batch is postponed, each of its messages counts separately.
    pub failed: u64,
    /// Number of the deliveries in `failed` that failed because of a panic.
    pub panicked: u64,
    /// The error that currently prevents the container from receiving messages, if any.
    pub connection_error: Option<String>,
    /// Number of handlers that have been running for longer than `stall_threshold`.
    pub stalled: usize,
    /// What keeps a running or paused listener from starting more messages, or `None` if nothing
    /// does.
    ///
    /// If there are several holds, a hold that degrades the listener's health takes precedence.
    pub hold: Option<Hold>,
    /// A problem that keeps some messages from being finished while other messages are handled
    /// normally.
    ///
    /// For example, the broker may be refusing to accept a dead letter.
    pub stuck: Option<String>,
}

/// Whether a listener works, and if not, why. The health checks, the metrics and the console all
/// derive from this value.
#[derive(Debug)]
pub(crate) enum Condition {
    /// The listener works, waits for a limit, or was paused or stopped on request.
    Healthy,
    /// The listener needs attention, but is still ready.
    Degraded(String),
    /// The listener cannot receive, and keeps trying.
    Disconnected(String),
    /// The listener has given up reconnecting.
    Failed(String),
}

impl ContainerStatus {
    pub(crate) fn condition(&self) -> Condition {
        let Self {
            stalled, workers, ..
        } = self;
        match (&self.hold, &self.connection_error, &self.stuck) {
            (Some(hold), ..) if hold.reason == HoldReason::Disconnected => {
                Condition::Disconnected(hold.description.clone())
            }
            // The listener has given up. If it were still reconnecting, it would have a
            // `Disconnected` hold.
            (_, Some(error), _) => Condition::Failed(error.clone()),
            (.., Some(stuck)) => Condition::Degraded(stuck.clone()),
            (Some(hold), ..) if hold.is_fault && hold.reason != HoldReason::Stalled => {
                Condition::Degraded(hold.description.clone())
            }
            _ if *stalled > 0 => Condition::Degraded(format!(
                "{stalled} of {workers} handlers exceeded `stall_threshold`"
            )),
            _ => Condition::Healthy,
        }
    }

    /// Returns whether the listener takes messages as fast as its handlers and its limits allow.
    pub(crate) fn is_receiving(&self) -> bool {
        let is_suspension = |hold: &Hold| {
            hold.is_fault && matches!(hold.reason, HoldReason::CircuitBreaker | HoldReason::Other)
        };
        self.state == ContainerState::Running
            && matches!(
                self.condition(),
                Condition::Healthy | Condition::Degraded(_)
            )
            && !self.hold.as_ref().is_some_and(is_suspension)
    }

    /// Describes why the listener's health is not `UP`, or returns `None` if the listener is
    /// healthy.
    ///
    /// A listener that was paused or stopped on request counts as healthy.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        match self.condition() {
            Condition::Healthy => None,
            Condition::Degraded(problem)
            | Condition::Disconnected(problem)
            | Condition::Failed(problem) => Some(problem),
        }
    }
}

/// The result of stopping a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StopReport {
    /// Whether the stop was deferred because `stop` was called from the container's own handler. In
    /// that case, `abandoned` is empty and the container stops after the handler returns.
    pub deferred: bool,
    /// The handler invocations that were still running when the shutdown timeout expired.
    pub abandoned: Vec<AbandonedInvocation>,
}

impl StopReport {
    /// Returns whether all handlers finished within the shutdown timeout.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.abandoned.is_empty()
    }
}

/// A handler invocation that was still running when the shutdown timeout expired.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AbandonedInvocation {
    /// The listener's id.
    pub listener: String,
    /// The id of the message being processed.
    pub message_id: String,
    /// How long the handler had been running when the container stopped waiting for it.
    pub running_for: Duration,
    /// Whether the handler is still running. A handler that blocks or never yields cannot be
    /// aborted.
    pub still_running: bool,
    /// The outcome for the message that the handler was processing. The container releases the
    /// message for redelivery unless the handler has already settled it.
    pub outcome: DeliveryOutcome,
}

impl fmt::Display for AbandonedInvocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            listener,
            message_id,
            running_for,
            still_running,
            outcome,
        } = self;
        write!(
            f,
            "listener `{listener}` was still processing {message_id} after {running_for:.1?}"
        )?;
        f.write_str(if *still_running {
            " and could not be aborted; "
        } else {
            " and was aborted; "
        })?;
        f.write_str(match outcome {
            DeliveryOutcome::FailedAfterSettling => "the handler had already settled the message",
            DeliveryOutcome::Redelivered => "the message was released for redelivery",
            _ => "the outcome of the message is unknown",
        })
    }
}
