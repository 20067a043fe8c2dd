//! Handlers that open consumers and manage topic subscriptions.
//!
//! An unshared subscription has at most one active consumer. A durable subscription cannot be
//! deleted, changed or replaced while it has a consumer or in-flight messages. The broker persists
//! each creation, change or deletion before replying to the client.

use std::collections::BTreeSet;
use std::sync::Arc;

use corriere_broker_store::{StoreError, StoreOperation, SubscriptionName};
use corriere_core::provider::{
    Cause, Event, ListedSubscription, ProviderError, Subscribe, SubscriptionKind,
};
use corriere_core::quota::Resource;
use corriere_core::{Destination, DiscardReason, Selector, SessionId, dead_letter};

use super::routing::check_physical;
use crate::machine::clients::{Browser, Consumer};
use crate::machine::continuation::OnStored;
use crate::machine::errors::{Expected, invalid_destination};
use crate::machine::facts::{FactKey, QueueSetting};
use crate::machine::footprint;
use crate::machine::ids::{ConnectionKey, ConsumerKey, QueueKey, RequestId, Target};
use crate::machine::queue::{Policy, Queue};
use crate::machine::state::Machine;

const CONFLICTING_CONSUMER: &str = "a consumer with a different topic or selector";

impl Machine {
    /// Opens a consumer. The reply to `request` is deferred until the messages that are already
    /// available have been dispatched to the new consumer.
    pub(super) fn open_consumer(
        &mut self,
        connection: ConnectionKey,
        request: RequestId,
        subscribe: &Subscribe,
    ) -> Result<(), ProviderError> {
        let (key, destination) = ((connection, subscribe.subscription), &subscribe.destination);
        self.clients.check_unused(key)?;
        check_subscribable(subscribe)?;
        self.destinations.check_declared(destination)?;
        if destination.is_temporary() {
            self.owned_temporary(connection, destination)?;
            self.check_temporary_subscriptions(destination)?;
        }

        self.clients.check_session(connection, subscribe.session)?;
        let durable_name = match &subscribe.kind {
            SubscriptionKind::Durable(name) => Some(self.clients.durable_name(connection, name)?),
            SubscriptionKind::SharedDurable(name) => Some(SubscriptionName::shared(name)),
            SubscriptionKind::Unnamed | SubscriptionKind::Shared(_) => None,
        };
        if let Some(queue) = subscribe.dead_letter_queue() {
            dead_letter::check_queue(queue)?;
            self.destinations.check_declared(queue)?;
            // The client chooses the name, so its quota must pay for the queue.
            self.create_charged(connection, [queue.clone()].into_iter())?;
        }

        self.check_search_cost(destination)?;
        let matched = self.destinations.matching_queues(destination);
        let matches = matched
            .len()
            .max(usize::from(self.destinations.find(destination).is_some()));
        let charge = self.charge_consumer(connection, subscribe, matches)?;
        let queues = match durable_name {
            Some(name) => {
                self.check_not_being_renamed(&name)?;
                let name = self.durables.stored_name(&name).clone();
                BTreeSet::from([self.activate_durable(key, request, subscribe, name)?])
            }
            None if destination.is_topic() => {
                BTreeSet::from([self.join_non_durable(connection, subscribe)?])
            }
            None => &self.destinations.bind_consumer(key, destination) | &matched,
        };
        self.clients
            .add_consumer(Consumer::new(key, subscribe, charge))?;
        for queue in queues {
            self.attach(key, queue);
            self.hand_over_retries(queue);
        }

        self.inherit_delays(key, destination);
        if !subscribe.kind.is_durable() {
            if self.bind_new_queues() {
                self.writes.on_complete(OnStored::ConsumerOpened {
                    consumer: key,
                    request,
                });
            } else {
                self.clients.confirm_after_dispatch(key, request);
            }
        }
        self.apply_default_prefetch(key);
        Ok(())
    }

    /// Attaches the consumer `key` to `queue`, and schedules dispatch if necessary.
    pub(super) fn attach(&mut self, key: ConsumerKey, queue: QueueKey) {
        if let Some(consumer) = self.clients.consumer_mut(key).expected()
            && let Some(queue) = self.destinations.queue_mut(queue).expected()
            && consumer.attach(queue)
        {
            self.context.schedule_queue(queue);
        }
        if let Some(consumer) = self.clients.consumer(key) {
            self.destinations
                .remember_selector(queue, consumer.selector());
        }
    }

    /// Returns the queue of a non-durable subscription. Creates the subscription unless it is
    /// shared and already exists.
    fn join_non_durable(
        &mut self,
        connection: ConnectionKey,
        subscribe: &Subscribe,
    ) -> Result<QueueKey, ProviderError> {
        if let Some(name) = subscribe.kind.name()
            && let Some((queue, selector)) = self.destinations.find_shared(name)
        {
            if *queue.destination() != subscribe.destination
                || selector != subscribe.selector.as_ref()
            {
                return Err(in_use(
                    &SubscriptionName::shared(name),
                    CONFLICTING_CONSUMER.to_owned(),
                ));
            }
            return Ok(queue.key());
        }

        self.check_subscription_cost(subscribe)?;
        let initial = self.admit_retained(subscribe)?;
        let queue = self
            .destinations
            .subscribe(connection, subscribe)
            .expected()
            .ok_or(ProviderError::ConnectionLost)?;
        self.replay_retained(queue, subscribe, initial);
        Ok(queue)
    }

    pub(super) fn set_default_prefetch(&mut self, destination: &Destination, prefetch: u32) {
        let Some(Target::Queue(key)) = self.destinations.find(destination) else {
            return;
        };
        let Some(queue) = self.destinations.queue_mut(key).expected() else {
            return;
        };
        queue.set_default_prefetch(prefetch);
        for consumer in queue.dispatcher().consumers().collect::<Vec<_>>() {
            self.apply_default_prefetch(consumer);
        }
    }

    /// Applies the queue's default prefetch to a consumer, notifies its client and schedules
    /// dispatch.
    fn apply_default_prefetch(&mut self, key: ConsumerKey) {
        if let Some(consumer) = self.clients.consumer_mut(key).expected()
            && let Some(prefetch) = match self.destinations.find_queue(consumer.destination()) {
                Some(queue) => queue.policy().prefetch,
                None => {
                    Policy::resolve(self.destinations.config(), consumer.destination()).prefetch
                }
            }
            && let Some(event) = consumer.apply_default_prefetch(prefetch)
        {
            self.context.effects().notifications.push((key.0, event));
        }
        self.schedule_consumer(key);
    }

    /// Attaches a consumer to a durable subscription, creating, changing or replacing the
    /// subscription if necessary.
    fn activate_durable(
        &mut self,
        consumer: ConsumerKey,
        request: RequestId,
        subscribe: &Subscribe,
        name: SubscriptionName,
    ) -> Result<QueueKey, ProviderError> {
        let (topic, no_local) = (&subscribe.destination, subscribe.no_local);
        if !topic.is_topic() || topic.is_temporary() {
            return Err(invalid_destination(
                topic,
                "a durable subscription requires a non-temporary topic",
            ));
        }

        if !name.is_shared() {
            self.check_inactive(&name)?;
        }
        if !self.has_settings_of(&name, subscribe) {
            self.check_inactive(&name).map_err(|_| {
                in_use(
                    self.durables.public_name(&name),
                    CONFLICTING_CONSUMER.to_owned(),
                )
            })?;
            self.check_settled(&name)?;
            self.check_subscription_cost(subscribe)?;
            self.check_user_selectors(consumer.0, subscribe)?;
            if self.keeps_backlog(&name, subscribe) {
                self.check_stored(&name)?;
                self.change_subscription(consumer.0, &name, subscribe)?;
            }
        }

        let is_reused = self.has_settings_of(&name, subscribe);
        if is_reused && self.durables.awaits_subscriber(&name) {
            self.adopt_rescued(&name, subscribe);
        }
        let existing = if is_reused {
            self.durables.get(&name)
        } else {
            None
        };
        let queue = match existing {
            Some(durable) if durable.has_unstored_change() => {
                let queue = durable.queue;
                self.store_change(&name, Some((consumer, request)));
                queue
            }
            Some(durable) if durable.is_stored => {
                self.clients.confirm_after_dispatch(consumer, request);
                durable.queue
            }
            Some(durable) => {
                // An earlier consumer created the subscription, and the write has not completed
                // yet.
                self.writes.join(
                    |other| matches!(other, OnStored::Subscribe { queue, .. } if *queue == durable.queue),
                    OnStored::Subscribe { consumer, queue: durable.queue, request },
                );
                durable.queue
            }
            None => {
                let charge = self.charge_durable(consumer.0, &name, subscribe)?;
                let initial = self.admit_retained(subscribe)?;
                let queue = self.durables.create(
                    &name,
                    topic,
                    no_local,
                    subscribe.selector.clone(),
                    &mut self.destinations,
                );
                let queue = queue.expected().ok_or(ProviderError::ConnectionLost)?;
                if let Some(charge) = charge {
                    self.destinations.set_charge(Target::Queue(queue), charge);
                }
                let stored = OnStored::Subscribe {
                    consumer,
                    queue,
                    request,
                };
                if self.durables.was_rescued(&name) {
                    // The store would otherwise keep the messages.
                    self.writes.begin_batch(
                        Some(StoreOperation::RemoveSubscription(name.clone())),
                        stored,
                    );
                    self.writes
                        .extend_last(creation_of(&name, topic, subscribe));
                } else {
                    self.writes
                        .begin_batch(Some(creation_of(&name, topic, subscribe)), stored);
                }
                if self.durables.was_changed(&name) {
                    self.writes
                        .extend_last(FactKey::Subscription(name.clone()).delete());
                }
                self.replay_retained(queue, subscribe, initial);
                queue
            }
        };
        self.durables.activate(&name, consumer);
        self.store_offline_since(name, None);
        Ok(queue)
    }

    /// Returns whether the durable subscription `name` exists with the settings of `subscribe`.
    fn has_settings_of(&self, name: &SubscriptionName, subscribe: &Subscribe) -> bool {
        self.durables.get(name).is_some_and(|durable| {
            durable.no_local == subscribe.no_local
                && self.destinations.durable_selector(durable.queue) == subscribe.selector.as_ref()
                && self.destinations.name(Target::Queue(durable.queue))
                    == Some(&subscribe.destination)
        })
    }

    /// Fails while the creation of the subscription is being stored, because that can still be
    /// undone.
    fn check_stored(&self, name: &SubscriptionName) -> Result<(), ProviderError> {
        if self.durables.get(name).is_some_and(|it| !it.is_stored) {
            let holder = "its creation; try again".to_owned();
            return Err(in_use(self.durables.public_name(name), holder));
        }
        Ok(())
    }

    /// Tells the store that a rescued subscription has the settings of its first subscriber. It
    /// does not wait for the write, because the subscriber must be able to drain a full store.
    fn adopt_rescued(&mut self, name: &SubscriptionName, subscribe: &Subscribe) {
        let queue = self.durables.adopt(name);
        if let Some(queue) = queue
            .and_then(|key| self.destinations.queue(key))
            .expected()
        {
            // With any other topic, the store would delete the messages.
            self.writes
                .push(creation_of(name, queue.stored_topic(), subscribe));
        }
    }

    /// Completes the creation of a durable subscription. If the store write failed, deletes the
    /// subscription and closes its consumer.
    pub(super) fn on_subscription_stored(
        &mut self,
        consumer: ConsumerKey,
        queue: QueueKey,
        request: RequestId,
        error: Option<ProviderError>,
    ) {
        // The subscription may have been deleted during the write.
        let name = self
            .destinations
            .queue(queue)
            .and_then(Queue::durable_name)
            .cloned();
        let Some(error) = error else {
            if let Some(name) = name {
                for replaced in self.durables.mark_stored(&name, queue) {
                    self.delete_queue(replaced, DiscardReason::SubscriptionReplaced);
                }
            }
            return self.clients.confirm_after_dispatch(consumer, request);
        };

        if self
            .clients
            .consumer(consumer)
            .is_some_and(|consumer| consumer.receives_from(queue))
        {
            self.abort_consumer(
                consumer,
                &Cause::failure("the durable subscription could not be stored"),
            );
        }

        if let Some(name) = name {
            if let Some(restored) = self.durables.revert(&name, queue, &mut self.destinations) {
                self.resume_queue(restored);
            }
            self.delete_queue(queue, DiscardReason::SubscriptionDeleted);
        }
        self.confirm(request, Err(error));
    }

    /// Deletes a durable subscription and its messages.
    pub(super) fn unsubscribe(&mut self, public: &SubscriptionName) -> Result<(), ProviderError> {
        self.check_not_being_renamed(public)?;
        let name = self.durables.stored_name(public).clone();
        self.durables
            .get(&name)
            .ok_or_else(|| self.durables.not_found(&name))?;
        self.check_inactive(&name)?;
        self.check_settled(&name)?;
        self.remove_subscription(name);
        Ok(())
    }

    /// Lists the durable subscriptions and the consumer queues of virtual topics. A subscription
    /// that is being replaced is still listed, because it returns if its replacement cannot be
    /// stored.
    pub(super) fn list_subscriptions(&self, requester: ConnectionKey) -> Vec<ListedSubscription> {
        let own = self.clients.client_id(requester);
        let mut listed = Vec::new();
        for queue in self.destinations.all_queues() {
            let (client_id, name) =
                match queue.durable_name().map(|it| self.durables.public_name(it)) {
                    Some(it) if Some(&it.client_id) == own => (None, Arc::clone(&it.name)),
                    Some(it) => (Some(Arc::clone(&it.client_id)), Arc::clone(&it.name)),
                    None if self
                        .destinations
                        .config()
                        .virtual_topic(queue.destination())
                        .is_some() =>
                    {
                        (None, Arc::default())
                    }
                    None => continue,
                };
            let Some(filters) = self.mailboxes.filters(queue.destination()) else {
                listed.push(ListedSubscription {
                    client_id,
                    name,
                    destination: queue.destination().clone(),
                });
                continue;
            };
            for filter in filters {
                if let Some(name) = filter.durable_name() {
                    let (client_id, destination) =
                        (client_id.clone(), filter.settings.topic.clone());
                    listed.push(ListedSubscription {
                        client_id,
                        name,
                        destination,
                    });
                }
            }
        }
        listed
    }

    pub(super) fn check_inactive(&self, name: &SubscriptionName) -> Result<(), ProviderError> {
        let Some(&(connection, _)) = self.durables.get(name).and_then(|it| it.consumers.first())
        else {
            return Ok(());
        };
        Err(in_use(
            self.durables.public_name(name),
            format!("a consumer of {}", self.clients.describe(connection)),
        ))
    }

    /// Fails if the durable subscription has unacknowledged messages. The subscription must not be
    /// deleted in that state, because a session or transaction could still return those messages to
    /// it.
    fn check_settled(&self, name: &SubscriptionName) -> Result<(), ProviderError> {
        let Some(durable) = self.durables.get(name) else {
            return Ok(());
        };
        let Some(queue) = self.destinations.queue(durable.queue).expected() else {
            return Ok(());
        };
        if queue.stats().in_flight == 0 {
            return Ok(());
        }
        let holder = match queue.dispatcher().consumers().next() {
            Some((connection, _)) => self.clients.describe(connection),
            None => "a prepared transaction".to_owned(),
        };
        Err(in_use(
            self.durables.public_name(name),
            format!(
                "{holder}, which has not settled {} of its messages",
                queue.stats().in_flight
            ),
        ))
    }

    /// Attaches the wildcard consumers that match a new queue, and charges those for which its
    /// creator has not paid.
    fn attach_wildcard_consumers(&mut self, queue: QueueKey, name: &Destination) {
        let consumers = self.destinations.bound_consumers(name);
        let sponsored = match self
            .destinations
            .queue(queue)
            .and_then(|it| it.usage().charge())
        {
            Some(charge) => self.sponsored(charge.account(), consumers.clone()),
            None => BTreeSet::new(),
        };
        for key in consumers {
            if !sponsored.contains(&key)
                && let Err(error) = self.try_charge_match(key, queue)
            {
                // A consumer that stayed open without the new queue would miss messages unnoticed.
                let cause = Cause::failure(error.to_string());
                let event = Event::SubscriptionEnded {
                    subscription: key.1,
                    error,
                };
                self.context.effects().notifications.push((key.0, event));
                self.abort_consumer(key, &cause);
            } else {
                self.attach(key, queue);
            }
        }
    }

    /// Attaches wildcard consumers to the queues that were created since the last call, and
    /// persists the new consumer queues of virtual topics. Returns `true` if it recorded a store
    /// operation.
    ///
    /// The store normally records a queue only when the queue gets its first message. An empty
    /// consumer queue must also survive a restart, so it has a setting.
    pub(super) fn bind_new_queues(&mut self) -> bool {
        let mut is_storing = false;
        while let Some(key) = self.destinations.pop_new_queue() {
            let Some(queue) = self.destinations.name(Target::Queue(key)).cloned() else {
                continue;
            };
            self.attach_wildcard_consumers(key, &queue);
            if self.destinations.config().virtual_topic(&queue).is_some() {
                let selection = self
                    .destinations
                    .stored_selection(&queue)
                    .unwrap_or_default();
                self.put_queue_setting(key, QueueSetting::Virtual, &selection);
                self.writes.on_complete(OnStored::VirtualQueue(queue));
                is_storing = true;
            }
        }
        is_storing
    }

    pub(super) fn on_virtual_queue_stored(
        &mut self,
        queue: Destination,
        outcome: &Result<(), StoreError>,
    ) {
        if let Err(error) = outcome {
            let text = format!(
                "the queue will not survive a restart until it has stored a message: {error}"
            );
            self.warn(queue, None, text);
        }
    }

    pub(super) fn open_browser(
        &mut self,
        key: ConsumerKey,
        session: SessionId,
        destination: &Destination,
        selector: Option<Selector>,
    ) -> Result<(), ProviderError> {
        self.clients.check_unused(key)?;
        check_physical(destination, "browsed")?;
        if destination.is_topic() {
            return Err(invalid_destination(
                destination,
                "only queues can be browsed",
            ));
        }

        if destination.is_temporary() {
            self.owned_temporary(key.0, destination)?;
            self.check_temporary_browsers(destination)?;
        }
        let charge = self.clients.charge(
            key.0,
            Resource::Consumers,
            footprint::of_selector(selector.as_ref()),
        )?;
        let queue = self.destinations.find_queue(destination);
        self.clients
            .add_browser(key, Browser::new(key.1, session, queue, selector, charge))?;
        match queue {
            Some(_) => self.poll_browser(key),
            None => self.context.effects().browse_ends.push(key),
        }
        Ok(())
    }
}

fn check_subscribable(
    Subscribe {
        destination,
        kind,
        no_local,
        ..
    }: &Subscribe,
) -> Result<(), ProviderError> {
    let reason = if destination
        .members()
        .any(|member| member.kind() != destination.kind())
    {
        "one consumer cannot receive from both queues and topics"
    } else if kind.is_shared() && (!destination.is_topic() || destination.is_temporary()) {
        "a shared subscription requires a non-temporary topic"
    } else if kind.is_shared() && *no_local {
        "a shared subscription cannot use `no_local`"
    } else {
        return Ok(());
    };
    Err(invalid_destination(destination, reason))
}

pub(super) fn in_use(name: &SubscriptionName, holder: String) -> ProviderError {
    let (name, client_id) = (name.name.to_string(), name.client_id.to_string());
    ProviderError::SubscriptionInUse {
        name,
        client_id,
        holder,
    }
}

fn creation_of(
    name: &SubscriptionName,
    topic: &Destination,
    subscribe: &Subscribe,
) -> StoreOperation {
    StoreOperation::CreateSubscription {
        subscription: name.clone(),
        topic: topic.clone(),
        no_local: subscribe.no_local,
        selector: subscribe
            .selector
            .as_ref()
            .map(|selector| selector.as_str().into()),
        shared: name.is_shared(),
    }
}
