//! Puts queues and consumers on the work list, which `dispatch` processes after the handlers have
//! returned.

use crate::machine::errors::Expected;
use crate::machine::ids::{ConsumerKey, QueueKey};
use crate::machine::state::Machine;

impl Machine {
    pub(super) fn schedule_queue(&mut self, key: QueueKey) {
        if let Some(queue) = self.destinations.queue_mut(key) {
            self.context.schedule_queue(queue);
        }
    }

    /// Schedules dispatch for a consumer whose credit or pending redeliveries have changed.
    pub(super) fn schedule_consumer(&mut self, key: ConsumerKey) {
        if self.sync_dispatcher(key).expected() == Some(true) {
            self.context.schedule_consumer(key);
        }
    }

    /// Tells the queue's dispatcher whether the consumer `key` can accept messages and whether it
    /// is stalled. Returns whether the consumer has a pending redelivery, or `None` if it no longer
    /// exists.
    pub(super) fn sync_dispatcher(&mut self, key: ConsumerKey) -> Option<bool> {
        let consumer = self.clients.consumer_mut(key)?;
        consumer.sync_dispatchers(&mut self.destinations, |queue| {
            self.context.schedule_queue(queue);
        });
        if consumer.can_serve_waiting() {
            self.context.schedule_turn(key);
        }
        Some(consumer.first_reserved().is_some())
    }
}
