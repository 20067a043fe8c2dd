//! The subscribers of advisory topics, and the advisories that are waiting to be enqueued for them.
//!
//! An advisory goes directly to the private queues of its subscribers. It creates no topic and is
//! exempt from flow control. If there are no subscribers, the broker builds no advisories and only
//! tracks which consumers and producers are open.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use corriere_core::advisory::{
    self, Advisory, AdvisoryTopic, CONNECTION_TOPIC, ConsumerDetails, TOPIC_PREFIX,
    is_advisory_topic,
};
use corriere_core::collections::LookupMap;
use corriere_core::internal::{
    AdvisoryInternals, ConsumerDetailsInternals, DestinationRoutingInternals, MessageInternals,
    PropertiesInternals, SelectorInternals,
};
use corriere_core::provider::{ProviderError, Subscribe};
use corriere_core::{
    Body, ConnectionId, DeliveryMode, Destination, Message, MessageId, Selector, SessionId,
    Timestamp,
};

use super::errors::invalid_destination;
use super::ids::{ConsumerKey, ProducerKey, QueueKey};

/// The supported kinds of advisory topic, as the name segments that follow [`TOPIC_PREFIX`].
const SUPPORTED: &[&str] = &[
    "Connection",
    "Queue",
    "Topic",
    "TempQueue",
    "TempTopic",
    "Consumer",
    "Producer",
    "Expired",
    "MessageDLQd",
    "SlowConsumer",
    "FULL",
    "*",
    ">",
];

/// Returns the advisory topics that a new consumer subscribes to.
pub(crate) fn subscribed_topics(subscribe: &Subscribe) -> impl Iterator<Item = Destination> {
    subscribe.destination.members().filter(is_advisory_topic)
}

/// Fails if a consumer requests an unsupported advisory topic, or a durable or shared advisory
/// subscription.
pub(crate) fn check_subscription(subscribe: &Subscribe) -> Result<(), ProviderError> {
    for topic in subscribed_topics(subscribe) {
        let name = topic.name().strip_prefix(TOPIC_PREFIX).unwrap_or_default();
        if !SUPPORTED.contains(&name.split('.').next().unwrap_or_default())
            || name == "Producer.Anonymous"
        {
            let reason = format!(
                "the broker publishes only these advisories: {}",
                SUPPORTED.join(", ")
            );
            return Err(invalid_destination(&topic, reason));
        }
        if subscribe.kind.name().is_some() {
            return Err(invalid_destination(
                &topic,
                "a subscription to advisories cannot be durable or shared",
            ));
        }
    }
    Ok(())
}

/// A consumer of advisory topics.
#[derive(Debug)]
pub(crate) struct Subscriber {
    pub(crate) topics: Vec<Destination>,
    pub(crate) selector: Option<Selector>,
    pub(crate) queue: QueueKey,
}

/// An advisory and the topic that it is published on.
#[derive(Debug)]
pub(crate) struct Notice {
    topic: Destination,
    advisory: Advisory,
    /// The name and the value of the `consumerCount` or `producerCount` property.
    count: Option<(&'static str, i32)>,
}

impl Notice {
    /// Creates an advisory about the destination `subject`. Returns `None` if `subject` is itself
    /// an advisory topic, or if its name is too long to be part of an advisory topic's name.
    pub(crate) fn new(
        family: AdvisoryTopic,
        subject: &Destination,
        advisory: Advisory,
    ) -> Option<Self> {
        let topic = family
            .of(subject)
            .ok()
            .filter(|_| !is_advisory_topic(subject))?;
        Some(Self {
            topic,
            advisory,
            count: None,
        })
    }

    pub(crate) fn connection(advisory: Advisory) -> Option<Self> {
        Some(Self {
            topic: Destination::topic(CONNECTION_TOPIC).ok()?,
            advisory,
            count: None,
        })
    }

    pub(crate) fn destination(subject: &Destination, exists: bool) -> Option<Self> {
        let event = if exists {
            Advisory::DestinationCreated
        } else {
            Advisory::DestinationDeleted
        };
        Self::new(AdvisoryTopic::Destination, subject, event(subject.clone()))
            .filter(|_| subject.is_physical())
    }

    /// Returns whether this advisory reports that a connection, destination, consumer or producer
    /// was added or removed. A subscriber that tracks the broker's state must not miss such an
    /// advisory.
    pub(crate) fn is_state_change(&self) -> bool {
        use Advisory::{DeadLettered, Expired, Full, SlowConsumer};
        !matches!(
            self.advisory,
            Expired { .. } | DeadLettered { .. } | SlowConsumer(_) | Full { .. }
        )
    }

    fn to_message(&self, id: MessageId, now: Timestamp) -> Message {
        let mut message = Message::new(Body::default());
        let headers = message.headers_mut();
        headers.destination = Some(self.topic.clone());
        headers.delivery_mode = DeliveryMode::NonPersistent;
        headers.message_id = Some(id);
        headers.message_type = Some(advisory::MESSAGE_TYPE.into());
        headers.timestamp = now;
        self.advisory
            .write_properties(message.properties_mut_unchecked());
        if let Some((name, count)) = self.count {
            message
                .properties_mut_unchecked()
                .set_unchecked(name, count.into());
        }
        message
    }
}

/// An open consumer, or an open producer that has a destination.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) connection_id: ConnectionId,
    pub(crate) session: SessionId,
    pub(crate) destination: Destination,
    pub(crate) client_id: Option<Arc<str>>,
    pub(crate) selector: Option<Selector>,
    pub(crate) subscription_name: Option<Arc<str>>,
    pub(crate) priority: i8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EndpointKey {
    Consumer(ConsumerKey),
    Producer(ProducerKey),
}

impl EndpointKey {
    fn count_property(self) -> &'static str {
        match self {
            Self::Consumer(_) => "consumerCount",
            Self::Producer(_) => "producerCount",
        }
    }
}

impl Endpoint {
    pub(crate) fn new(
        connection_id: ConnectionId,
        session: SessionId,
        destination: Destination,
    ) -> Self {
        Self {
            connection_id,
            session,
            destination,
            client_id: None,
            selector: None,
            subscription_name: None,
            priority: 0,
        }
    }

    fn id(&self, number: u64) -> Arc<str> {
        format!("{}:{}:{number}", self.connection_id, self.session).into()
    }

    fn consumer_details(&self, key: ConsumerKey) -> ConsumerDetails {
        let mut details = ConsumerDetails::new(
            self.id(key.1.0),
            self.connection_id.as_str().into(),
            self.destination.clone(),
        );
        details.selector = self
            .selector
            .as_ref()
            .map(|selector| selector.as_str().into());
        details.client_id = self.client_id.clone();
        details.subscription_name = self.subscription_name.clone();
        details.priority = self.priority;
        details
    }
}

#[derive(Debug, Default)]
pub(crate) struct Advisories {
    subscribers: BTreeMap<ConsumerKey, Subscriber>,
    endpoints: BTreeMap<EndpointKey, Endpoint>,
    /// The number of open consumers or producers on each destination. The string in the key is the
    /// name of the advisory message property that reports the count, such as `consumerCount`.
    counts: LookupMap<(&'static str, Destination), i32>,
    pending: VecDeque<Notice>,
    last_id: Option<MessageId>,
    /// The consumers that were lagging at the last slow-consumer check. The value is `true` if the
    /// consumer has already been reported as slow.
    lagging: LookupMap<ConsumerKey, bool>,
    is_check_scheduled: bool,
}

impl Advisories {
    pub(crate) fn has_subscribers(&self) -> bool {
        !self.subscribers.is_empty()
    }

    pub(crate) fn subscribe(&mut self, key: ConsumerKey, subscriber: Subscriber) {
        self.subscribers.insert(key, subscriber);
    }

    /// Publishes the advisory that `build` returns, if any. `build` is not called if there are no
    /// subscribers.
    pub(crate) fn publish(&mut self, build: impl FnOnce() -> Option<Notice>) {
        if self.has_subscribers() {
            self.pending.extend(build());
        }
    }

    pub(crate) fn pop_pending(&mut self) -> Option<Notice> {
        self.pending.pop_front()
    }

    pub(crate) fn open(&mut self, key: EndpointKey, endpoint: Endpoint) {
        for member in endpoint.destination.members() {
            *self
                .counts
                .entry((key.count_property(), member))
                .or_default() += 1;
        }
        self.pending
            .extend(self.endpoint_notices(key, &endpoint, true));
        self.endpoints.insert(key, endpoint);
    }

    /// Queues the advisories that announce a closed consumer or producer. Does nothing if `key` is
    /// not registered as open.
    pub(crate) fn close(&mut self, key: EndpointKey) {
        let Some(endpoint) = self.endpoints.remove(&key) else {
            return;
        };
        if let EndpointKey::Consumer(consumer) = key {
            self.subscribers.remove(&consumer);
        }
        for member in endpoint.destination.members() {
            let counter = (key.count_property(), member);
            if let Some(count @ 2..) = self.counts.remove(&counter) {
                self.counts.insert(counter, count - 1);
            }
        }
        self.pending
            .extend(self.endpoint_notices(key, &endpoint, false));
    }

    /// Returns the advisories that tell a new subscriber which consumers and producers are already
    /// open.
    pub(crate) fn existing_endpoints(&self) -> impl Iterator<Item = Notice> {
        self.endpoints
            .iter()
            .flat_map(|(key, endpoint)| self.endpoint_notices(*key, endpoint, true))
    }

    /// Returns the advisories that announce that a consumer or producer has opened (`is_open`) or
    /// closed. A composite destination yields one advisory per member.
    fn endpoint_notices(
        &self,
        key: EndpointKey,
        endpoint: &Endpoint,
        is_open: bool,
    ) -> Vec<Notice> {
        if !self.has_subscribers() {
            return Vec::new();
        }
        let (family, advisory) = match key {
            EndpointKey::Consumer(key) if is_open => (
                AdvisoryTopic::Consumer,
                Advisory::ConsumerOpened(endpoint.consumer_details(key)),
            ),
            EndpointKey::Consumer((_, id)) => (
                AdvisoryTopic::Consumer,
                Advisory::ConsumerClosed {
                    id: endpoint.id(id.0),
                },
            ),
            EndpointKey::Producer((_, id)) if is_open => {
                let destination = endpoint.destination.clone();
                (
                    AdvisoryTopic::Producer,
                    Advisory::ProducerOpened {
                        id: endpoint.id(id.0),
                        destination,
                    },
                )
            }
            EndpointKey::Producer((_, id)) => (
                AdvisoryTopic::Producer,
                Advisory::ProducerClosed {
                    id: endpoint.id(id.0),
                },
            ),
        };
        let notice = |member: Destination| {
            let notice = Notice::new(family, &member, advisory.clone())?;
            let count = self
                .counts
                .get(&(key.count_property(), member))
                .copied()
                .unwrap_or(0);
            Some(Notice {
                count: Some((key.count_property(), count)),
                ..notice
            })
        };
        endpoint.destination.members().filter_map(notice).collect()
    }

    /// Marks the next slow-consumer check as scheduled. Returns `true` if the caller must set a
    /// timer for it, or `false` if a check is already scheduled or the advisories have no
    /// subscribers.
    pub(crate) fn schedule_check(&mut self) -> bool {
        self.has_subscribers() && !std::mem::replace(&mut self.is_check_scheduled, true)
    }

    /// Publishes a slow-consumer advisory for each of `consumers` that was also lagging at the
    /// previous check. A consumer is not reported again until it has caught up.
    pub(crate) fn report_lagging(
        &mut self,
        consumers: impl Iterator<Item = (ConsumerKey, Destination)>,
    ) {
        self.is_check_scheduled = false;
        let previous = std::mem::take(&mut self.lagging);
        for (key, destination) in consumers {
            self.lagging.insert(key, previous.contains_key(&key));
            if previous.get(&key) == Some(&false)
                && let Some(endpoint) = self.endpoints.get(&EndpointKey::Consumer(key))
            {
                let advisory = Advisory::SlowConsumer(endpoint.consumer_details(key));
                self.pending.extend(Notice::new(
                    AdvisoryTopic::SlowConsumer,
                    &destination,
                    advisory,
                ));
            }
        }
    }

    /// Builds the advisory message for `notice`, and returns it with the queues of the subscribers
    /// that should receive it. `only` restricts the recipients to one subscriber. Returns `None` if
    /// the advisory topic has no such subscribers.
    pub(crate) fn route(
        &mut self,
        notice: &Notice,
        only: Option<ConsumerKey>,
        now: Timestamp,
    ) -> Option<(Arc<Message>, Vec<QueueKey>)> {
        let candidates = only.map_or_else(
            || self.subscribers.range(..),
            |key| self.subscribers.range(key..=key),
        );
        let is_subscribed =
            |it: &&Subscriber| it.topics.iter().any(|topic| topic.overlaps(&notice.topic));
        let mut subscribers = candidates
            .map(|(_, it)| it)
            .filter(is_subscribed)
            .peekable();
        subscribers.peek()?;

        // The time keeps the ids unique across restarts, because a failover client discards
        // repeated ids.
        let id = self
            .last_id
            .get_or_insert_with(|| MessageId::new(format!("ID:advisory-{}:0:0", now.0).into(), 0));
        id.sequence += 1;
        let message = notice.to_message(id.clone(), now);
        let is_selected = |it: &&Subscriber| {
            it.selector
                .as_ref()
                .is_none_or(|selector| selector.matches_delivery(&message, 1))
        };
        let queues = subscribers.filter(is_selected).map(|it| it.queue).collect();
        Some((Arc::new(message), queues))
    }

    pub(crate) fn endpoint_count(&self) -> usize {
        self.endpoints.len()
    }

    pub(crate) fn subscriber_count(&self) -> usize {
        self.subscribers.len()
    }
}
