//! Keeps a client's sends in order, whatever their delivery modes.
//!
//! The broker enqueues a non-persistent message at once, but a persistent message only when it is
//! stored. A STOMP client mixes the two modes merely by asking for some receipts.

use std::collections::VecDeque;

use corriere_core::Destination;

/// The persistent sends and the commits that the broker has not completed, oldest first.
#[derive(Debug, Default)]
pub(crate) struct PendingWrites {
    /// The only queue that each write adds to, or `None` if it can reach any consumer.
    queues: VecDeque<Option<Destination>>,
}

impl PendingWrites {
    /// Records a persistent send to `destination`, or a commit if that is `None`.
    pub(crate) fn on_submitted(&mut self, destination: Option<&Destination>) {
        self.queues.push_back(single_queue(destination).cloned());
    }

    /// Records that the oldest write has completed.
    pub(crate) fn on_completed(&mut self) {
        self.queues.pop_front();
    }

    /// Returns whether a non-persistent message to `destination` could overtake a pending write.
    ///
    /// Different queues have no mutual order. A send must not wait for another queue, because that
    /// queue may be full until the client's later acks have been read.
    pub(crate) fn could_be_overtaken(&self, destination: Option<&Destination>) -> bool {
        let Some(queue) = single_queue(destination) else {
            return !self.queues.is_empty();
        };
        self.queues
            .iter()
            .any(|pending| pending.as_ref().is_none_or(|pending| pending == queue))
    }
}

fn single_queue(destination: Option<&Destination>) -> Option<&Destination> {
    destination.filter(|it| it.is_physical() && !it.is_topic())
}
