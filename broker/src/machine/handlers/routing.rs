//! Fans out sends to their recipients, and attaches wildcard consumers to new queues.
//!
//! All recipients of a send share one store operation, so a crash keeps the message for all of them or none.

use std::sync::Arc;

use corriere_core::message::FORWARDED_FROM;
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, DiscardReason, Message, Value};
use corriere_store::StoreError;

use crate::machine::budget::COPY_COST;
use crate::machine::cache::RoutedMessage;
use crate::machine::continuation::OnStored;
use crate::machine::destinations::RetainedMessages;
use crate::machine::errors::{Expected, invalid_destination};
use crate::machine::ids::{ConnectionKey, Target};
use crate::machine::records::QueueSetting;
use crate::machine::state::Machine;

impl Machine {
    /// Returns whether a send writes a record, and so needs room in the store even if no recipient stores it.
    pub(super) fn has_record(&self, sender: ConnectionKey, message: &Message) -> bool {
        let headers = message.headers();
        let may_retain = headers.destination.as_ref().is_some_and(|to| to.is_topic() && !to.is_temporary());
        // A non-persistent message that clears a retained one only frees space.
        let is_retained = may_retain
            && RetainedMessages::is_flagged(message)
            && (headers.is_persistent() || message.body().size() > 0);
        is_retained || self.mailboxes.state_entry_of(sender, message).is_some()
    }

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
    /// must also survive a restart, so it has a setting.
    pub(super) fn bind_new_queues(&mut self) -> bool {
        let mut is_storing = false;
        while let Some(key) = self.destinations.pop_new_queue() {
            let Some(queue) = self.destinations.name(Target::Queue(key)).cloned() else { continue };
            self.attach_wildcard_consumers(key, &queue);
            if self.destinations.config().virtual_topic(&queue).is_some() {
                let selection = self.destinations.stored_selection(&queue).unwrap_or_default();
                self.put_queue_setting(key, QueueSetting::Virtual, &selection);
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
