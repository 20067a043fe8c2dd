//! What happened in a scenario.

use std::fmt;

use corriere::prelude::*;

#[derive(Debug, Default)]
pub(super) struct History {
    /// The handler calls, in the order in which they began.
    pub(super) calls: Vec<Call>,
    /// The outputs, in the order of their queue.
    pub(super) outputs: Vec<Output>,
    pub(super) dead_letters: Vec<usize>,
}

#[derive(Debug)]
pub(super) struct Call {
    pub(super) message: usize,
    pub(super) delivery_count: usize,
    pub(super) outputs: Vec<Output>,
    pub(super) result: CallResult,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum CallResult {
    Succeeded,
    /// The call did its work, but ended during its own ack.
    Acknowledging,
    /// The call failed as its script demands, or returned an invalid reply.
    Failed,
    /// The listener's `timeout` ended the call during an action, as it can on a slow machine.
    TimedOut,
    /// The framework returned this error from a valid operation.
    Refused(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Output {
    pub(super) message: usize,
    /// An index into [`History::calls`].
    pub(super) call: usize,
    /// An index into [`Call::outputs`].
    pub(super) index: usize,
    pub(super) joins_transaction: bool,
}

impl History {
    pub(super) fn calls_of(&self, message: usize) -> impl Iterator<Item = &Call> {
        self.calls
            .iter()
            .filter(move |call| call.message == message)
    }
}

impl Call {
    pub(super) fn has_succeeded(&self) -> bool {
        matches!(
            self.result,
            CallResult::Succeeded | CallResult::Acknowledging
        )
    }

    pub(super) fn may_cost_an_attempt(&self) -> bool {
        matches!(self.result, CallResult::Failed | CallResult::TimedOut)
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (
            index,
            Call {
                message,
                delivery_count,
                result,
                ..
            },
        ) in self.calls.iter().enumerate()
        {
            writeln!(
                f,
                "call {index}: message {message}, delivery {delivery_count}, {result:?}"
            )?;
        }

        let outputs: Vec<_> = self
            .outputs
            .iter()
            .map(|it| (it.message, it.call, it.index))
            .collect();
        write!(
            f,
            "outputs (message, call, index): {outputs:?}\ndead letters: {:?}",
            self.dead_letters
        )
    }
}
