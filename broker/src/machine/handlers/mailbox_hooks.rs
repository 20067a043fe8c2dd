//! What happens to a mailbox when its consumer, its connection or its queue ends.

use std::sync::Arc;

use corriere_core::Destination;
use corriere_core::advisory::{Advisory, AdvisoryTopic};
use corriere_store::SubscriptionName;

use crate::machine::advisories::{EndpointKey, Notice};
use crate::machine::errors::Expected;
use crate::machine::facts::{FactKey, MailboxPart};
use crate::machine::ids::{ConnectionKey, ConsumerKey, QueueKey};
use crate::machine::mailboxes::{self, Attachment, Filter};
use crate::machine::queue::{Queue, Shedding};
use crate::machine::state::Machine;
use crate::machine::timers::{MailboxTimer, Timer};

impl Machine {
    /// Lets the durable subscription of a mailbox or group collect non-persistent messages only while it has a
    /// consumer. Call this after the consumer `key` has opened or closed.
    pub(super) fn update_offline(&mut self, key: ConsumerKey) {
        if self.mailboxes.attachment(key.0).is_some()
            && let Some(queue) = self.queue_of_consumer(key)
            && let Some(name) = self.destinations.queue(queue).and_then(Queue::durable_name)
            && let Some(durable) = self.durables.get(name)
        {
            self.destinations.set_durable_offline(queue, durable.consumers.is_empty());
            self.set_shedding(queue, Shedding::NonPersistent);
        }
    }

    /// Starts the expiry of the mailbox and the delay of the will of a connection whose consumers have been closed.
    pub(super) fn leave_mailbox(&mut self, connection: ConnectionKey) {
        let Some(Attachment { mailbox: number, will, .. }) = self.mailboxes.detach(connection) else {
            return;
        };
        if let Some(mailbox) = self.mailboxes.get_mut(number) {
            (mailbox.connection, mailbox.offline_since) = (None, Some(self.context.now()));
            for filter in mailbox.filters().filter(|filter| filter.shared.is_none()) {
                self.advisories.close(EndpointKey::Consumer((connection, filter.consumer_id())));
                if !filter.settings.collects_offline {
                    self.destinations.unbind_mailbox(&filter.settings.topic, &mailbox.topic);
                }
            }
            if mailbox.is_durable
                && let Some(due) = mailbox.expires_at()
            {
                self.timers.insert(due, Timer::Mailbox(MailboxTimer::Expiry(number)));
                self.store_lifetime(number);
            }
        }
        if let Some(will) = will {
            self.start_will_delay(will);
        }
    }

    /// Deletes the filters and the facts of the mailbox that has the queue `key`, which is about to be deleted.
    /// Returns `false` if the queue is not that of a mailbox.
    pub(super) fn forget_mailbox(&mut self, key: QueueKey) -> bool {
        let topic = self.destinations.queue(key).map(Queue::destination);
        let Some(number) = topic.and_then(mailboxes::number_of) else { return false };
        let Some(mailbox) = self.mailboxes.remove(number) else { return true };
        for filter in mailbox.filters() {
            self.release_filter(filter, &mailbox.topic, key, mailbox.connection);
            if self.replays.cancel((key, filter.id)) {
                self.writes.push_last(FactKey::Mailbox(number, MailboxPart::Replay(filter.id)).delete());
            }
        }
        if let Some(due) = mailbox.expires_at() {
            self.timers.remove(due, Timer::Mailbox(MailboxTimer::Expiry(number)));
        }
        if let Some(will) = mailbox.will
            && self.is_will_delayed(will)
        {
            self.set_will_due(will, self.context.now());
        }
        if mailbox.is_durable {
            // The subscription must go first, or a crash could leave a mailbox that has lost its filters.
            for part in mailbox.parts() {
                self.writes.push_last(FactKey::Mailbox(number, part).delete());
            }
        }
        true
    }

    /// Undoes the effects of a filter that has been removed from the mailbox with the given `topic` and `queue`.
    pub(super) fn release_filter(
        &mut self,
        filter: &Filter,
        topic: &Destination,
        queue: QueueKey,
        connection: Option<ConnectionKey>,
    ) {
        if let Some(shared) = &filter.shared {
            if self.mailboxes.leave_group(shared)
                && let Some(group) =
                    self.durables.get(self.durables.stored_name(&SubscriptionName::shared(shared)))
            {
                self.timers
                    .insert(self.context.now(), Timer::Mailbox(MailboxTimer::GroupExpiry(group.queue)));
            }
            return;
        }
        self.destinations.unbind_mailbox(&filter.settings.topic, topic);
        if let Some(connection) = connection {
            self.advisories.close(EndpointKey::Consumer((connection, filter.consumer_id())));
        }
        if let Some(stored) = self.destinations.queue(queue).and_then(Queue::durable_name)
            && let Some(name) = filter.durable_name()
        {
            let client_id = Arc::clone(&self.durables.public_name(stored).client_id);
            let advisory = Advisory::SubscriptionDeleted { client_id, name };
            self.advisories
                .publish(|| Notice::new(AdvisoryTopic::Consumer, &filter.settings.topic, advisory));
        }
    }

    pub(super) fn store_lifetime(&mut self, number: u64) {
        if let Some(mailbox) = self.mailboxes.get(number).expected() {
            let lifetime = mailbox.lifetime(self.context.moment());
            self.writes.push(FactKey::Mailbox(number, MailboxPart::Lifetime).put(lifetime));
        }
    }

    pub(super) fn set_shedding(&mut self, queue: QueueKey, shedding: Shedding) {
        if let Some(queue) = self.destinations.queue_mut(queue).expected() {
            queue.set_shedding(shedding);
        }
    }

    pub(super) fn queue_of_consumer(&self, key: ConsumerKey) -> Option<QueueKey> {
        self.clients.consumer(key)?.queues().next()
    }
}
