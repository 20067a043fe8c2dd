//! Opens, changes, expires and recovers mailboxes. See `machine/mailboxes.rs`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use corriere_core::advisory::{Advisory, AdvisoryTopic, is_advisory_topic};
use corriere_core::provider::{
    Ack, AckKind, Confirmation, Credit, MAILBOX_STATE_KEY, MailboxCommand, MailboxFilter, OpenMailbox,
    ProviderError, Subscribe, SubscriptionKind,
};
use corriere_core::quota::Resource;
use corriere_core::{
    Body, Destination, DestinationKind, Message, SessionId, SubscriptionId, Timestamp, Value,
};
use corriere_store::SubscriptionName;

use super::step::Reply;
use crate::internal;
use crate::machine::advisories::{Endpoint, EndpointKey, Notice};
use crate::machine::budget::CLOSE_COST;
use crate::machine::continuation::OnStored;
use crate::machine::destinations::Replay;
use crate::machine::errors::{Expected, already_exists, invalid_destination, not_found};
use crate::machine::footprint;
use crate::machine::ids::{ConnectionKey, ConsumerKey, QueueKey, RequestId};
use crate::machine::mailboxes::{self, Attachment, Filter, FilterKey, GROUP_MARKER, Mailbox};
use crate::machine::queue::Queue;
use crate::machine::records::{MailboxPart, RecordKey};
use crate::machine::state::Machine;
use crate::machine::timers::Timer;

/// The number of transient topics beyond which the broker removes those that are not in use.
const MAX_TRANSIENT_TOPICS: usize = 16_384;

/// The most filters of one mailbox. Closing its connection visits all of them in one step.
const MAX_FILTERS: usize = 10_000;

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

        let charge = self.clients.account(connection).map(|it| it.charge_unchecked(resource(is_durable), 0));
        let mailbox = self.mailboxes.get_mut(number).expected().ok_or(ProviderError::ConnectionLost)?;
        if let Some(due) = mailbox.expires_at() {
            self.timers.remove(due, Timer::MailboxExpiry(number));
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
        // The previous connection's writes complete before the lifetime record, so the state is then up to date.
        self.writes.on_complete(OnStored::MailboxResumed { mailbox: number, request });
        self.continue_replays(number);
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

    /// Answers the request that has resumed a mailbox. It succeeds even if the store has rejected the new expiry,
    /// because consumers must be able to drain a full store.
    pub(super) fn confirm_resumed(&mut self, number: u64, request: RequestId) {
        let contents = self.mailboxes.get(number).map(|it| Confirmation::Resumed(Box::new(it.contents())));
        self.confirm(request, contents.ok_or(ProviderError::ConnectionLost));
    }

    fn store_lifetime(&mut self, number: u64) {
        if let Some(mailbox) = self.mailboxes.get(number).expected() {
            let record = mailbox.lifetime_record(self.context.moment());
            self.write_record(RecordKey::Mailbox(number, MailboxPart::Lifetime), Some(record));
        }
    }

    fn queue_of_consumer(&self, key: ConsumerKey) -> Option<QueueKey> {
        self.clients.consumer(key)?.queues().next()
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
            self.check_room_for_filter(connection, mailbox, &settings)?;
        }
        let (existing_id, is_unchanged) =
            (existing.map(|it| it.id), existing.is_some_and(|it| it.settings == settings));
        let (topic, is_durable) = (mailbox.topic.clone(), mailbox.is_durable);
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
        let mut replay_record = None;
        if replays_retained {
            replay_record = self.begin_replay(attachment.mailbox, &filter);
        }
        if is_durable && (!is_unchanged || replay_record.is_some()) {
            let key = |part| RecordKey::Mailbox(attachment.mailbox, part);
            self.write_record(key(MailboxPart::Filter(id)), Some(filter.to_record()));
            if replay_record.is_some() {
                self.add_record(key(MailboxPart::Replay(id)), replay_record);
            }
        }
        if let Some(mailbox) = self.mailboxes.get_mut(attachment.mailbox).expected() {
            mailbox.insert_filter(filter);
        }
        self.continue_replays(attachment.mailbox);
        Ok(())
    }

    fn check_room_for_filter(
        &self,
        connection: ConnectionKey,
        mailbox: &Mailbox,
        filter: &MailboxFilter,
    ) -> Result<(), ProviderError> {
        if mailbox.filter_count() >= MAX_FILTERS {
            let reason = format!("the session has reached the limit of {MAX_FILTERS} filters");
            return Err(ProviderError::QuotaExceeded { reason });
        }
        self.check_growth(connection, mailbox, mailbox.additional_weight(footprint::of_filter(filter)))
    }

    fn check_growth(
        &self,
        connection: ConnectionKey,
        mailbox: &Mailbox,
        weight: u64,
    ) -> Result<(), ProviderError> {
        match self.clients.account(connection) {
            Some(account) if weight > 0 => account.check(resource(mailbox.is_durable), weight),
            _ => Ok(()),
        }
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
        let has_replay_record = mailbox.cancel_replay(filter.id);
        let (topic, queue, is_durable) = (mailbox.topic.clone(), mailbox.queue, mailbox.is_durable);
        self.release_filter(&filter, &topic, queue, Some(connection));
        if is_durable {
            self.write_record(RecordKey::Mailbox(number, MailboxPart::Filter(filter.id)), None);
            if has_replay_record {
                self.add_record(RecordKey::Mailbox(number, MailboxPart::Replay(filter.id)), None);
            }
        }
        Ok(())
    }

    /// Undoes the effects of a filter that has been removed from the mailbox with the given `topic` and `queue`.
    fn release_filter(
        &mut self,
        filter: &Filter,
        topic: &Destination,
        queue: QueueKey,
        connection: Option<ConnectionKey>,
    ) {
        if let Some(shared) = &filter.shared {
            if self.mailboxes.leave_group(shared) {
                self.timers.insert(self.context.now(), Timer::DeleteGroups);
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
        let (key, value) = (RecordKey::Mailbox(number, MailboxPart::State(key)), value.map(Message::bytes));
        if self.writes.mark() == mark {
            self.write_record(key, value);
        } else {
            self.add_record(key, value);
        }
        Ok(())
    }

    /// Returns the record that a send of `message` adds to its sender's mailbox. See [`MAILBOX_STATE_KEY`].
    pub(super) fn state_key_of(&self, sender: ConnectionKey, message: &Message) -> Option<RecordKey> {
        let number = self.mailboxes.attachment(sender)?.mailbox;
        let Value::Int(key) = message.properties().get(MAILBOX_STATE_KEY)? else { return None };
        if !message.headers().is_persistent() || !self.mailboxes.get(number)?.is_durable {
            return None;
        }
        Some(RecordKey::Mailbox(number, MailboxPart::State(key.cast_unsigned())))
    }

    /// Fails if the sender has no quota for the entry that `message` adds to its mailbox.
    pub(super) fn check_state_quota(
        &self,
        sender: ConnectionKey,
        message: &Message,
    ) -> Result<(), ProviderError> {
        if self.state_key_of(sender, message).is_none() {
            return Ok(());
        }
        let (_, mailbox) = self.attached(sender)?;
        self.check_growth(sender, mailbox, mailbox.state_entry_weight())
    }

    /// Adds the entry `key` for a send, atomically with the last recorded operation.
    pub(super) fn add_state_of_send(&mut self, key: RecordKey) {
        self.add_record(key, Some(Message::new(Body::Empty)));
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

    /// Lets the durable subscription of a mailbox or group collect non-persistent messages only while it has a
    /// consumer. Call this after the consumer `key` has opened or closed.
    pub(super) fn update_offline(&mut self, key: ConsumerKey) {
        if self.mailboxes.attachment(key.0).is_some()
            && let Some(queue) = self.queue_of_consumer(key)
            && let Some(name) = self.destinations.queue(queue).and_then(Queue::durable_name)
            && let Some(durable) = self.durables.get(name)
        {
            self.destinations.set_durable_offline(queue, durable.consumers.is_empty());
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
                self.timers.insert(due, Timer::MailboxExpiry(number));
                self.store_lifetime(number);
            }
        }
        if let Some(will) = will {
            self.start_will_delay(will);
        }
    }

    pub(super) fn expire_mailbox(&mut self, number: u64) {
        let now = self.context.now();
        self.context.budget().charge(CLOSE_COST);
        if let Some(mailbox) = self.mailboxes.get(number)
            && mailbox.expires_at().is_some_and(|due| due <= now)
            && let Some(stored) = self.destinations.queue(mailbox.queue).and_then(Queue::durable_name)
        {
            let name = self.durables.public_name(stored).clone();
            if self.unsubscribe(&name).is_err() {
                self.timers.insert(now.saturating_add(RETRY_DELAY), Timer::MailboxExpiry(number));
            }
        }
    }

    /// Deletes the shared subscriptions of the groups that have no members.
    pub(super) fn delete_abandoned_groups(&mut self) {
        let mut remaining = Vec::new();
        while let Some(shared) = self.mailboxes.abandoned_groups().pop_first() {
            self.context.budget().charge(CLOSE_COST);
            let name = SubscriptionName::shared(&shared);
            let exists = self.durables.get(self.durables.stored_name(&name)).is_some();
            if exists && self.unsubscribe(&name).is_err() {
                remaining.push(shared);
            }
            if self.context.budget().is_spent() {
                break;
            }
        }
        let abandoned = self.mailboxes.abandoned_groups();
        let delay = if abandoned.is_empty() { RETRY_DELAY } else { Duration::from_millis(1) };
        abandoned.extend(remaining);
        if !abandoned.is_empty() {
            self.timers.insert(self.context.now().saturating_add(delay), Timer::DeleteGroups);
        }
    }

    /// Deletes the filters and the records of the mailbox that has the queue `key`, which is about to be deleted.
    /// Returns `false` if the queue is not that of a mailbox.
    pub(super) fn forget_mailbox(&mut self, key: QueueKey) -> bool {
        let topic = self.destinations.queue(key).map(Queue::destination);
        let Some(number) = topic.and_then(mailboxes::number_of) else { return false };
        let Some(mailbox) = self.mailboxes.remove(number) else { return true };
        for filter in mailbox.filters() {
            self.release_filter(filter, &mailbox.topic, key, mailbox.connection);
        }
        if let Some(due) = mailbox.expires_at() {
            self.timers.remove(due, Timer::MailboxExpiry(number));
        }
        if let Some(will) = mailbox.will
            && self.is_will_delayed(will)
        {
            self.set_will_due(will, self.context.now());
        }
        let records = self.records.remove_mailbox(number);
        self.remove_records(records);
        true
    }

    /// Returns whether `destination` is a missing topic that a connection with a mailbox need not pay for. A new virtual
    /// topic is not free if it creates queues, and neither is a mirrored topic.
    pub(super) fn is_transient(&self, destination: &Destination) -> bool {
        destination.kind() == DestinationKind::Topic
            && destination.is_physical()
            && self.destinations.find(destination).is_none()
            && self.destinations.group_queues(destination).is_empty()
            && !self.destinations.is_mirrored(destination)
    }

    /// Creates `destination` if it is a missing topic, and makes room by removing the oldest transient topics. Devices
    /// can use millions of topic names, and a topic without subscriptions holds only statistics.
    pub(super) fn create_transient_topic(&mut self, destination: &Destination) {
        if !self.is_transient(destination) {
            return;
        }
        // Two attempts for each new topic shorten the list again after many topics were in use.
        for _ in 0..2 {
            if self.mailboxes.transient_topics().len() >= MAX_TRANSIENT_TOPICS
                && let Some(oldest) = self.mailboxes.transient_topics().pop_front()
                && let Some(name) = self.destinations.name(oldest).cloned()
            {
                if self.destinations.queue_count(oldest) + self.destinations.incoming(oldest) == 0 {
                    self.destinations.remove(&name);
                } else {
                    self.mailboxes.transient_topics().push_back(oldest);
                }
            }
        }
        let created = self.destinations.find_or_create(destination);
        self.mailboxes.transient_topics().extend(created);
    }

    /// Registers a recovered durable subscription if it is a mailbox or a group. Until its records have been read, a
    /// mailbox counts as expired and a group as abandoned.
    pub(super) fn recover_mailbox(&mut self, name: &SubscriptionName, topic: &Destination, queue: QueueKey) {
        if let Some(number) = mailboxes::number_of(topic) {
            let mut mailbox = Mailbox::new(topic.clone(), queue, true);
            mailbox.offline_since = Some(self.context.now());
            self.mailboxes.reserve_number(number);
            self.mailboxes.insert(number, mailbox);
        } else if name.is_shared() && name.name.contains(GROUP_MARKER) {
            self.mailboxes.abandoned_groups().insert(Arc::clone(&name.name));
        } else {
            return;
        }
        self.destinations.set_durable_offline(queue, true);
    }

    pub(super) fn recover_mailbox_part(&mut self, number: u64, part: MailboxPart, record: Option<&Message>) {
        self.mailboxes.reserve_number(number);
        if let MailboxPart::Filter(id) | MailboxPart::Replay(id) = part {
            self.mailboxes.reserve_number(id);
        }
        let (Some(mailbox), Some(record)) = (self.mailboxes.get_mut(number), record) else { return };
        match part {
            MailboxPart::Lifetime => mailbox.recover_lifetime(record, self.context.moment()),
            MailboxPart::Filter(id) => {
                let Some(filter) = Filter::recovered(id, record).expected() else { return };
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
                if let Some(replay) = Replay::recovered(record).expected() {
                    mailbox.replays.insert(id, replay);
                }
            }
            // `on_record_stored` applies the state.
            MailboxPart::State(_) => {}
        }
    }

    /// Starts the timers of the recovered mailboxes, groups and wills.
    pub(super) fn finish_mailbox_recovery(&mut self) {
        for number in self.mailboxes.numbers() {
            // A filter is stored after the lifetime, so that record was unreadable. The messages must not go with it.
            if !self.records.contains(&RecordKey::Mailbox(number, MailboxPart::Lifetime))
                && let Some(mailbox) = self.mailboxes.get_mut(number)
                && mailbox.filter_count() > 0
            {
                mailbox.expiry_millis = u64::MAX;
            }
            if let Some(due) = self.mailboxes.get(number).and_then(Mailbox::expires_at) {
                self.timers.insert(due, Timer::MailboxExpiry(number));
            }
        }
        for will in self.mailboxes.will_numbers() {
            self.start_will_delay(will);
        }
        if !self.mailboxes.abandoned_groups().is_empty() {
            self.timers.insert(self.context.now(), Timer::DeleteGroups);
        }
    }
}

pub(super) fn milliseconds(duration: Duration) -> u64 {
    Timestamp(0).saturating_add(duration).0
}

/// Returns the quota to which the size of a mailbox counts.
fn resource(is_durable: bool) -> Resource {
    if is_durable { Resource::DurableSubscriptions } else { Resource::Consumers }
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
