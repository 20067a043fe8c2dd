//! The ways in which a listener can feed a saga.

use corriere_container::listener::ListenerDef;

/// The role that a listener's destination plays in its saga.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SagaInput {
    /// The saga's only queue, which also carries its timeouts.
    Only,
    /// A queue of a saga whose timeouts have their own queues.
    Queue,
    /// A topic.
    Topic {
        /// The queue through which the saga resends its stored messages. Resending them to the
        /// topic would also deliver them to the other subscribers.
        return_queue: &'static str,
    },
    /// The queue of a timeout, or the return queue of a topic.
    Internal {
        /// The name that the saga sends to.
        queue: &'static str,
    },
}

impl SagaInput {
    /// Returns what `#[corriere::saga]` has declared, or `None` if `listener` belongs to no saga.
    pub(crate) fn of(listener: &ListenerDef) -> Option<Self> {
        listener.details?.downcast_ref().copied()
    }
}
