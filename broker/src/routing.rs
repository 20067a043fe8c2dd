//! The configured routing: forwarding rules, virtual topics and declared destinations.

use corriere_core::Destination;
use corriere_core::virtual_topics::{most_specific, topic_of};

use crate::config::BrokerConfig;
use crate::forwarding::ForwardRule;
use crate::reserved_names::is_internal;

impl BrokerConfig {
    /// Like [`Destination::virtual_topic`], for both the configured and the default names.
    pub(crate) fn virtual_topic(&self, queue: &Destination) -> Option<Destination> {
        if is_internal(queue) {
            None
        } else {
            topic_of(&self.virtual_topics, queue)
        }
    }

    pub(crate) fn is_selector_aware(&self, queue: &Destination) -> bool {
        !is_internal(queue)
            && most_specific(&self.virtual_topics, queue)
                .is_some_and(|(it, _)| it.is_selector_aware)
    }

    /// Returns whether a client's first use of the physical `destination` may create it.
    pub(crate) fn may_create(&self, destination: &Destination) -> bool {
        if self.auto_create || destination.is_temporary() || is_internal(destination) {
            return true;
        }
        // The advisory topics and the scheduler's management topic belong to the broker.
        let is_brokers = if destination.is_topic() {
            destination.name().starts_with("ActiveMQ.")
        } else {
            self.is_dlq(destination.name())
        };
        let is_named_by = |rule: &ForwardRule| {
            rule.from.as_destination() == destination || rule.to.contains(destination)
        };
        is_brokers
            || self.destinations.iter().any(|it| it.includes(destination))
            || self.forwards.iter().any(is_named_by)
    }
}
