//! Fans out sends to their recipients.
//!
//! All recipients of a send share one store operation, so a crash keeps the message for all of them
//! or none.

use std::sync::Arc;

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::FORWARDED_FROM;
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, DiscardReason, Message, Value};

use crate::machine::budget::{COPY_COST, MESSAGE_COST};
use crate::machine::cache::{MessageRef, RoutedMessage};
use crate::machine::errors::{Expected, invalid_destination};
use crate::machine::ids::{ConnectionKey, Target};
use crate::machine::state::Machine;

impl Machine {
    /// Returns whether `message` must be written to the store for `recipient`, one of the
    /// destinations that it is routed to. This is the case for a persistent message to a
    /// non-temporary queue, or to a topic that has a matching durable subscription.
    fn stores_copy(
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
        self.destinations
            .durable_queues(topic, self.clients.client_id(sender), message)
            .next()
            .is_some()
    }

    /// Routes a message to every recipient of its destination header. Returns `None` if the
    /// destination is a wildcard or a temporary destination that does not exist.
    pub(super) fn route_send(
        &mut self,
        message: Arc<Message>,
        sender: ConnectionKey,
    ) -> Option<RoutedMessage> {
        let destination = message.headers().destination.as_ref()?;
        if !destination.is_composite() && !self.destinations.can_be_forwarded(destination) {
            let target = match self.destinations.find_for_send(destination) {
                Some(target) => target,
                None => self.destinations.find_or_create(destination)?,
            };
            return Some(self.route(message, target, sender));
        }

        let targets = self.resolve_targets(destination, &message);
        if let [(target, header)] = targets.as_slice()
            && header == destination
        {
            return Some(self.route(message, *target, sender));
        }

        let message = if destination.is_physical()
            && targets.iter().any(|(_, header)| header != destination)
        {
            let (mut forwarded, source) = (Message::clone(&message), destination.to_string());
            forwarded
                .properties_mut_unchecked()
                .set_unchecked(FORWARDED_FROM, Value::String(source.into()));
            Arc::new(forwarded)
        } else {
            message
        };

        // The store needs consecutive ids. A topic's own reference is not stored, so those get
        // their ids first, followed by the durable subscriptions and then the stored queues.
        let (stored_queues, others): (Vec<_>, Vec<_>) =
            targets.into_iter().partition(|(target, header)| {
                matches!(target, Target::Queue(_)) && !header.is_temporary()
            });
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
        Some(RoutedMessage {
            forwards: parts.collect(),
            ..first
        })
    }

    /// Returns each queue and topic that a message sent to `destination` reaches, with the
    /// `JMSDestination` that its consumers see.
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

    /// Returns whether a message from `sender` would be written to the store.
    pub(super) fn needs_store(&self, sender: ConnectionKey, message: &Message) -> bool {
        let headers = message.headers();
        let Some(to) = &headers.destination else {
            return false;
        };
        if self.has_fact(sender, message) {
            return true;
        }
        if !headers.is_persistent() || to.is_temporary() {
            return false;
        }
        if !to.is_topic() && !self.destinations.has_forward_rules() {
            return true;
        }
        self.destinations
            .recipients_of(to, Some(message))
            .any(|to| self.stores_copy(sender, &to, message))
    }

    /// Determines the recipients of a message and adds the message to the cache. Each matching
    /// durable subscription gets its own `MessageRef`.
    #[inline]
    pub(super) fn route(
        &mut self,
        message: Arc<Message>,
        target: Target,
        sender: ConnectionKey,
    ) -> RoutedMessage {
        let message = self.cache.insert(message, target);
        let mut routed = self.routed_to(target, message);
        self.add_durable_copies(&mut routed, sender);
        routed
    }

    pub(super) fn routed_to(&self, target: Target, message: MessageRef) -> RoutedMessage {
        let _usage = self.destinations.add_incoming(target);
        RoutedMessage {
            target,
            message,
            copies: Vec::new(),
            forwards: Vec::new(),
            charge: None,
            store_charge: None,
            _usage,
        }
    }

    #[inline]
    fn add_durable_copies(&mut self, routed: &mut RoutedMessage, sender: ConnectionKey) {
        if let Target::Topic(topic) = routed.target
            && let Some(body) = routed.message.body().expected()
        {
            let queues =
                self.destinations
                    .durable_queues(topic, self.clients.client_id(sender), body);
            routed
                .copies
                .extend(queues.map(|queue| (queue, self.cache.share(&routed.message))));
            let cost = self.destinations.durable_cost(topic, body.header_size());
            self.context
                .budget()
                .charge(cost + MESSAGE_COST * routed.copies.len() as u64);
        }
    }
}

/// Fails if messages cannot be sent to `destination`.
pub(super) fn check_sendable(destination: &Destination) -> Result<(), ProviderError> {
    if destination.is_wildcard() {
        let reason = "only consumers can use wildcards; to send to several destinations, list them as in `a,b`";
        return Err(invalid_destination(destination, reason));
    }
    Ok(())
}

/// Fails if `destination` is a wildcard or composite destination. `action` completes the error
/// message "… cannot be {action}".
pub(super) fn check_physical(destination: &Destination, action: &str) -> Result<(), ProviderError> {
    if destination.is_physical() {
        return Ok(());
    }
    Err(invalid_destination(
        destination,
        format!("a wildcard or composite destination cannot be {action}"),
    ))
}

pub(super) fn no_destination() -> ProviderError {
    ProviderError::InvalidDestination {
        destination: "the message's destination".to_owned(),
        reason: "header `destination` is not set".to_owned(),
    }
}
