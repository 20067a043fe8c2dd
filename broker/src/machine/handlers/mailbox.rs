//! Opens, changes, expires and recovers mailboxes. See `machine/mailboxes.rs`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use corriere_core::advisory::is_advisory_topic;
use corriere_core::provider::{
    Ack, AckKind, Confirmation, Credit, MailboxCommand, MailboxFilter, OpenMailbox, ProviderError, Subscribe,
    SubscriptionKind,
};
use corriere_core::{Destination, DestinationKind, SessionId, SubscriptionId};
use corriere_store::SubscriptionName;
use corriere_store::codec::fields::DecodeError;

use super::reply::Reply;
use super::will::milliseconds;
use crate::internal;
use crate::machine::advisories::{Endpoint, EndpointKey};
use crate::machine::budget::CLOSE_COST;
use crate::machine::continuation::OnStored;
use crate::machine::destinations::Replay;
use crate::machine::errors::{Expected, already_exists, invalid_destination, not_found};
use crate::machine::facts::{FactKey, MailboxPart};
use crate::machine::ids::{ConnectionKey, QueueKey, RequestId};
use crate::machine::mailboxes::{self, Attachment, Filter, FilterKey, GROUP_MARKER, Mailbox, MailboxWrite};
use crate::machine::queue::{Queue, Shedding};
use crate::machine::state::Machine;
use crate::machine::timers::{MailboxTimer, Timer};

/// The time after which the broker tries again to delete a subscription that still had unsettled messages.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Machine {
    pub(super) fn handle_mailbox_command(
        &mut self,
        connection: ConnectionKey,
        request: RequestId,
        command: MailboxCommand,
    ) -> Result<Reply, ProviderError> {
        match command {
            MailboxCommand::Open(open) => return self.open_mailbox(connection, request, &open),
            MailboxCommand::Bind { filter, replays_retained, consumer } => {
                self.bind_filter(connection, filter, replays_retained, consumer)?;
            }
            MailboxCommand::Unbind { topic, group } => self.unbind_filter(connection, &(topic, group))?,
            MailboxCommand::Put { key, value, acknowledges } => {
                self.put_state(connection, key, value, acknowledges)?;
            }
            MailboxCommand::Leave { expiry, keeps_will } => {
                self.prepare_to_leave(connection, expiry, keeps_will)?;
            }
        }
        Ok(Reply::WhenStored)
    }

    pub(super) fn on_mailbox_timer(&mut self, timer: MailboxTimer) {
        match timer {
            MailboxTimer::Will(number) => self.publish_will(number),
            MailboxTimer::Expiry(number) => {
                if let Some(mailbox) = self.mailboxes.get(number)
                    && mailbox.expires_at().is_some_and(|due| due <= self.context.now())
                {
                    self.delete_unused(mailbox.queue, timer);
                }
            }
            MailboxTimer::GroupExpiry(queue) => self.delete_unused(queue, timer),
        }
    }

    pub(super) fn on_mailbox_stored(&mut self, write: MailboxWrite, is_stored: bool) {
        match write {
            MailboxWrite::State { .. } if !is_stored => {}
            MailboxWrite::State { mailbox: number, key, value } => match self.mailboxes.get_mut(number) {
                Some(mailbox) => mailbox.set_state(key, value),
                // The mailbox was deleted before it knew of this fact.
                None => self.writes.push(FactKey::Mailbox(number, MailboxPart::State(key)).delete()),
            },
            // This succeeds even if the store has rejected the new expiry, because consumers must be able to drain it.
            MailboxWrite::Resumed { mailbox, request } => {
                let contents =
                    self.mailboxes.get(mailbox).map(|it| Confirmation::Resumed(Box::new(it.contents())));
                self.confirm(request, contents.ok_or(ProviderError::ConnectionLost));
            }
            MailboxWrite::Will { number, routed } => self.on_will_stored(number, routed, is_stored),
        }
    }

    fn open_mailbox(
        &mut self,
        connection: ConnectionKey,
        request: RequestId,
        open: &OpenMailbox,
    ) -> Result<Reply, ProviderError> {
        if self.mailboxes.attachment(connection).is_some() {
            return Err(already_exists("mailbox", &open.name));
        }
        let name = self.clients.durable_name(connection, &open.name)?;
        let will = match &open.will {
            Some(message) => Some(self.prepare_will(connection, message, open.will_delay)?),
            None => None,
        };
        let resumed = self.resume_or_delete(&name, open.resumes)?;
        let number = resumed.unwrap_or_else(|| self.mailboxes.next_number());
        let is_durable = resumed.is_some() || !open.expiry.is_zero();
        let topic = mailboxes::topic_of(number).expected().ok_or(ProviderError::ConnectionLost)?;
        let kind = if is_durable { SubscriptionKind::Durable(name.name) } else { SubscriptionKind::Unnamed };
        let subscribe = subscription(open.session, (open.subscription, open.prefetch), topic.clone(), kind);
        self.open_consumer(connection, RequestId::ONE_WAY, &subscribe)?;
        let queue = self.queue_of_consumer((connection, open.subscription));
        let queue = queue.expected().ok_or(ProviderError::ConnectionLost)?;
        if resumed.is_none() {
            self.mailboxes.insert(number, Mailbox::new(topic, queue, is_durable));
        }

        let mailbox = self.mailboxes.get_mut(number).expected().ok_or(ProviderError::ConnectionLost)?;
        let charge = self.clients.account(connection).map(|it| it.charge_unchecked(mailbox.resource(), 0));
        if let Some(due) = mailbox.expires_at() {
            self.timers.remove(due, Timer::Mailbox(MailboxTimer::Expiry(number)));
        }
        (mailbox.connection, mailbox.offline_since) = (Some(connection), None);
        mailbox.expiry_millis = milliseconds(open.expiry);
        mailbox.set_charge(charge);
        if let Some(earlier) = mailbox.will.take()
            && self.is_will_delayed(earlier)
        {
            self.cancel_will(earlier);
        }
        let (session, subscription) = (open.session, open.subscription);
        let mut attachment = Attachment { mailbox: number, session, subscription, will: None };
        if let Some(mut will) = will {
            will.mailbox = number;
            attachment.will = Some(self.add_will(will));
        }
        self.mailboxes.attach(connection, attachment);
        if is_durable {
            self.destinations.set_durable_offline(queue, false);
            self.store_lifetime(number);
        }
        if resumed.is_none() {
            return Ok(Reply::WhenStored);
        }
        // The previous connection's writes complete before the lifetime fact, so the state is then up to date.
        self.writes
            .on_complete(OnStored::Mailbox(Box::new(MailboxWrite::Resumed { mailbox: number, request })));
        self.continue_replays(queue);
        Ok(Reply::Deferred)
    }

    /// Returns the mailbox with the public name `name` if it can be resumed. Otherwise deletes whatever has that name.
    fn resume_or_delete(
        &mut self,
        name: &SubscriptionName,
        resumes: bool,
    ) -> Result<Option<u64>, ProviderError> {
        let Some(durable) = self.durables.get(self.durables.stored_name(name)) else { return Ok(None) };
        if resumes
            && let Some(queue) = self.destinations.queue(durable.queue).expected()
            && let Some(mailbox) = self.mailboxes.find(queue.destination())
            && mailbox.expires_at().is_none_or(|due| due > self.context.now())
        {
            return Ok(mailboxes::number_of(&mailbox.topic));
        }
        self.unsubscribe(name)?;
        Ok(None)
    }

    fn attached(&self, connection: ConnectionKey) -> Result<(Attachment, &Mailbox), ProviderError> {
        let missing = || not_found("mailbox", "of the client");
        let attachment = self.mailboxes.attachment(connection).ok_or_else(missing)?;
        Ok((attachment, self.mailboxes.get(attachment.mailbox).ok_or_else(missing)?))
    }

    fn bind_filter(
        &mut self,
        connection: ConnectionKey,
        settings: MailboxFilter,
        replays_retained: bool,
        consumer: Option<(SubscriptionId, u32)>,
    ) -> Result<(), ProviderError> {
        let (attachment, mailbox) = self.attached(connection)?;
        check_filter_topic(&settings.topic)?;
        self.destinations.check_declared(&settings.topic)?;
        let existing = mailbox.filter(&mailboxes::key_of(&settings));
        if existing.is_none() {
            mailbox.check_room_for_filter(self.clients.account(connection), &settings)?;
        }
        let (existing_id, is_unchanged) =
            (existing.map(|it| it.id), existing.is_some_and(|it| it.settings == settings));
        let (topic, queue, is_durable) = (mailbox.topic.clone(), mailbox.queue, mailbox.is_durable);
        let shared = match existing {
            Some(existing) => existing.shared.clone(),
            None => self.shared_name(connection, &settings),
        };
        if let (Some(shared), Some(consumer)) = (&shared, consumer) {
            let kind = SubscriptionKind::SharedDurable(Arc::clone(shared));
            let subscribe = subscription(attachment.session, consumer, settings.topic.clone(), kind);
            self.open_consumer(connection, RequestId::ONE_WAY, &subscribe)?;
            self.advise_consumer(connection, &subscribe);
            self.update_offline((connection, consumer.0));
        }

        let id = existing_id.unwrap_or_else(|| self.mailboxes.next_number());
        let filter = Filter { id, settings, shared };
        match &filter.shared {
            Some(shared) if existing_id.is_none() => self.mailboxes.join_group(shared),
            Some(_) => {}
            None => {
                self.destinations.bind_mailbox(&filter.settings.topic, &topic);
                self.advise_filter(connection, attachment.session, &filter, is_durable);
            }
        }
        let mut replay_fact = None;
        if replays_retained {
            replay_fact = self.begin_replay(attachment.mailbox, &filter);
        }
        if is_durable && (!is_unchanged || replay_fact.is_some()) {
            self.writes
                .push(FactKey::Mailbox(attachment.mailbox, MailboxPart::Filter(id)).put(filter.to_fields()));
            if let Some(fact) = replay_fact {
                self.writes.extend_last(fact);
            }
        }
        if let Some(mailbox) = self.mailboxes.get_mut(attachment.mailbox).expected() {
            mailbox.insert_filter(filter);
            let shedding = mailbox.shedding();
            self.set_shedding(queue, shedding);
        }
        self.continue_replays(queue);
        Ok(())
    }

    /// Returns the name of the shared subscription for the group of `filter`. As for any shared subscription, it
    /// starts with the user's name.
    fn shared_name(&self, connection: ConnectionKey, filter: &MailboxFilter) -> Option<Arc<str>> {
        let name = format!("{GROUP_MARKER}{}/{}", filter.group.as_ref()?, filter.topic.name());
        Some(match self.clients.peer(connection).and_then(|peer| peer.verified_user.as_ref()) {
            Some(user) => format!("{user}/{name}").into(),
            None => name.into(),
        })
    }

    /// Reports a filter as a consumer, so that bridges forward its messages.
    fn advise_filter(
        &mut self,
        connection: ConnectionKey,
        session: SessionId,
        filter: &Filter,
        is_durable: bool,
    ) {
        let Ok(id) = self.clients.connection_id(connection) else { return };
        let endpoint = Endpoint {
            client_id: self.clients.client_id(connection).cloned(),
            subscription_name: if is_durable { filter.durable_name() } else { None },
            ..Endpoint::new(id.clone(), session, filter.settings.topic.clone())
        };
        let key = EndpointKey::Consumer((connection, filter.consumer_id()));
        self.advisories.close(key);
        self.advisories.open(key, endpoint);
    }

    fn unbind_filter(&mut self, connection: ConnectionKey, key: &FilterKey) -> Result<(), ProviderError> {
        let number = self.attached(connection)?.0.mailbox;
        let Some(mailbox) = self.mailboxes.get_mut(number).expected() else { return Ok(()) };
        let Some(filter) = mailbox.remove_filter(key) else { return Ok(()) };
        let has_replay_fact = self.replays.cancel((mailbox.queue, filter.id));
        let (topic, queue, is_durable) = (mailbox.topic.clone(), mailbox.queue, mailbox.is_durable);
        let shedding = mailbox.shedding();
        self.set_shedding(queue, shedding);
        self.release_filter(&filter, &topic, queue, Some(connection));
        if is_durable {
            self.writes.push(FactKey::Mailbox(number, MailboxPart::Filter(filter.id)).delete());
            if has_replay_fact {
                self.writes.extend_last(FactKey::Mailbox(number, MailboxPart::Replay(filter.id)).delete());
            }
        }
        Ok(())
    }

    fn put_state(
        &mut self,
        connection: ConnectionKey,
        key: u32,
        value: Option<Bytes>,
        acknowledges: Option<u64>,
    ) -> Result<(), ProviderError> {
        let (Attachment { mailbox: number, subscription, .. }, mailbox) = self.attached(connection)?;
        if !mailbox.is_durable {
            return Err(not_found("durable mailbox", "of the client"));
        }
        let mark = self.writes.mark();
        if let Some(delivery) = acknowledges {
            let kind = AckKind::Individual;
            let ack = Ack { subscription, first: delivery, last: delivery, kind, transaction: None };
            self.acknowledge(connection, RequestId::ONE_WAY, &ack)?;
        }
        let fact = FactKey::Mailbox(number, MailboxPart::State(key));
        let operation = match &value {
            Some(value) => fact.put(value.clone()),
            None => fact.delete(),
        };
        if self.writes.mark() == mark {
            self.writes.push(operation);
        } else {
            self.writes.extend_last(operation);
        }
        self.writes.on_complete(OnStored::Mailbox(Box::new(MailboxWrite::State {
            mailbox: number,
            key,
            value,
        })));
        Ok(())
    }

    fn prepare_to_leave(
        &mut self,
        connection: ConnectionKey,
        expiry: Option<Duration>,
        keeps_will: bool,
    ) -> Result<(), ProviderError> {
        let attachment = self.mailboxes.attachment(connection);
        let mut attachment = attachment.ok_or_else(|| not_found("mailbox", "of the client"))?;
        if !keeps_will && let Some(will) = attachment.will.take() {
            self.mailboxes.attach(connection, attachment);
            self.cancel_will(will);
        }
        if let Some(expiry) = expiry
            && let Some(mailbox) = self.mailboxes.get_mut(attachment.mailbox)
            && mailbox.is_durable
        {
            mailbox.expiry_millis = milliseconds(expiry);
            self.store_lifetime(attachment.mailbox);
        }
        Ok(())
    }

    /// Deletes the subscription of an expired mailbox, or of a group without members. `timer` tries again later.
    fn delete_unused(&mut self, queue: QueueKey, timer: MailboxTimer) {
        self.context.budget().charge(CLOSE_COST);
        let Some(stored) = self.destinations.queue(queue).and_then(Queue::durable_name) else { return };
        let name = self.durables.public_name(stored).clone();
        if !self.mailboxes.has_members(&name.name) && self.unsubscribe(&name).is_err() {
            self.timers.insert(self.context.now().saturating_add(RETRY_DELAY), Timer::Mailbox(timer));
        }
    }

    /// Registers a recovered durable subscription if it is a mailbox or a group. A mailbox without facts has
    /// expired, unless it holds messages, which must not go with the facts that a repair has lost.
    pub(super) fn recover_mailbox(&mut self, name: &SubscriptionName, topic: &Destination, queue: QueueKey) {
        if let Some(number) = mailboxes::number_of(topic) {
            let mut mailbox = Mailbox::new(topic.clone(), queue, true);
            mailbox.offline_since = Some(self.context.now());
            if self.destinations.backlog(queue).is_some_and(|it| it.len() > 0) {
                mailbox.expiry_millis = u64::MAX;
            }
            self.mailboxes.reserve_number(number);
            self.mailboxes.insert(number, mailbox);
        } else if name.is_shared() && name.name.contains(GROUP_MARKER) {
            self.timers.insert(self.context.now(), Timer::Mailbox(MailboxTimer::GroupExpiry(queue)));
        } else {
            return;
        }
        self.destinations.set_durable_offline(queue, true);
        self.set_shedding(queue, Shedding::NonPersistent);
    }

    pub(super) fn recover_mailbox_part(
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
            MailboxPart::Lifetime => mailbox.recover_lifetime(&value, self.context.moment())?,
            MailboxPart::Filter(id) => {
                let filter = Filter::recovered(id, &value)?;
                let shared = filter.shared.clone();
                if shared.is_none() && filter.settings.collects_offline {
                    self.destinations.bind_mailbox(&filter.settings.topic, &mailbox.topic);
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
    pub(super) fn finish_mailbox_recovery(&mut self) {
        for number in self.mailboxes.numbers() {
            if let Some(due) = self.mailboxes.get(number).and_then(Mailbox::expires_at) {
                self.timers.insert(due, Timer::Mailbox(MailboxTimer::Expiry(number)));
            }
        }
        for will in self.mailboxes.will_numbers() {
            self.start_will_delay(will);
        }
    }
}

fn check_filter_topic(topic: &Destination) -> Result<(), ProviderError> {
    internal::check(topic)?;
    if topic.kind() != DestinationKind::Topic || topic.is_composite() {
        return Err(invalid_destination(
            topic,
            "a filter must be one topic or wildcard that is not temporary",
        ));
    }
    if is_advisory_topic(topic) {
        return Err(invalid_destination(topic, "a filter cannot receive advisories"));
    }
    Ok(())
}

fn subscription(
    session: SessionId,
    (subscription, prefetch): (SubscriptionId, u32),
    destination: Destination,
    kind: SubscriptionKind,
) -> Subscribe {
    Subscribe {
        subscription,
        session,
        destination,
        credit: Credit::Window { prefetch, extension: Some(0) },
        is_default_credit: false,
        selector: None,
        is_exclusive: false,
        priority: 0,
        no_local: false,
        kind,
        is_retroactive: false,
        redelivery: None,
    }
}
