//! Changes the topic, selector or `no_local` value of a durable subscription, and keeps its
//! messages. See `destinations/change.rs` for how a change is stored.
//!
//! JMS demands that such a change deletes the messages. A listener is not bound by that, and nor is
//! the first subscriber after a repair, whose settings the store may have lost.

use std::time::Duration;

use corriere_broker_store::{Recipient, SubscriptionName};
use corriere_core::Destination;
use corriere_core::provider::{ProviderError, Subscribe};

use crate::machine::continuation::OnStored;
use crate::machine::errors::Expected;
use crate::machine::ids::{ConnectionKey, ConsumerKey, QueueKey, RequestId, Target};
use crate::machine::queue::Queue;
use crate::machine::state::Machine;
use crate::machine::timers::Timer;
use crate::reserved_names::is_internal;

/// The delay before a change is written again to a store that was full.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Machine {
    /// Returns whether `subscribe` may change the existing subscription `name` instead of replacing
    /// it.
    pub(super) fn keeps_backlog(&self, name: &SubscriptionName, subscribe: &Subscribe) -> bool {
        let is_listener = subscribe
            .redelivery
            .as_ref()
            .is_some_and(|overrides| overrides.listener.is_some());
        let topic = self
            .durables
            .get(name)
            .and_then(|durable| self.destinations.name(Target::Queue(durable.queue)));
        // The subscription of a mailbox is tied to its internal topic.
        let is_ordinary =
            topic.is_some_and(|topic| !is_internal(topic)) && !is_internal(&subscribe.destination);
        is_ordinary && (is_listener || self.durables.awaits_subscriber(name))
    }

    /// Returns the former topics of the subscription with the public `name`, and then `topic`.
    ///
    /// The list is empty unless `topic` is the current topic, because the user's permission has
    /// been checked only for `topic`.
    pub(super) fn list_topics(
        &self,
        name: &SubscriptionName,
        topic: &Destination,
    ) -> Vec<Destination> {
        let stored = self.durables.stored_name(name).clone();
        let topics = self.topics_of(&Recipient::Subscription(stored));
        if topics.last() == Some(topic) {
            topics
        } else {
            Vec::new()
        }
    }

    /// Returns the former topics of a subscription, and then its current topic.
    pub(crate) fn topics_of(&self, source: &Recipient) -> Vec<Destination> {
        let Recipient::Subscription(name) = source else {
            return Vec::new();
        };
        let Some(durable) = self.durables.get(name) else {
            return Vec::new();
        };
        let current = self.destinations.name(Target::Queue(durable.queue));
        let topics = durable.former_topics.iter().chain(current);
        topics.cloned().collect()
    }

    /// Gives an unused subscription the settings of `subscribe`. The caller must then call
    /// [`Self::store_change`].
    pub(super) fn change_subscription(
        &mut self,
        connection: ConnectionKey,
        name: &SubscriptionName,
        subscribe: &Subscribe,
    ) -> Result<(), ProviderError> {
        let charge = self.charge_durable(connection, name, subscribe)?;
        let queue = self
            .durables
            .change(name, subscribe, &mut self.destinations)
            .and_then(|key| self.destinations.queue_mut(key))
            .expected()
            .ok_or(ProviderError::ConnectionLost)?;
        queue.usage_mut().release_charge();
        if let Some(charge) = charge {
            queue.usage().set_charge(charge);
        }
        Ok(())
    }

    /// Writes the settings of the subscription `name`, and then replies to the request that has
    /// `opened` a consumer.
    pub(super) fn store_change(
        &mut self,
        name: &SubscriptionName,
        opened: Option<(ConsumerKey, RequestId)>,
    ) {
        let Some((queue, number, change)) = self
            .durables
            .begin_storing_change(name, &self.destinations)
            .expected()
        else {
            return;
        };
        let stored = OnStored::SubscriptionChange {
            queue,
            number,
            opened,
        };
        self.writes.begin_batch(Some(change.to_fact(name)), stored);
    }

    /// Completes a write of [`Self::store_change`]. A full store does not fail the consumer, which
    /// may be the one that must drain the store.
    pub(super) fn on_change_stored(
        &mut self,
        queue: QueueKey,
        number: u64,
        opened: Option<(ConsumerKey, RequestId)>,
        is_stored: bool,
    ) {
        if let Some((consumer, request)) = opened {
            self.clients.confirm_after_dispatch(consumer, request);
        }

        // The subscription may have been deleted during the write.
        let Some(name) = self.destinations.queue(queue).and_then(Queue::durable_name) else {
            return;
        };
        let Some(writes) = self.durables.change_writes(name, queue) else {
            return;
        };
        if writes.latest != number {
            return;
        }
        writes.is_stored = is_stored;
        if !is_stored && !writes.has_timer {
            writes.has_timer = true;
            let due = self.context.now().saturating_add(RETRY_DELAY);
            self.timers.insert(due, Timer::StoreChange(queue));
        }
    }

    pub(super) fn retry_storing_change(&mut self, queue: QueueKey) {
        let Some(name) = self.destinations.queue(queue).and_then(Queue::durable_name) else {
            return;
        };
        let name = name.clone();
        if self.destinations.is_being_replaced(queue) {
            // The subscription returns if its replacement cannot be stored.
            let due = self.context.now().saturating_add(RETRY_DELAY);
            return self.timers.insert(due, Timer::StoreChange(queue));
        }
        if let Some(writes) = self.durables.change_writes(&name, queue) {
            writes.has_timer = false;
            if !writes.is_stored {
                self.store_change(&name, None);
            }
        }
    }
}
