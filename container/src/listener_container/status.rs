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
    /// The container has stopped receiving and is waiting for running handlers.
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
    /// Number of workers with an open consumer. A topic listener receives messages only after a worker has
    /// subscribed.
    pub subscribed: usize,
    /// Number of successful invocations since startup.
    pub handled: u64,
    /// Number of failed invocations since startup, including panics.
    pub failed: u64,
    /// Number of invocations that panicked since startup.
    pub panicked: u64,
    /// The error that currently prevents the container from receiving messages, if any.
    pub connection_error: Option<String>,
    /// Number of handlers that have been running for longer than `stall_threshold`.
    pub stalled: usize,
    /// What keeps a running or paused listener from starting more messages, if anything does. Of several holds, one that
    /// degrades the health comes first.
    pub hold: Option<Hold>,
    /// Why some messages cannot be finished while the others flow, such as a dead letter that the broker refuses.
    pub stuck: Option<String>,
}

impl ContainerStatus {
    /// Returns whether the listener would receive a message that arrives now.
    pub(crate) fn is_receiving(&self) -> bool {
        // A worker gives up its consumer while middleware pauses it because of a fault.
        let is_suspension = |hold: &Hold| {
            hold.is_fault && matches!(hold.reason, HoldReason::CircuitBreaker | HoldReason::Other)
        };
        self.state == ContainerState::Running
            && self.subscribed > 0
            && self.connection_error.is_none()
            && !self.hold.as_ref().is_some_and(is_suspension)
    }

    /// Describes why the listener is not processing messages normally, or returns `None` if it is healthy. A
    /// listener that was paused or stopped on request is healthy.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let Self { stalled, workers, .. } = self;
        let stall =
            (*stalled > 0).then(|| format!("{stalled} of {workers} handlers exceeded `stall_threshold`"));
        let fault = match &self.hold {
            Some(hold) if hold.is_fault && hold.reason != HoldReason::Stalled => {
                Some(hold.description.clone())
            }
            _ => None,
        };
        self.connection_error.clone().or_else(|| self.stuck.clone()).or(fault).or(stall)
    }
}

/// The result of stopping a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StopReport {
    /// Whether the stop was deferred because `stop` was called from the container's own handler. In that
    /// case, `abandoned` is empty and the container stops after the handler returns.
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
    /// Whether the handler is still running. A handler that blocks or never yields cannot be aborted.
    pub still_running: bool,
    /// The outcome for the message that the handler was processing. The container releases the message for
    /// redelivery unless the handler has already settled it.
    pub outcome: DeliveryOutcome,
}

impl fmt::Display for AbandonedInvocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { listener, message_id, running_for, still_running, outcome } = self;
        write!(f, "listener `{listener}` was still processing {message_id} after {running_for:.1?}")?;
        f.write_str(if *still_running { " and could not be aborted; " } else { " and was aborted; " })?;
        f.write_str(match outcome {
            DeliveryOutcome::FailedAfterSettling => "the handler had already settled the message",
            DeliveryOutcome::Redelivered => "the message was released for redelivery",
            _ => "the outcome of the message is unknown",
        })
    }
}
