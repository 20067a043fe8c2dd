//! Ends the work that a client began with a permission that it has since lost.

use corriere_core::provider::{AccessCheck, Cause, Event};

use crate::machine::clients::Consumer;
use crate::machine::ids::{ConnectionKey, ConsumerKey};
use crate::machine::state::Machine;
use crate::reserved_names::public_name;

impl Machine {
    /// Fails the blocked sends and ends the consumers and browsers of `connection` that `access`
    /// does not permit.
    pub(super) fn reauthorize(&mut self, connection: ConnectionKey, access: &dyn AccessCheck) {
        for number in self.admission.blocked_from(connection) {
            if let Some(blocked) = self.admission.blocked(number)
                && let Err(error) = access.check_write(&public_name(&blocked.demand.destination))
            {
                self.reject_blocked_send(number, &error);
            }
        }
        for key in self.clients.consumer_keys(connection).collect::<Vec<_>>() {
            self.end_if_denied(key, access);
        }
    }

    /// Ends an open consumer or browser unless `access` permits reading its destination, and
    /// writing to the dead-letter queue that it has named.
    fn end_if_denied(&mut self, key: ConsumerKey, access: &dyn AccessCheck) {
        let destination = if let Some(consumer) = self.clients.consumer(key)
            && !consumer.is_closed()
        {
            consumer.destination()
        } else if let Some(queue) = self.clients.browsed_queue(key)
            && let Some(queue) = self.destinations.queue(queue)
        {
            queue.destination()
        } else {
            return;
        };

        // The consumer of a mailbox reads the topics of its filters.
        let checked = match self.mailboxes.filters(destination) {
            Some(mut filters) => filters.try_for_each(|it| access.check_read(&it.settings.topic)),
            None => access.check_read(destination),
        };
        let mut cause = "the consumer lost its read permission";
        let checked = checked.and_then(|()| {
            cause = "the consumer lost the write permission for its dead-letter queue";
            let queue = self
                .clients
                .consumer(key)
                .and_then(Consumer::dead_letter_queue);
            queue.map_or(Ok(()), |queue| access.check_write(queue))
        });
        let Err(error) = checked else { return };

        let event = Event::SubscriptionEnded {
            subscription: key.1,
            error,
        };
        self.context.effects().notifications.push((key.0, event));
        if !self.clients.close_browser(key) {
            self.flag_possibly_delivered(key);
            self.abort_consumer(key, &Cause::failure(cause));
        }
    }
}
