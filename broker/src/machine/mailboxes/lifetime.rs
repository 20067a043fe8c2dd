//! What happens to a mailbox between commands: it goes offline, expires, is deleted or is
//! recovered.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use corriere_broker_store::SubscriptionName;
use corriere_broker_store::codec::fields::DecodeError;
use corriere_core::advisory::{Advisory, AdvisoryTopic};
use corriere_core::{Destination, Message};

use super::mailbox::{Filter, Mailbox};
use super::{Attachment, GROUP_MARKER, MailboxStep, number_of};
use crate::machine::advisories::{EndpointKey, Notice};
use crate::machine::budget::CLOSE_COST;
use crate::machine::continuation::MailboxWrite;
use crate::machine::destinations::Replay;
use crate::machine::errors::Expected;
use crate::machine::facts::{FactKey, MailboxPart};
use crate::machine::ids::{ConnectionKey, ConsumerKey, QueueKey};
use crate::machine::queue::{Queue, Shedding};
use crate::machine::timers::{MailboxTimer, Timer};

/// The time after which the broker tries again to delete a subscription that still had unsettled
/// messages.
const DELETION_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time after which a will tries again if it is waiting for memory, or if the store has
/// rejected it.
const WILL_RETRY_DELAY: Duration = Duration::from_millis(250);

/// What a timer needs from the machine.
pub(crate) enum MailboxRequest {
    /// Admit and route the will with this number, and pass it to [`MailboxStep::store_will`] or
    /// cancel it.
    PublishWill(u64, Box<Message>),
    /// Delete the subscription of an expired mailbox, or of a group without members.
    Unsubscribe(SubscriptionName),
}

impl MailboxStep<'_> {
    pub(crate) fn on_timer(&mut self, timer: MailboxTimer) -> Option<MailboxRequest> {
        let queue = match timer {
            MailboxTimer::Will(number) => {
                return Some(MailboxRequest::PublishWill(
                    number,
                    Box::new(self.due_will(number)?),
                ));
            }
            MailboxTimer::Expiry(number) => {
                let mailbox = self.mailboxes.get(number)?;
                if mailbox.expires_at()? > self.context.now() {
                    return None;
                }
                mailbox.queue
            }
            MailboxTimer::GroupExpiry(queue) => queue,
        };
        self.context.budget().charge(CLOSE_COST);
        let name = self
            .durables
            .public_name(self.destinations.queue(queue)?.durable_name()?);
        if self.mailboxes.members.contains_key(&*name.name) {
            return None;
        }
        Some(MailboxRequest::Unsubscribe(name.clone()))
    }

    /// Sets a timer again whose request could not be carried out.
    pub(crate) fn retry(&mut self, timer: MailboxTimer) {
        let delay = if let MailboxTimer::Will(_) = timer {
            WILL_RETRY_DELAY
        } else {
            DELETION_RETRY_DELAY
        };
        self.timers.insert(
            self.context.now().saturating_add(delay),
            Timer::Mailbox(timer),
        );
    }

    pub(crate) fn on_stored(&mut self, write: &MailboxWrite, is_stored: bool) {
        match *write {
            MailboxWrite::State {
                mailbox,
                key,
                ref value,
            } if is_stored => {
                match self.mailboxes.get_mut(mailbox) {
                    Some(mailbox) => mailbox.set_state(key, value.clone()),
                    // The mailbox was deleted before it knew of this fact.
                    None => self
                        .writes
                        .push(FactKey::Mailbox(mailbox, MailboxPart::State(key)).delete()),
                }
            }
            // Nothing can cancel a will during its write, because its delay is over.
            MailboxWrite::Will { number, .. } if is_stored => {
                _ = self.mailboxes.wills.remove(&number);
            }
            MailboxWrite::Will { number, .. } => self.retry(MailboxTimer::Will(number)),
            MailboxWrite::State { .. } | MailboxWrite::Resumed { .. } => {}
        }
    }

    /// Lets the durable subscription of a mailbox or group collect non-persistent messages only
    /// while it has a consumer. Call this after the consumer `key` has opened or closed.
    pub(crate) fn on_consumer_changed(&mut self, key: ConsumerKey) {
        if self.mailboxes.attachment(key.0).is_some()
            && let Some(queue) = self.queue_of_consumer(key)
            && let Some(name) = queue.durable_name()
            && let Some(durable) = self.durables.get(name)
        {
            let queue = queue.key();
            self.destinations
                .set_durable_offline(queue, durable.consumers.is_empty());
            self.set_shedding(queue, Shedding::NonPersistent);
        }
    }

    /// Starts the expiry of the mailbox and the delay of the will of a connection whose consumers
    /// have been closed.
    pub(crate) fn on_connection_closed(&mut self, connection: ConnectionKey) {
        let Some(Attachment {
            mailbox: number,
            will,
            ..
        }) = self.mailboxes.attachments.remove(&connection)
        else {
            return;
        };

        if let Some(mailbox) = self.mailboxes.get_mut(number) {
            (mailbox.connection, mailbox.offline_since) = (None, Some(self.context.now()));
            for filter in mailbox.filters().filter(|filter| filter.shared.is_none()) {
                self.advisories
                    .close(EndpointKey::Consumer((connection, filter.consumer_id())));
                if !filter.settings.collects_offline {
                    self.destinations
                        .unbind_mailbox(&filter.settings.topic, &mailbox.topic);
                }
            }
            if mailbox.is_durable
                && let Some(due) = mailbox.expires_at()
            {
                self.timers
                    .insert(due, Timer::Mailbox(MailboxTimer::Expiry(number)));
                self.store_lifetime(number);
            }
        }
        if let Some(will) = will {
            self.start_will_delay(will);
        }
    }

    /// Deletes the filters and the facts of the mailbox that has the queue `key`, which is about to
    /// be deleted. Returns `false` if the queue is not that of a mailbox.
    pub(crate) fn on_queue_deleted(&mut self, key: QueueKey) -> bool {
        let topic = self.destinations.queue(key).map(Queue::destination);
        let Some(number) = topic.and_then(number_of) else {
            return false;
        };
        let Some(mailbox) = self.mailboxes.by_number.remove(&number) else {
            return true;
        };

        for filter in mailbox.filters() {
            self.release_filter(filter, &mailbox.topic, key, mailbox.connection);
            if self.replays.cancel((key, filter.id)) {
                self.writes
                    .push_last(FactKey::Mailbox(number, MailboxPart::Replay(filter.id)).delete());
            }
        }

        if let Some(due) = mailbox.expires_at() {
            self.timers
                .remove(due, Timer::Mailbox(MailboxTimer::Expiry(number)));
        }
        if let Some(will) = mailbox.will
            && self.is_will_delayed(will)
        {
            self.set_will_due(will, self.context.now());
        }

        if mailbox.is_durable {
            // The subscription must go first, or a crash could leave a mailbox that has lost its
            // filters.
            for part in mailbox.parts() {
                self.writes
                    .push_last(FactKey::Mailbox(number, part).delete());
            }
        }
        true
    }

    /// Registers a recovered durable subscription if it is a mailbox or a group. A mailbox without
    /// facts has expired, unless it holds messages, which must not go with the facts that a repair
    /// has lost.
    pub(crate) fn recover_subscription(
        &mut self,
        name: &SubscriptionName,
        topic: &Destination,
        queue: QueueKey,
    ) {
        let has_messages = self
            .destinations
            .backlog(queue)
            .is_some_and(|it| it.len() > 0);
        if let Some(number) = number_of(topic) {
            let mut mailbox = Mailbox::new(topic.clone(), queue, true);
            mailbox.offline_since = Some(self.context.now());
            if has_messages {
                mailbox.expiry_millis = u64::MAX;
            }
            self.mailboxes.reserve_number(number);
            self.mailboxes.insert(number, mailbox);
        } else if name.is_shared() && name.name.contains(GROUP_MARKER) {
            // A repair may have lost the filters of the members.
            if !has_messages || !self.durables.awaits_subscriber(name) {
                self.timers.insert(
                    self.context.now(),
                    Timer::Mailbox(MailboxTimer::GroupExpiry(queue)),
                );
            }
        } else {
            return;
        }
        self.destinations.set_durable_offline(queue, true);
        self.set_shedding(queue, Shedding::NonPersistent);
    }

    pub(crate) fn recover_part(
        &mut self,
        number: u64,
        part: MailboxPart,
        value: Bytes,
    ) -> Result<(), DecodeError> {
        self.mailboxes.reserve_number(number);
        if let MailboxPart::Filter(id) | MailboxPart::Replay(id) = part {
            self.mailboxes.reserve_number(id);
        }
        let fact = FactKey::Mailbox(number, part);
        let Some(mailbox) = self.mailboxes.get_mut(number) else {
            // A crash has interrupted the deletion of the mailbox.
            self.writes.push(fact.delete());
            return Ok(());
        };

        match part {
            MailboxPart::Lifetime => {
                mailbox.recover_lifetime(&value, self.context.moment())?;
                // A repair may have restored the time at which an earlier connection ended.
                let name = self
                    .destinations
                    .queue(mailbox.queue)
                    .and_then(Queue::durable_name);
                if name.is_some_and(|name| self.durables.awaits_subscriber(name)) {
                    mailbox.offline_since = Some(self.context.now());
                }
            }
            MailboxPart::Filter(id) => {
                let filter = Filter::recovered(id, &value)?;
                let shared = filter.shared.clone();
                if shared.is_none() && filter.settings.collects_offline {
                    self.destinations
                        .bind_mailbox(&filter.settings.topic, &mailbox.topic);
                }
                mailbox.insert_filter(filter);
                if let Some(shared) = shared {
                    self.mailboxes.join_group(&shared);
                }
            }
            MailboxPart::Replay(id) => {
                let replay = Replay::recovered(fact, &value)?;
                self.cache.resume_ids_after(replay.last_id);
                self.replays.insert((mailbox.queue, id), replay);
            }
            MailboxPart::State(key) => mailbox.set_state(key, Some(value)),
        }
        Ok(())
    }

    /// Starts the timers of the recovered mailboxes and wills.
    pub(crate) fn end_recovery(&mut self) {
        for number in self.mailboxes.numbers() {
            if let Some(due) = self.mailboxes.get(number).and_then(Mailbox::expires_at) {
                self.timers
                    .insert(due, Timer::Mailbox(MailboxTimer::Expiry(number)));
            }
        }
        for will in self
            .mailboxes
            .wills
            .keys()
            .copied()
            .collect::<BTreeSet<_>>()
        {
            self.start_will_delay(will);
        }
    }

    /// Undoes the effects of a filter that has been removed from the mailbox with the given `topic`
    /// and `queue`.
    pub(super) fn release_filter(
        &mut self,
        filter: &Filter,
        topic: &Destination,
        queue: QueueKey,
        connection: Option<ConnectionKey>,
    ) {
        if let Some(user) = &filter.user {
            self.mailboxes.shapes.remove(user, &filter.settings.topic);
        }
        if let Some(shared) = &filter.shared {
            if self.mailboxes.leave_group(shared)
                && let Some(group) = self
                    .durables
                    .get(self.durables.stored_name(&SubscriptionName::shared(shared)))
            {
                self.timers.insert(
                    self.context.now(),
                    Timer::Mailbox(MailboxTimer::GroupExpiry(group.queue)),
                );
            }
            return;
        }

        self.destinations
            .unbind_mailbox(&filter.settings.topic, topic);
        if let Some(connection) = connection {
            self.advisories
                .close(EndpointKey::Consumer((connection, filter.consumer_id())));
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
            self.writes
                .push(FactKey::Mailbox(number, MailboxPart::Lifetime).put(lifetime));
        }
    }

    pub(super) fn set_shedding(&mut self, queue: QueueKey, shedding: Shedding) {
        if let Some(queue) = self.destinations.queue_mut(queue).expected() {
            queue.set_shedding(shedding);
        }
    }

    pub(super) fn queue_of_consumer(&self, key: ConsumerKey) -> Option<&Queue> {
        self.destinations
            .queue(self.clients.consumer(key)?.queues().next()?)
    }
}
