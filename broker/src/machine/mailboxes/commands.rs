//! Clients' commands. [`MailboxStep::plan`] checks a command, and [`MailboxStep::apply`] lets it
//! take effect.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use corriere_broker_store::{StoreOperation, SubscriptionName};
use corriere_core::advisory::is_advisory_topic;
use corriere_core::provider::{
    Ack, AckKind, Credit, Cursor, MailboxCommand, MailboxFilter, OpenMailbox, ProviderError,
    Subscribe, SubscriptionKind, SubscriptionOptions,
};
use corriere_core::{Destination, DestinationKind, SessionId, SubscriptionId};

use super::mailbox::{Filter, FilterKey, Mailbox, key_of};
use super::wills::Will;
use super::{Attachment, GROUP_MARKER, MailboxStep, milliseconds, number_of, topic_of};
use crate::machine::advisories::{Endpoint, EndpointKey};
use crate::machine::continuation::{MailboxWrite, OnStored};
use crate::machine::destinations::Replay;
use crate::machine::errors::{Expected, already_exists, invalid_destination, not_found};
use crate::machine::facts::{FactKey, MailboxPart};
use crate::machine::ids::{ConnectionKey, QueueKey, RequestId};
use crate::machine::store_writes::WriteMark;
use crate::machine::timers::{MailboxTimer, Timer};
use crate::reserved_names;

/// What a command needs from the machine before it can take effect.
pub(crate) enum Prerequisite {
    /// Delete the durable subscription `replaced`, and open the mailbox's consumer.
    Open {
        replaced: Option<SubscriptionName>,
        subscribe: Subscribe,
    },
    /// Open and announce a consumer of a group's shared subscription.
    JoinGroup(Subscribe),
    Acknowledge(Ack),
}

/// What is left to do for a command that has taken effect.
pub(crate) enum Applied {
    /// Reply when the writes have completed.
    Done,
    /// The same, and continue the replays to this queue.
    Bound(QueueKey),
    /// Continue the replays to this queue. [`MailboxWrite::Resumed`] replies.
    Resumed(QueueKey),
}

impl MailboxStep<'_> {
    pub(crate) fn plan(
        &mut self,
        connection: ConnectionKey,
        command: &MailboxCommand,
    ) -> Result<Option<Prerequisite>, ProviderError> {
        match command {
            MailboxCommand::Open(open) => self.plan_open(connection, open).map(Some),
            MailboxCommand::Bind {
                filter, consumer, ..
            } => {
                let (attachment, mailbox) = self.attached(connection)?;
                check_filter_topic(&filter.topic)?;
                self.destinations.check_declared(&filter.topic)?;
                if mailbox.filter(&key_of(filter)).is_none() {
                    mailbox.check_room_for_filter(self.clients.account(connection), filter)?;
                    self.mailboxes
                        .shapes
                        .check_room(&self.clients.user(connection), &filter.topic)?;
                }
                let (Some(shared), Some(consumer)) =
                    (self.shared_name(connection, mailbox, filter), *consumer)
                else {
                    return Ok(None);
                };
                let (topic, kind) = (
                    filter.topic.clone(),
                    SubscriptionKind::SharedDurable(shared),
                );
                Ok(Some(Prerequisite::JoinGroup(subscription(
                    attachment.session,
                    consumer,
                    topic,
                    kind,
                ))))
            }
            MailboxCommand::Put { acknowledges, .. } => {
                let (Attachment { subscription, .. }, mailbox) = self.attached(connection)?;
                if !mailbox.is_durable {
                    return Err(not_found("durable mailbox", "of the client"));
                }
                let Some(delivery) = *acknowledges else {
                    return Ok(None);
                };
                let kind = AckKind::Individual;
                let ack = Ack {
                    subscription,
                    first: delivery,
                    last: delivery,
                    kind,
                    transaction: None,
                };
                Ok(Some(Prerequisite::Acknowledge(ack)))
            }
            MailboxCommand::Unbind { .. } | MailboxCommand::Leave { .. } => Ok(None),
        }
    }

    /// `will` is the admitted will of an `Open`. `mark` is from before the prerequisite was carried
    /// out.
    pub(crate) fn apply(
        &mut self,
        connection: ConnectionKey,
        request: RequestId,
        command: MailboxCommand,
        will: Option<Will>,
        mark: WriteMark,
    ) -> Result<Applied, ProviderError> {
        match command {
            MailboxCommand::Open(open) => return self.open(connection, request, &open, will),
            MailboxCommand::Bind {
                filter,
                replays_retained,
                ..
            } => {
                return self.bind_filter(connection, filter, replays_retained);
            }
            MailboxCommand::Unbind { topic, group } => {
                self.unbind_filter(connection, &(topic, group))?;
            }
            MailboxCommand::Put { key, value, .. } => {
                let number = self.attached(connection)?.0.mailbox;
                self.put_state(number, key, value, mark);
            }
            MailboxCommand::Leave { expiry, keeps_will } => {
                self.prepare_to_leave(connection, expiry, keeps_will)?;
            }
        }
        Ok(Applied::Done)
    }

    fn plan_open(
        &mut self,
        connection: ConnectionKey,
        open: &OpenMailbox,
    ) -> Result<Prerequisite, ProviderError> {
        if self.mailboxes.attachment(connection).is_some() {
            return Err(already_exists("mailbox", &open.name));
        }
        let name = self.clients.durable_name(connection, &open.name)?;
        let (mut resumed, mut replaced) = (None, None);
        if let Some(durable) = self.durables.get(self.durables.stored_name(&name)) {
            if open.resumes
                && let Some(queue) = self.destinations.queue(durable.queue).expected()
                && let Some(mailbox) = self.mailboxes.find(queue.destination())
                && mailbox
                    .expires_at()
                    .is_none_or(|due| due > self.context.now())
            {
                resumed = number_of(&mailbox.topic);
            } else {
                replaced = Some(name.clone());
            }
        }

        let number = resumed.unwrap_or_else(|| self.mailboxes.next_number());
        let is_durable = resumed.is_some() || !open.expiry.is_zero();
        let topic = topic_of(number)
            .expected()
            .ok_or(ProviderError::ConnectionLost)?;
        let kind = if is_durable {
            SubscriptionKind::Durable(name.name)
        } else {
            SubscriptionKind::Unnamed
        };
        let subscribe = subscription(
            open.session,
            (open.subscription, open.prefetch),
            topic,
            kind,
        );
        Ok(Prerequisite::Open {
            replaced,
            subscribe,
        })
    }

    fn open(
        &mut self,
        connection: ConnectionKey,
        request: RequestId,
        open: &OpenMailbox,
        will: Option<Will>,
    ) -> Result<Applied, ProviderError> {
        let queue = self.queue_of_consumer((connection, open.subscription));
        let queue = queue.expected().ok_or(ProviderError::ConnectionLost)?;
        let (queue, topic) = (queue.key(), queue.destination().clone());
        let number = number_of(&topic)
            .expected()
            .ok_or(ProviderError::ConnectionLost)?;
        let is_new = self.mailboxes.get(number).is_none();
        let is_durable = !is_new || !open.expiry.is_zero();
        if is_new {
            self.mailboxes
                .insert(number, Mailbox::new(topic, queue, is_durable));
        }

        let mailbox = self
            .mailboxes
            .get_mut(number)
            .expected()
            .ok_or(ProviderError::ConnectionLost)?;
        let charge = self
            .clients
            .account(connection)
            .map(|it| it.charge_unchecked(mailbox.resource(), 0));
        if let Some(due) = mailbox.expires_at() {
            self.timers
                .remove(due, Timer::Mailbox(MailboxTimer::Expiry(number)));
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
        let will = will.map(|will| self.add_will(number, will));
        self.mailboxes.attachments.insert(
            connection,
            Attachment {
                mailbox: number,
                session,
                subscription,
                will,
            },
        );
        if is_durable {
            self.destinations.set_durable_offline(queue, false);
            self.store_lifetime(number);
        }
        if is_new {
            return Ok(Applied::Done);
        }
        // The previous connection's writes complete before the lifetime fact, so the state is then
        // up to date.
        self.writes
            .on_complete(OnStored::Mailbox(Box::new(MailboxWrite::Resumed {
                mailbox: number,
                request,
            })));
        Ok(Applied::Resumed(queue))
    }

    fn attached(&self, connection: ConnectionKey) -> Result<(Attachment, &Mailbox), ProviderError> {
        let missing = || not_found("mailbox", "of the client");
        let attachment = self.mailboxes.attachment(connection).ok_or_else(missing)?;
        Ok((
            attachment,
            self.mailboxes.get(attachment.mailbox).ok_or_else(missing)?,
        ))
    }

    fn bind_filter(
        &mut self,
        connection: ConnectionKey,
        settings: MailboxFilter,
        replays_retained: bool,
    ) -> Result<Applied, ProviderError> {
        let (attachment, mailbox) = self.attached(connection)?;
        let existing = mailbox.filter(&key_of(&settings));
        let (existing_id, is_unchanged) = (
            existing.map(|it| it.id),
            existing.is_some_and(|it| it.settings == settings),
        );
        let (topic, queue, is_durable) = (mailbox.topic.clone(), mailbox.queue, mailbox.is_durable);
        let shared = self.shared_name(connection, mailbox, &settings);
        let user = if let Some(existing) = existing {
            existing.user.clone()
        } else {
            let user = self.clients.user(connection);
            self.mailboxes.shapes.add(&user, &settings.topic);
            Some(user)
        };
        let id = existing_id.unwrap_or_else(|| self.mailboxes.next_number());
        let filter = Filter {
            id,
            settings,
            shared,
            user,
        };
        match &filter.shared {
            Some(shared) if existing_id.is_none() => self.mailboxes.join_group(shared),
            Some(_) => {}
            None => {
                self.destinations
                    .bind_mailbox(&filter.settings.topic, &topic);
                self.advise_filter(connection, attachment.session, &filter, is_durable);
            }
        }

        let mut replay_fact = None;
        if replays_retained {
            replay_fact = self.begin_replay(attachment.mailbox, &filter);
        }
        if is_durable && (!is_unchanged || replay_fact.is_some()) {
            self.writes.push(
                FactKey::Mailbox(attachment.mailbox, MailboxPart::Filter(id))
                    .put(filter.to_fields()),
            );
            if let Some(fact) = replay_fact {
                self.writes.extend_last(fact);
            }
        }

        if let Some(mailbox) = self.mailboxes.get_mut(attachment.mailbox).expected() {
            mailbox.insert_filter(filter);
            let shedding = mailbox.shedding();
            self.set_shedding(queue, shedding);
        }
        Ok(Applied::Bound(queue))
    }

    /// Starts or restarts the replay to `filter`. Returns the fact that the caller must store, if
    /// it needs one.
    fn begin_replay(&mut self, number: u64, filter: &Filter) -> Option<StoreOperation> {
        let mailbox = self.mailboxes.get(number).expected()?;
        let key = (mailbox.queue, filter.id);
        let had_fact = self.replays.cancel(key);
        let mut replay = Replay::new(filter.settings.topic.clone(), self.cache.next_id());
        if mailbox.is_durable {
            replay.fact = Some(FactKey::Mailbox(number, MailboxPart::Replay(filter.id)));
            // A replay needs no fact if it can finish at once without any room in the store.
            let trial = self
                .retained
                .continue_replay(&replay, self.context.limits().replay_topics);
            self.context.budget().charge(trial.cost);
            if trial.rest.is_none() && trial.store_bytes == 0 && !had_fact {
                replay.fact = None;
            }
        }

        let fact = replay
            .fact
            .as_ref()
            .map(|fact| fact.put(replay.to_fields()));
        self.replays.insert(key, replay);
        fact
    }

    /// Returns the name of the shared subscription for the group of `filter`. As for any shared
    /// subscription, it starts with the user's name.
    fn shared_name(
        &self,
        connection: ConnectionKey,
        mailbox: &Mailbox,
        filter: &MailboxFilter,
    ) -> Option<Arc<str>> {
        if let Some(existing) = mailbox.filter(&key_of(filter)) {
            return existing.shared.clone();
        }
        let name = format!(
            "{GROUP_MARKER}{}/{}",
            filter.group.as_ref()?,
            filter.topic.name()
        );
        Some(
            match self
                .clients
                .peer(connection)
                .and_then(|peer| peer.verified_user.as_ref())
            {
                Some(user) => format!("{user}/{name}").into(),
                None => name.into(),
            },
        )
    }

    /// Reports a filter as a consumer, so that bridges forward its messages.
    fn advise_filter(
        &mut self,
        connection: ConnectionKey,
        session: SessionId,
        filter: &Filter,
        is_durable: bool,
    ) {
        let Ok(id) = self.clients.connection_id(connection) else {
            return;
        };
        let endpoint = Endpoint {
            client_id: self.clients.client_id(connection).cloned(),
            subscription_name: if is_durable {
                filter.durable_name()
            } else {
                None
            },
            ..Endpoint::new(id.clone(), session, filter.settings.topic.clone())
        };
        let key = EndpointKey::Consumer((connection, filter.consumer_id()));
        self.advisories.close(key);
        self.advisories.open(key, endpoint);
    }

    fn unbind_filter(
        &mut self,
        connection: ConnectionKey,
        key: &FilterKey,
    ) -> Result<(), ProviderError> {
        let number = self.attached(connection)?.0.mailbox;
        let Some(mailbox) = self.mailboxes.get_mut(number).expected() else {
            return Ok(());
        };
        let Some(filter) = mailbox.remove_filter(key) else {
            return Ok(());
        };

        let has_replay_fact = self.replays.cancel((mailbox.queue, filter.id));
        let (topic, queue, is_durable) = (mailbox.topic.clone(), mailbox.queue, mailbox.is_durable);
        let shedding = mailbox.shedding();
        self.set_shedding(queue, shedding);
        self.release_filter(&filter, &topic, queue, Some(connection));
        if is_durable {
            self.writes
                .push(FactKey::Mailbox(number, MailboxPart::Filter(filter.id)).delete());
            if has_replay_fact {
                self.writes
                    .extend_last(FactKey::Mailbox(number, MailboxPart::Replay(filter.id)).delete());
            }
        }
        Ok(())
    }

    /// Stores an entry of the state, atomically with the acknowledgement that was written since
    /// `mark`, if any.
    fn put_state(&mut self, mailbox: u64, key: u32, value: Option<Bytes>, mark: WriteMark) {
        let fact = FactKey::Mailbox(mailbox, MailboxPart::State(key));
        let operation = match &value {
            Some(value) => fact.put(value.clone()),
            None => fact.delete(),
        };
        if self.writes.mark() == mark {
            self.writes.push(operation);
        } else {
            self.writes.extend_last(operation);
        }
        self.writes
            .on_complete(OnStored::Mailbox(Box::new(MailboxWrite::State {
                mailbox,
                key,
                value,
            })));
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
            self.mailboxes.attachments.insert(connection, attachment);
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
}

fn check_filter_topic(topic: &Destination) -> Result<(), ProviderError> {
    reserved_names::check(topic)?;
    if topic.kind() != DestinationKind::Topic || topic.is_composite() {
        return Err(invalid_destination(
            topic,
            "a filter must be one topic or wildcard that is not temporary",
        ));
    }
    if is_advisory_topic(topic) {
        return Err(invalid_destination(
            topic,
            "a filter cannot receive advisories",
        ));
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
        credit: Credit::Window {
            prefetch,
            extension: Some(0),
        },
        is_default_credit: false,
        selector: None,
        is_exclusive: false,
        priority: 0,
        no_local: false,
        kind,
        is_retroactive: false,
        redelivery: None,
        cursor: Cursor::default(),
        options: SubscriptionOptions::default(),
    }
}
