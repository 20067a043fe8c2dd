//! ActiveMQ's beans for durable subscriptions and consumers.

use std::collections::HashMap;
use std::sync::Arc;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{ConsumerStatus, DurableSubscription};
use corriere_core::{Destination, Selector};
use serde_json::{Value, json};

use super::name::Name;
use crate::context::Caller;

pub(super) enum Subscription {
    Durable(Box<DurableSubscription>),
    Consumer {
        status: ConsumerStatus,
        connection_id: String,
        client_id: Option<Arc<str>>,
    },
}

impl Subscription {
    /// The broker's attributes that list subscriptions.
    pub(super) const LISTS: [&'static str; 6] = [
        "DurableTopicSubscribers",
        "InactiveDurableTopicSubscribers",
        "QueueSubscribers",
        "TopicSubscribers",
        "TemporaryQueueSubscribers",
        "TemporaryTopicSubscribers",
    ];

    pub(super) fn visible_to(caller: &Caller) -> Vec<Self> {
        let mut found: Vec<_> = caller
            .subscriptions()
            .into_iter()
            .map(|it| Self::Durable(Box::new(it)))
            .collect();

        // A consumer's name reveals its connection.
        if !caller.principal.is_monitor() {
            return found;
        }
        let connections: HashMap<_, _> = caller
            .broker()
            .connections()
            .into_iter()
            .map(|it| (it.number, it))
            .collect();
        for status in caller.broker().consumers() {
            if status.subscription_name.is_none()
                && let Some(connection) = connections.get(&status.connection)
            {
                let (connection_id, client_id) =
                    (connection.id.to_string(), connection.client_id.clone());
                found.push(Self::Consumer {
                    status,
                    connection_id,
                    client_id,
                });
            }
        }
        found
    }

    pub(super) fn destination(&self) -> &Destination {
        match self {
            Self::Durable(it) => &it.topic,
            Self::Consumer { status, .. } => &status.destination,
        }
    }

    fn client_id(&self) -> &str {
        match self {
            Self::Durable(it) => &it.client_id,
            Self::Consumer {
                connection_id,
                client_id,
                ..
            } => client_id.as_deref().unwrap_or(connection_id),
        }
    }

    /// Returns the name of the bean, given that of its destination.
    pub(super) fn name(&self, destination: Name) -> Name {
        let consumer_id = match self {
            Self::Durable(it) => format!("Durable({}:{})", it.client_id, it.name),
            Self::Consumer {
                status,
                connection_id,
                ..
            } => format!("{connection_id}:{}", status.id),
        };
        destination
            .with("endpoint", "Consumer")
            .with("clientId", self.client_id())
            .with("consumerId", &consumer_id)
    }

    /// Returns the one of [`Self::LISTS`] that has this bean.
    pub(super) fn list(&self) -> &'static str {
        let [
            active,
            inactive,
            queue,
            topic,
            temporary_queue,
            temporary_topic,
        ] = Self::LISTS;
        match (
            self,
            self.destination().is_temporary(),
            self.destination().is_topic(),
        ) {
            (Self::Durable(it), ..) if it.is_active => active,
            (Self::Durable(_), ..) => inactive,
            (_, false, false) => queue,
            (_, false, true) => topic,
            (_, true, false) => temporary_queue,
            (_, true, true) => temporary_topic,
        }
    }

    pub(super) fn attributes(&self) -> Vec<(&'static str, Value)> {
        let (selector, unacknowledged, dispatched, mut attributes) = match self {
            Self::Durable(it) => {
                let counts = &it.counts;
                let own = vec![
                    ("SubscriptionName", json!(&*it.name)),
                    ("Active", json!(it.is_active)),
                    ("NoLocal", json!(it.no_local)),
                    (
                        "PendingQueueSize",
                        json!(counts.pending.saturating_sub(counts.in_flight)),
                    ),
                    ("EnqueueCounter", json!(counts.total_in())),
                    ("DequeueCounter", json!(counts.total_out())),
                ];
                let dispatched = counts.acknowledged
                    + counts.dead_lettered
                    + counts.in_flight
                    + counts.redelivered;
                (&it.selector, counts.in_flight, dispatched, own)
            }
            Self::Consumer {
                status,
                connection_id,
                ..
            } => {
                let own = vec![
                    ("ConnectionId", json!(connection_id)),
                    ("SubscriptionId", json!(status.id)),
                    ("Active", json!(true)),
                    ("PrefetchSize", json!(status.prefetch.unwrap_or(0))),
                    (
                        "DequeueCounter",
                        json!(status.dispatched.saturating_sub(status.unacknowledged)),
                    ),
                ];
                (
                    &status.selector,
                    status.unacknowledged,
                    status.dispatched,
                    own,
                )
            }
        };
        let destination = self.destination();
        attributes.extend([
            ("ClientId", json!(self.client_id())),
            ("DestinationName", json!(destination.name())),
            ("DestinationQueue", json!(!destination.is_topic())),
            ("DestinationTopic", json!(destination.is_topic())),
            ("DestinationTemporary", json!(destination.is_temporary())),
            ("Durable", json!(matches!(self, Self::Durable(_)))),
            ("Selector", json!(selector.as_ref().map(Selector::as_str))),
            ("DispatchedQueueSize", json!(unacknowledged)),
            ("MessageCountAwaitingAcknowledge", json!(unacknowledged)),
            ("DispatchedCounter", json!(dispatched)),
        ]);
        attributes
    }
}
