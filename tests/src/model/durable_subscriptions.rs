//! Models how durable subscriptions are created, activated, replaced and removed.

use std::sync::Arc;

use corriere_broker::DurableSubscription;
use corriere_broker::internal::DestinationStatsInternals;
use corriere_broker::machine::{BatchId, ConnectionKey, RequestId};
use corriere_broker_store::{Recipient, SubscriptionName};
use corriere_core::provider::Subscribe;
use corriere_core::{Destination, Message};

use super::dedup::is_stored;
use super::entry::{QueueKey, SubscriptionKey};
use super::{CheckResult, ExpectedResponse, Model, violation};

/// The model's state for a durable subscription.
#[derive(Clone, Debug)]
pub struct DurableSub {
    /// The client id and subscription name.
    pub name: SubscriptionName,
    /// The subscribed topic.
    pub topic: Destination,
    /// Whether the subscription skips messages that were published under its own client id.
    pub no_local: bool,
    /// Distinguishes this subscription from a later one with the same name.
    pub generation: u64,
    /// The consumer that is currently attached to the subscription, if any.
    pub consumer: Option<SubscriptionKey>,
    /// Whether the subscription has been persisted.
    is_stored: bool,
    /// The batch that persists the subscription.
    create_batch: Option<BatchId>,
    /// Subscribe requests that are waiting for the subscription to be persisted.
    pending_opens: Vec<(SubscriptionKey, RequestId)>,
}

impl DurableSub {
    pub(super) fn queue_key(&self) -> QueueKey {
        QueueKey::Durable {
            topic: self.topic.clone(),
            name: self.name.clone(),
            generation: self.generation,
        }
    }
}

impl Model {
    /// Returns all durable subscriptions.
    #[must_use]
    pub fn durable_subs(&self) -> &[DurableSub] {
        &self.durable_subs
    }

    /// Returns test coverage counters. They count how often a durable subscription was:
    /// - resumed with a backlog
    /// - recreated
    /// - removed with a backlog
    /// - recovered with a backlog
    #[must_use]
    pub fn durable_sub_coverage(&self) -> [u64; 4] {
        self.durable_sub_coverage
    }

    fn client_id(&self, connection: ConnectionKey) -> Option<&Arc<str>> {
        self.connections
            .iter()
            .find(|other| other.key == connection)?
            .client_id
            .as_ref()
    }

    fn qualified_name(
        &self,
        connection: ConnectionKey,
        name: &Arc<str>,
    ) -> Option<SubscriptionName> {
        let client_id = Arc::clone(self.client_id(connection)?);
        Some(SubscriptionName {
            client_id,
            name: Arc::clone(name),
        })
    }

    fn find_durable_sub(&self, name: &SubscriptionName) -> Option<&DurableSub> {
        self.durable_subs
            .iter()
            .find(|durable_sub| durable_sub.name == *name)
    }

    pub(super) fn queue_exists(&self, queue_key: &QueueKey) -> bool {
        match queue_key {
            QueueKey::Durable { generation, .. } => self
                .durable_subs
                .iter()
                .chain(&self.replaced)
                .any(|durable_sub| durable_sub.generation == *generation),
            QueueKey::Queue(_) | QueueKey::Private { .. } => true,
        }
    }

    /// Returns whether `queue_key` belongs to a durable subscription that is being replaced by a
    /// new one with the same name. The old subscription keeps its messages until the new one has
    /// been persisted.
    pub(super) fn is_being_replaced(&self, queue_key: &QueueKey) -> bool {
        matches!(queue_key, QueueKey::Durable { generation, .. } if self.replaced.iter().any(|durable_sub| durable_sub.generation == *generation))
    }

    /// Converts `recipient`, the store's name for a queue or durable subscription, to the model's
    /// key.
    pub(super) fn queue_key_of(&self, recipient: &Recipient) -> QueueKey {
        match recipient {
            Recipient::Queue(queue) => QueueKey::Queue(queue.clone()),
            Recipient::Subscription(name) => self
                .find_durable_sub(name)
                .expect("durable subscription exists")
                .queue_key(),
        }
    }

    /// Returns the durable subscriptions that would receive `message` from `sender` now.
    pub(super) fn durable_targets_for(
        &self,
        sender: ConnectionKey,
        message: &Message,
    ) -> Vec<QueueKey> {
        let sender = self.client_id(sender);
        let topic = message.headers().destination.as_ref();
        let matching = self.durable_subs.iter().filter(|durable_sub| {
            Some(&durable_sub.topic) == topic
                && !(durable_sub.no_local && Some(&durable_sub.name.client_id) == sender)
        });
        matching.map(DurableSub::queue_key).collect()
    }

    /// Returns whether `message` would be persisted if `sender` sent it now.
    pub(super) fn would_be_stored(&self, sender: ConnectionKey, message: &Message) -> bool {
        is_stored(message, &self.durable_targets_for(sender, message))
    }

    fn has_unsettled(&self, durable_sub: &DurableSub) -> bool {
        let queue_key = durable_sub.queue_key();
        self.entries
            .iter()
            .any(|entry| entry.queue_key == queue_key && entry.holder.is_some())
    }

    pub(super) fn open_durable_sub(
        &mut self,
        connection: ConnectionKey,
        request_id: RequestId,
        subscribe: &Subscribe,
        name: &Arc<str>,
    ) {
        let Some(name) = self.qualified_name(connection, name) else {
            return self
                .requests
                .expect_now(connection, request_id, ExpectedResponse::AnyError);
        };

        let Subscribe {
            destination,
            no_local,
            ..
        } = subscribe;
        if !destination.is_topic() || destination.is_temporary() {
            return self.requests.expect_now(
                connection,
                request_id,
                ExpectedResponse::InvalidDestination,
            );
        }

        if let Some(durable_sub) = self.find_durable_sub(&name) {
            let is_same = durable_sub.topic == *destination && durable_sub.no_local == *no_local;
            if durable_sub.consumer.is_some() || (!is_same && self.has_unsettled(durable_sub)) {
                return self.requests.expect_now(
                    connection,
                    request_id,
                    ExpectedResponse::AnyError,
                );
            }
            if !is_same {
                self.replace_durable_sub(&name);
                self.durable_sub_coverage[1] += 1;
            }
        }

        if self.find_durable_sub(&name).is_none() {
            self.create_durable_sub(name.clone(), destination.clone(), *no_local, false);
        }
        let key = (connection, subscribe.subscription);
        let has_messages = {
            let queue_key = self.queue_key_of(&Recipient::Subscription(name.clone()));
            self.open_subscription_at(connection, subscribe, queue_key.clone());
            self.entries
                .iter()
                .any(|entry| entry.queue_key == queue_key)
        };
        self.durable_sub_coverage[0] += u64::from(has_messages);
        let durable_sub = self
            .durable_subs
            .iter_mut()
            .find(|durable_sub| durable_sub.name == name)
            .expect("durable subscription exists");
        durable_sub.consumer = Some(key);
        if durable_sub.is_stored {
            return self.expect_after_dispatch(key, request_id);
        }
        durable_sub.pending_opens.push((key, request_id));
        self.requests.expect_pending(connection, request_id);
    }

    /// Checks the machine's durable subscriptions and their backlogs against the model.
    pub(super) fn check_durable_subs(&self, actual: &[DurableSubscription]) -> CheckResult {
        if !self.batches.is_empty() {
            return Ok(());
        }
        if actual.len() != self.durable_subs.len() {
            violation!(
                "the durable subscriptions are {actual:?}, expected {:?}",
                self.durable_subs
            );
        }

        for actual in actual {
            let name = SubscriptionName {
                client_id: Arc::clone(&actual.client_id),
                name: Arc::clone(&actual.name),
            };
            let Some(durable_sub) = self.find_durable_sub(&name) else {
                violation!("unexpected durable subscription {actual:?}");
            };
            let queue_key = durable_sub.queue_key();
            let pending = self
                .entries
                .iter()
                .filter(|entry| entry.queue_key == queue_key)
                .count() as u64;
            if actual.is_active != durable_sub.consumer.is_some()
                || actual.counts.pending != pending
                || !actual.counts.are_conserved()
            {
                violation!("got {actual:?}, expected {durable_sub:?} with {pending} messages");
            }
        }
        Ok(())
    }

    fn create_durable_sub(
        &mut self,
        name: SubscriptionName,
        topic: Destination,
        no_local: bool,
        is_stored: bool,
    ) {
        let generation = self.next_instance();
        let pending_opens = Vec::new();
        self.durable_subs.push(DurableSub {
            name,
            topic,
            no_local,
            generation,
            consumer: None,
            is_stored,
            create_batch: None,
            pending_opens,
        });
    }

    pub(super) fn recover_durable_sub(
        &mut self,
        name: SubscriptionName,
        topic: Destination,
        no_local: bool,
    ) {
        self.create_durable_sub(name, topic, no_local, true);
    }

    /// Records that the store batch `batch` persists the new durable subscription `name`. Fails if
    /// no client requested that subscription.
    pub(super) fn record_create_batch(
        &mut self,
        name: &SubscriptionName,
        batch: BatchId,
    ) -> CheckResult {
        let is_new = |durable_sub: &&mut DurableSub| {
            durable_sub.name == *name
                && !durable_sub.is_stored
                && durable_sub.create_batch.is_none()
        };
        let Some(durable_sub) = self.durable_subs.iter_mut().find(is_new) else {
            violation!("stored durable subscription {name}, which was not requested");
        };
        durable_sub.create_batch = Some(batch);
        Ok(())
    }

    /// Handles completion of the batch that creates a durable subscription.
    pub(super) fn on_durable_sub_stored(&mut self, batch: BatchId) {
        let is_in_batch = |durable_sub: &&mut DurableSub| durable_sub.create_batch == Some(batch);
        let Some(durable_sub) = self
            .durable_subs
            .iter_mut()
            .chain(&mut self.replaced)
            .find(is_in_batch)
        else {
            return;
        };
        durable_sub.is_stored = true;
        let (name, generation) = (durable_sub.name.clone(), durable_sub.generation);
        self.remove_replaced(&name, generation);
        let Some(durable_sub) = self.find_by_generation(generation) else {
            return;
        };
        for (key, request_id) in std::mem::take(&mut durable_sub.pending_opens) {
            self.awaiting_dispatch.push((key, request_id));
        }
    }

    /// Detaches the consumer `key` from its durable subscription. The subscription keeps its
    /// backlog.
    pub(super) fn deactivate(&mut self, key: &SubscriptionKey) {
        for durable_sub in self
            .durable_subs
            .iter_mut()
            .filter(|durable_sub| durable_sub.consumer == Some(*key))
        {
            durable_sub.consumer = None;
        }
    }

    pub(super) fn unsubscribe(
        &mut self,
        connection: ConnectionKey,
        request_id: RequestId,
        name: &Arc<str>,
    ) {
        let name = self.qualified_name(connection, name);
        let durable_sub = name.as_ref().and_then(|name| self.find_durable_sub(name));
        if durable_sub.is_none_or(|durable_sub| {
            durable_sub.consumer.is_some() || self.has_unsettled(durable_sub)
        }) {
            return self
                .requests
                .expect_now(connection, request_id, ExpectedResponse::AnyError);
        }
        let before = self.entries.len();
        name.iter().for_each(|name| self.remove_durable_sub(name));
        self.durable_sub_coverage[2] += u64::from(self.entries.len() < before);
        self.current_ack = Some(request_id);
        self.requests.expect_eventually(connection, request_id);
    }

    fn find_by_generation(&mut self, generation: u64) -> Option<&mut DurableSub> {
        self.durable_subs
            .iter_mut()
            .find(|durable_sub| durable_sub.generation == generation)
    }

    /// Marks the durable subscription `name` as replaced. The old subscription is removed only
    /// after its replacement has been persisted.
    fn replace_durable_sub(&mut self, name: &SubscriptionName) {
        let index = self
            .durable_subs
            .iter()
            .position(|durable_sub| durable_sub.name == *name)
            .expect("durable subscription exists");
        let mut durable_sub = self.durable_subs.remove(index);
        // Pending subscribe requests still complete after the store write, even though their
        // consumers have closed.
        for (key, request_id) in std::mem::take(&mut durable_sub.pending_opens) {
            self.requests.expect_eventually(key.0, request_id);
        }
        self.replaced.push(durable_sub);
    }

    /// Discards the earlier generations of the durable subscription `name`, with their messages.
    /// Only generations older than `generation` are discarded.
    fn remove_replaced(&mut self, name: &SubscriptionName, generation: u64) {
        let is_older = |durable_sub: &DurableSub| {
            durable_sub.name == *name && durable_sub.generation < generation
        };
        while let Some(index) = self.replaced.iter().position(is_older) {
            let durable_sub = self.replaced.remove(index);
            self.discard_backlog(&durable_sub);
        }
    }

    fn remove_durable_sub(&mut self, name: &SubscriptionName) {
        self.replace_durable_sub(name);
        self.remove_replaced(name, u64::MAX);
    }

    fn discard_backlog(&mut self, durable_sub: &DurableSub) {
        let queue_key = durable_sub.queue_key();
        let before = self.entries.len();
        self.entries.retain(|entry| entry.queue_key != queue_key);
        let discarded = (before - self.entries.len()) as u64;
        self.stats_mut(&durable_sub.topic).discarded += discarded;
    }
}
