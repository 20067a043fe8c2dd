//! The one queue of work that continues in a later step.
//!
//! A task only names the work. Its progress is part of the machine's ordinary state, so every
//! command sees a consistent broker, no input has to wait for a task, and a task that finds nothing
//! to do is harmless.

use std::collections::VecDeque;

use corriere_core::collections::LookupSet;

use super::ids::{ConnectionKey, ConsumerKey, QueueKey, TopicKey};

/// Work that has outlasted the budget of its step. Each turn must make progress, however small the
/// budget is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Task {
    /// Fires the timers of single messages that are due. Until then, no other step fires them.
    FireTimers,
    Dispatch(QueueKey),
    /// Continues a browser's scan, or a consumer's redeliveries and the turns of its queues.
    Serve(ConsumerKey),
    /// Offers a topic's messages to its non-durable subscriptions.
    Publish(TopicKey),
    /// Chooses the subscribers of uncommitted messages, so that they can leave memory.
    Bind,
    /// Searches for blocked sends that now fit.
    Admit,
    /// Searches for blocked sends that must wait for the store since it became full.
    BlockOnStore,
    /// Releases the blocked sends that no longer have to wait for the store.
    UnblockFromStore,
    /// Repeats the moves to dead-letter queues that the store has rejected.
    RetryDeadLetters,
    /// Adds retained messages to a new subscription.
    Replay(QueueKey),
    /// Forgets more of the duplicate ids that have expired.
    ExpireDuplicateIds,
    /// Removes more idle destinations and expired subscriptions.
    CleanUp,
    /// Searches for suspended schedules that can be resumed.
    ReviewSuspendedJobs,
    /// Tells clients about advisories and deleted temporary destinations.
    Announce,
    /// Closes a connection that has too many unsettled deliveries.
    Evict(ConnectionKey),
}

/// The waiting tasks in first-in, first-out order, so that expensive work cannot starve the rest.
#[derive(Debug, Default)]
pub(crate) struct Tasks {
    order: VecDeque<Task>,
    members: LookupSet<Task>,
}

impl Tasks {
    /// Adds `task`, unless it is waiting already.
    pub(crate) fn push(&mut self, task: Task) {
        if self.members.insert(task) {
            self.order.push_back(task);
        }
    }

    pub(crate) fn pop(&mut self) -> Option<Task> {
        let task = self.order.pop_front()?;
        self.members.remove(&task);
        Some(task)
    }

    pub(crate) fn contains(&self, task: Task) -> bool {
        self.members.contains(&task)
    }

    pub(crate) fn len(&self) -> usize {
        self.order.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }
}
