//! What happened in a simulated run.

use std::time::Duration;

use corriere::listener_container::DeliveryOutcome;
use corriere_core::provider::CauseKind;

pub(super) type Trace = Vec<Event>;

/// Messages and handler calls are numbered from 0.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Event {
    /// The next call begins. `waited` is how long the oldest message's own send or commit has been
    /// unconfirmed.
    Called {
        messages: Vec<usize>,
        is_redelivered: bool,
        waited: Duration,
    },
    /// A handler has made a send or returned a reply. It `is_retained` unless the handler waits for
    /// the broker.
    Produced {
        output: Output,
        is_retained: bool,
    },
    TookSession {
        call: usize,
    },
    /// A handler has acknowledged its message.
    Acknowledged {
        call: usize,
    },
    Ended {
        call: usize,
        result: CallResult,
    },
    ParticipantCommitted {
        call: usize,
    },
    /// An output has taken effect.
    Accepted(Output),
    /// A message has left its queue.
    Removed {
        message: usize,
        fate: Fate,
    },
    /// A message is back in its queue.
    Returned {
        message: usize,
        is_counted: bool,
        kind: CauseKind,
    },
    /// The machine has asked to return these calls' messages, because of an earlier one.
    Overtaken {
        calls: Vec<usize>,
    },
    Reported {
        call: usize,
        outcome: Option<DeliveryOutcome>,
    },
    /// The machine has no step, although the worker has left messages behind.
    Idled,
    Step {
        at: Duration,
        step: String,
    },
    Fault(Fault),
    /// The session has ended, and with it its window.
    SessionEnded,
    /// The queue did not become empty.
    Stuck,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Output {
    pub(super) call: usize,
    /// The position among the outputs of the call.
    pub(super) index: usize,
    pub(super) bytes: usize,
    pub(super) is_transacted: bool,
    /// Whether the broker always rejects it.
    pub(super) is_invalid: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallResult {
    Succeeded,
    /// The handler or its participant has failed by its own fault, or has crashed the process.
    Failed,
    /// The handler has met back pressure, a stop or an earlier message's redelivery.
    Hindered,
    Postponed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Acknowledged,
    DeadLettered,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The target of the outputs takes only this many more for a while.
    FullTarget(u64),
    /// The broker answers nothing for a while.
    Stall,
    LostConnection,
    Pause,
    /// A graceful stop, whose timeout may expire, followed by a start.
    Stop,
    /// The machine has stopped waiting for a blocked output.
    GaveUp,
}
