//! Fans out sends to their recipients, attaches wildcard consumers to new queues, and retains topic messages.
//!
//! All recipients of a send share one store operation, so a crash keeps the message for all of them or none.

use std::sync::Arc;

use corriere_core::message::FORWARDED_FROM;
use corriere_core::provider::{ProviderError, SendMessage, Subscribe};
use corriere_core::{DeliveryMode, Destination, DiscardReason, Message, Value};
use corriere_store::{EnqueueReason, StoreError, StoreOperation, StoredId, SubscriptionName};

use crate::machine::budget::COPY_COST;
use crate::machine::cache::RoutedMessage;
use crate::machine::continuation::OnStored;
use crate::machine::destinations::RetainedMessages;
use crate::machine::errors::{Expected, invalid_destination};
use crate::machine::ids::{ConnectionKey, QueueKey, Target};
use crate::machine::state::Machine;
use crate::machine::warnings::WarningKind;

impl Machine {
    /// Returns whether `message` must be written to the store for `recipient`, one of the destinations that
    /// it is routed to. This is the case for a persistent message to a non-temporary queue, or to a topic
    /// that has a matching durable subscription.
    pub(super) fn stores_copy(
        &self,
        sender: ConnectionKey,
        recipient: &Destination,
        message: &Message,
    ) -> bool {
        if !message.headers().is_persistent() || recipient.is_temporary() {
            return false;
        }
        let Some(Target::Topic(topic)) = self.destinations.find(recipient) else {
            return !recipient.is_topic();
        };
        self.destinations.durable_queues(topic, self.clients.client_id(sender), message).next().is_some()
    }

    /// Routes a message to every recipient of its destination header. Returns `None` if the destination is a
    /// wildcard or a temporary destination that does not exist.
    pub(super) fn route_send(
        &mut self,
        message: Arc<Message>,
        sender: ConnectionKey,
    ) -> Option<RoutedMessage> {
        let destination = message.headers().destination.as_ref()?;
        if !destination.is_composite() && self.destinations.is_direct(destination) {
            let target = self.destinations.find_or_create(destination)?;
            return Some(self.route(message, target, sender));
        }
        let targets = self.resolve_targets(destination, &message);
        let message = if destination.is_physical() && targets.iter().any(|(_, header)| header != destination)
        {
            let (mut forwarded, source) = (Message::clone(&message), destination.to_string());
            forwarded.properties_mut_unchecked().set_unchecked(FORWARDED_FROM, Value::String(source.into()));
            Arc::new(forwarded)
        } else {
            message
        };
        // The store needs consecutive ids. A topic's own reference is not stored, so those get their ids first,
        // followed by the durable subscriptions and then the stored queues.
        let (stored_queues, others): (Vec<_>, Vec<_>) = targets
            .into_iter()
            .partition(|(target, header)| matches!(target, Target::Queue(_)) && !header.is_temporary());
        let insert = |machine: &mut Self, (target, header)| {
            let copy = machine.cache.insert_shared(&message, &header, target);
            machine.routed_to(target, copy)
        };
        let mut parts: Vec<_> = others.into_iter().map(|to| insert(self, to)).collect();
        for part in &mut parts {
            self.add_durable_copies(part, sender);
        }
        parts.extend(stored_queues.into_iter().map(|to| insert(self, to)));
        self.context.budget().charge(COPY_COST * parts.len() as u64);
        let mut parts = parts.into_iter();
        let first = parts.next()?;
        Some(RoutedMessage { forwards: parts.collect(), ..first })
    }

    /// Returns each queue and topic that a message sent to `destination` reaches, with the `JMSDestination` that
    /// its consumers see.
    fn resolve_targets(
        &mut self,
        destination: &Destination,
        message: &Message,
    ) -> Vec<(Target, Destination)> {
        let mut targets = Vec::new();
        for member in destination.members().filter(Destination::is_physical) {
            let routes = self.destinations.routes(&member, Some(message));
            self.context.budget().charge(routes.cost);
            for queue in &routes.unselected {
                self.report_discard(queue, DiscardReason::Unselected);
            }
            for (to, header) in routes.recipients {
                let target = match self.destinations.find(&to) {
                    Some(target) => Some(target),
                    None => self.destinations.find_or_create(&to),
                };
                if let Some(target) = target.expected() {
                    targets.push((target, header));
                }
            }
        }
        targets
    }

    /// Attaches wildcard consumers to the queues that were created since the last call, and persists the new
    /// consumer queues of virtual topics. Returns `true` if it recorded a store operation.
    ///
    /// The store normally records a queue only when the queue gets its first message. An empty consumer queue
    /// must also survive a restart, so it is stored as a durable subscription that never holds messages. Its selector
    /// holds those of a selector-aware queue.
    pub(super) fn bind_new_queues(&mut self) -> bool {
        let mut is_storing = false;
        while let Some(key) = self.destinations.pop_new_queue() {
            let Some(queue) = self.destinations.name(Target::Queue(key)).cloned() else { continue };
            self.attach_wildcard_consumers(key, &queue);
            if let Some(topic) = self.destinations.config().virtual_topic(&queue) {
                self.writes.record(StoreOperation::CreateSubscription {
                    subscription: SubscriptionName::for_virtual_queue(&queue),
                    topic,
                    no_local: false,
                    selector: self.destinations.stored_selection(&queue),
                    shared: true,
                });
                self.writes.on_complete(OnStored::VirtualQueue(queue));
                is_storing = true;
            }
        }
        is_storing
    }

    pub(super) fn on_virtual_queue_stored(&mut self, queue: Destination, outcome: &Result<(), StoreError>) {
        if let Err(error) = outcome {
            let text = format!("the queue will not survive a restart until it has stored a message: {error}");
            self.warn(queue, None, text);
        }
    }

    /// Keeps a published message for future retroactive consumers, if the publisher or the topic's policy
    /// asks for it to be retained. `id` is the id with which it was routed.
    pub(super) fn retain(&mut self, target: Target, message: &Arc<Message>, id: StoredId) {
        let Some(topic) = self.retaining_topic(target) else { return };
        let count = self.destinations.limits(topic, Some(target)).retained_messages;
        let is_flagged = RetainedMessages::is_flagged(message);
        if !is_flagged && count == 0 {
            return;
        }
        let topic = topic.clone();
        let fits = if is_flagged {
            self.store_retained(&topic, message);
            self.retained.record_flagged(&topic, message, id)
        } else {
            self.retained.record_recent(&topic, message, count)
        };
        self.remove_dropped_retained();
        if is_flagged && !fits {
            self.report_discard(&topic, DiscardReason::NotRetained);
        }
        if !fits && self.warnings.is_due(&topic, WarningKind::Eviction, self.context.now()) {
            let text = "dropping retained messages: they exceed their share of `broker.memory_limit`";
            self.warn(topic, None, text.to_owned());
        }
    }

    /// Fails if the message asks to be retained and its user or its transaction has no room for that.
    pub(super) fn check_room_to_retain(
        &mut self,
        connection: ConnectionKey,
        send: &SendMessage,
    ) -> Result<(), ProviderError> {
        let message = &send.message;
        let Some(to) = &message.headers().destination else { return Ok(()) };
        let may_retain = to.is_topic() || to.is_composite();
        // Another broker has confirmed a bridged message, and a rejection would hold up those behind it.
        if !may_retain || !RetainedMessages::is_flagged(message) || message.is_bridged() {
            return Ok(());
        }
        for topic in to.members().filter(|it| it.is_topic() && !it.is_temporary()) {
            self.retained.check_room(&topic, message, self.context.wall())?;
            if let Some(id) = &send.transaction {
                let sends = self.transactions.active(connection, id)?.sends_mut();
                sends.reserve_retained(&topic, message, self.retained.budget_bytes())?;
            }
        }
        Ok(())
    }

    /// Returns the name of the topic `target`, if it can retain messages.
    pub(super) fn retaining_topic(&self, target: Target) -> Option<&Destination> {
        self.destinations.name(target).filter(|it| it.is_physical() && !it.is_temporary())
    }

    /// Enqueues the retained messages for a new subscription, if its consumer is retroactive.
    pub(super) fn replay_retained(&mut self, key: QueueKey, subscribe: &Subscribe) {
        if !subscribe.is_retroactive {
            return;
        }
        for message in self.retained.matching(&subscribe.destination) {
            if subscribe.selector.as_ref().is_none_or(|it| it.matches_delivery(&message, 1)) {
                self.enqueue_retained(key, message);
            }
        }
    }

    /// Enqueues a copy of a retained message, unless the message has expired.
    pub(super) fn enqueue_retained(&mut self, key: QueueKey, mut message: Arc<Message>) {
        let Some(queue) = self.destinations.queue(key) else { return };
        if message.headers().is_expired(self.context.wall()) {
            return;
        }
        if queue.is_persistent() {
            // A durable subscription expects every persistent message to be in the store.
            Arc::make_mut(&mut message).headers_mut().delivery_mode = DeliveryMode::NonPersistent;
        }
        let message = self.cache.insert(message, queue.target());
        self.enqueue(key, message, EnqueueReason::Sent);
    }
}

/// Fails if messages cannot be sent to `destination`.
pub(super) fn check_sendable(destination: &Destination) -> Result<(), ProviderError> {
    if destination.is_wildcard() {
        let reason =
            "only consumers can use wildcards; to send to several destinations, list them as in `a,b`";
        return Err(invalid_destination(destination, reason));
    }
    Ok(())
}

/// Fails if `destination` is a wildcard or composite destination. `action` completes the error message "…
/// cannot be {action}".
pub(super) fn check_physical(destination: &Destination, action: &str) -> Result<(), ProviderError> {
    if destination.is_physical() {
        return Ok(());
    }
    Err(invalid_destination(destination, format!("a wildcard or composite destination cannot be {action}")))
}
