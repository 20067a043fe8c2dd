//! Advisory messages for temporary destinations. These are required because an ActiveMQ client only
//! sends to a temporary destination after it has received an advisory for that destination.
//!
//! Every client implicitly opens a consumer on `ActiveMQ.Advisory.TempQueue` and
//! `ActiveMQ.Advisory.TempTopic`. The acceptor serves this consumer directly from the provider's
//! events, so the consumer needs no permission and no subscription in the broker. Advisory
//! consumers that an application opens are ordinary subscriptions.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use corriere_activemq::Structure;
use corriere_activemq::conversion::advisory::destination_info;
use corriere_activemq::primitive::PrimitiveMap;
use corriere_activemq::structures::{self as wire, DestinationOperation};
use corriere_core::advisory::is_advisory_topic;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::{Destination, DestinationKind, Message};
use parking_lot::Mutex;

const TEMP_QUEUE_ADVISORY: &str = "ActiveMQ.Advisory.TempQueue";
const TEMP_TOPIC_ADVISORY: &str = "ActiveMQ.Advisory.TempTopic";
/// The maximum number of unacknowledged advisories for existing destinations. It is the prefetch
/// size of the advisory consumer in ActiveMQ's clients, which acknowledge when three quarters of it
/// are used.
const ANNOUNCEMENT_WINDOW: usize = 1_000;
/// The maximum number of advisory consumers on a connection. A client needs one.
pub(super) const MAX_CONSUMERS: usize = 8;

/// The kinds of temporary destination that an advisory consumer watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AdvisoryInterest {
    queues: bool,
    topics: bool,
}

impl AdvisoryInterest {
    /// Determines which advisories a consumer of `destination` wants. Returns `None` unless
    /// `destination` is the advisory topic for temporary queues, the one for temporary topics, or a
    /// composite of them.
    pub(super) fn from_destination(destination: &wire::Destination) -> Option<Self> {
        let mut interest = Self {
            queues: false,
            topics: false,
        };
        let mut count = 0;
        for element in destination.elements() {
            // Strip destination options.
            let name = element.physical_name.split('?').next().unwrap_or_default();
            if element.kind != DestinationKind::Topic
                || ![TEMP_QUEUE_ADVISORY, TEMP_TOPIC_ADVISORY].contains(&name)
            {
                return None;
            }
            interest.queues |= name == TEMP_QUEUE_ADVISORY;
            interest.topics |= name == TEMP_TOPIC_ADVISORY;
            count += 1;
        }
        (count > 0).then_some(interest)
    }

    fn matches(self, destination: &Destination) -> bool {
        if destination.is_topic() {
            self.topics
        } else {
            self.queues
        }
    }
}

/// A notification to one consumer that a temporary destination was created or deleted.
#[derive(Debug)]
pub(super) struct Advisory {
    consumer: wire::ConsumerId,
    destination: Destination,
    exists: bool,
}

type Names = Mutex<BTreeSet<Destination>>;

/// The existing temporary destinations, shared by an acceptor's connections so that memory does not
/// grow with connections times destinations. Every watching connection applies every change. The
/// set is dropped with the last of them, because nobody would keep it up to date.
#[derive(Clone, Debug, Default)]
pub(super) struct SharedTemporaries(Arc<Mutex<Weak<Names>>>);

impl SharedTemporaries {
    fn join(&self) -> Arc<Names> {
        let mut current = self.0.lock();
        let names = current.upgrade().unwrap_or_default();
        *current = Arc::downgrade(&names);
        names
    }
}

/// Tracks a connection's advisory consumers and the existing temporary destinations.
///
/// A new consumer learns of the existing destinations in batches, as it acknowledges them.
/// Otherwise the responses to the client's first requests would wait behind an advisory for each
/// destination.
#[derive(Debug, Default)]
pub(super) struct AdvisoryConsumers {
    consumers: Vec<AdvisoryConsumer>,
    shared: SharedTemporaries,
    /// `None` until the provider has reported a destination to this connection.
    known: Option<Arc<Names>>,
    is_stopped: bool,
}

#[derive(Debug)]
struct AdvisoryConsumer {
    id: wire::ConsumerId,
    interest: AdvisoryInterest,
    /// The first existing destination that has not been announced, or `None` once all have been.
    next_existing: Option<Destination>,
}

impl AdvisoryConsumer {
    fn advisory(&self, destination: &Destination, exists: bool) -> Advisory {
        Advisory {
            consumer: self.id.clone(),
            destination: destination.clone(),
            exists,
        }
    }
}

impl AdvisoryConsumers {
    pub(super) fn new(shared: SharedTemporaries) -> Self {
        Self {
            shared,
            ..Self::default()
        }
    }

    /// Returns whether the provider is known to report changes to this connection already.
    pub(super) fn is_watching(&self) -> bool {
        self.known.is_some()
    }

    /// Removes the consumers and ignores further changes. Call it before the provider connection
    /// closes.
    pub(super) fn stop(&mut self) {
        self.consumers.clear();
        self.known = None;
        self.is_stopped = true;
    }

    /// Prepares for a new provider connection on the same socket.
    pub(super) fn reset(&mut self) {
        *self = Self::new(self.shared.clone());
    }

    pub(super) fn is_full(&self) -> bool {
        self.consumers.len() >= MAX_CONSUMERS
    }

    /// Adds a consumer. Returns the first advisories for the existing temporary destinations.
    pub(super) fn add(
        &mut self,
        consumer: &wire::ConsumerId,
        interest: AdvisoryInterest,
    ) -> Vec<Advisory> {
        let next_existing = self
            .known
            .as_ref()
            .and_then(|known| known.lock().first().cloned());
        self.consumers.push(AdvisoryConsumer {
            id: consumer.clone(),
            interest,
            next_existing,
        });
        self.announce_existing(consumer, ANNOUNCEMENT_WINDOW)
    }

    /// Returns up to `count` further advisories for the destinations that existed before
    /// `consumer`.
    pub(super) fn announce_existing(
        &mut self,
        consumer: &wire::ConsumerId,
        count: usize,
    ) -> Vec<Advisory> {
        let Some(consumer) = self.consumers.iter_mut().find(|it| it.id == *consumer) else {
            return Vec::new();
        };
        let Some(first) = consumer.next_existing.take() else {
            return Vec::new();
        };
        let interest = consumer.interest;
        let Some(known) = &self.known else {
            return Vec::new();
        };
        let known = known.lock();
        let mut remaining = known.range(first..).filter(|it| interest.matches(it));
        let batch = remaining.by_ref().take(count.min(ANNOUNCEMENT_WINDOW));
        let advisories = batch
            .map(|destination| consumer.advisory(destination, true))
            .collect();
        consumer.next_existing = remaining.next().cloned();
        advisories
    }

    /// Returns the advisories that cannot wait for their batch, because the client is about to
    /// receive a message with the reply destination `reply_to`.
    pub(super) fn announce_early(&self, reply_to: &Destination) -> Vec<Advisory> {
        let is_unaware = |consumer: &&AdvisoryConsumer| {
            consumer
                .next_existing
                .as_ref()
                .is_some_and(|next| next <= reply_to)
                && consumer.interest.matches(reply_to)
                && self
                    .known
                    .as_ref()
                    .is_some_and(|known| known.lock().contains(reply_to))
        };
        self.consumers
            .iter()
            .filter(is_unaware)
            .map(|consumer| consumer.advisory(reply_to, true))
            .collect()
    }

    pub(super) fn contains(&self, consumer: &wire::ConsumerId) -> bool {
        self.consumers.iter().any(|known| known.id == *consumer)
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(&wire::ConsumerId) -> bool) {
        self.consumers.retain(|consumer| keep(&consumer.id));
    }

    /// Records that a temporary destination was created or deleted, and returns an advisory for
    /// each interested consumer.
    pub(super) fn change(&mut self, destination: &Destination, exists: bool) -> Vec<Advisory> {
        if self.is_stopped {
            return Vec::new();
        }
        let known = self.known.get_or_insert_with(|| self.shared.join());
        if exists {
            known.lock().insert(destination.clone());
        } else {
            known.lock().remove(destination);
        }
        let recipients = self
            .consumers
            .iter()
            .filter(|it| it.interest.matches(destination));
        recipients
            .map(|consumer| consumer.advisory(destination, exists))
            .collect()
    }
}

/// Builds advisory messages and stamps them with the broker's id, name and URL.
#[derive(Debug)]
pub(super) struct AdvisoryPublisher {
    pub(super) broker_id: wire::BrokerId,
    pub(super) broker_name: Arc<str>,
    pub(super) broker_url: Arc<str>,
    last_sequence: std::sync::atomic::AtomicI64,
}

impl AdvisoryPublisher {
    pub(super) fn new(broker_id: &str, broker_name: Arc<str>, broker_url: &str) -> Self {
        Self {
            broker_id: wire::BrokerId {
                value: broker_id.into(),
            },
            broker_name,
            broker_url: broker_url.into(),
            last_sequence: std::sync::atomic::AtomicI64::new(0),
        }
    }

    /// Converts an advisory into a `MessageDispatch`.
    pub(super) fn dispatch(&self, advisory: &Advisory) -> Structure {
        let Advisory {
            consumer,
            destination,
            exists,
        } = advisory;
        let topic = if destination.is_topic() {
            TEMP_TOPIC_ADVISORY
        } else {
            TEMP_QUEUE_ADVISORY
        };
        let topic = wire::Destination::new(DestinationKind::Topic, topic);
        let operation_type = if *exists {
            DestinationOperation::Add
        } else {
            DestinationOperation::Remove
        };
        let producer = wire::ProducerId {
            connection_id: self.broker_id.value.clone(),
            ..wire::ProducerId::default()
        };
        let number = self
            .last_sequence
            .fetch_add(1, std::sync::atomic::Ordering::Relaxed)
            + 1;
        let message = wire::Message {
            producer_id: Some(producer.clone()),
            message_id: Some(wire::MessageId {
                producer_id: Some(producer),
                producer_sequence_id: number,
                ..wire::MessageId::default()
            }),
            destination: Some(topic.clone()),
            message_type: Some("Advisory".into()),
            marshalled_properties: self.properties().encode().ok(),
            data_structure: Some(destination_info(destination, operation_type)),
            ..wire::Message::default()
        };
        let dispatch = wire::MessageDispatch {
            consumer_id: consumer.clone(),
            destination: Some(topic),
            message: Some(Box::new(message)),
            ..wire::MessageDispatch::default()
        };
        dispatch.into()
    }

    /// Adds the broker's id, name and URL to `message` if it is an advisory from the provider.
    pub(super) fn stamp(&self, message: &mut Arc<Message>) {
        if message
            .headers()
            .destination
            .as_ref()
            .is_some_and(is_advisory_topic)
        {
            let properties = Arc::make_mut(message).properties_mut_unchecked();
            self.origin()
                .into_iter()
                .for_each(|(name, value)| properties.set_unchecked(name, value.into()));
        }
    }

    fn properties(&self) -> PrimitiveMap {
        let mut properties = PrimitiveMap::default();
        for (name, value) in self.origin() {
            properties.push(name, value);
        }
        properties
    }

    fn origin(&self) -> [(&'static str, Arc<str>); 3] {
        [
            ("originBrokerId", self.broker_id.value.clone()),
            ("originBrokerName", self.broker_name.clone()),
            ("originBrokerURL", self.broker_url.clone()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topics(names: &str) -> wire::Destination {
        wire::Destination::new(DestinationKind::Topic, names)
    }

    #[test]
    fn composite_destination_is_advisory_only_if_all_members_are_advisory_topics() {
        let both = AdvisoryInterest::from_destination(&topics(
            "ActiveMQ.Advisory.TempQueue,ActiveMQ.Advisory.TempTopic",
        ));
        assert_eq!(
            both,
            Some(AdvisoryInterest {
                queues: true,
                topics: true
            })
        );

        for name in [
            "ActiveMQ.Advisory.TempQueue,orders",
            "ActiveMQ.Advisory.Queue",
            "orders",
            "",
            "queue://ActiveMQ.Advisory.TempQueue",
        ] {
            assert_eq!(
                AdvisoryInterest::from_destination(&topics(name)),
                None,
                "{name}"
            );
        }
    }

    #[test]
    fn advisory_consumer_is_notified_once_of_each_existing_added_or_removed_destination() {
        let mut watchers = AdvisoryConsumers::default();
        let queue = Destination::temporary(DestinationKind::Queue, "ID:a:1").unwrap();
        let topic = Destination::temporary(DestinationKind::Topic, "ID:a:2").unwrap();
        assert!(
            watchers.change(&queue, true).is_empty() && watchers.change(&topic, true).is_empty()
        );

        let consumer = wire::ConsumerId::default();
        let replayed = watchers.add(
            &consumer,
            AdvisoryInterest {
                queues: true,
                topics: false,
            },
        );
        assert_eq!(replayed.len(), 1);
        assert!(
            watchers.is_watching(),
            "a further consumer must not make the provider repeat its events"
        );
        assert_eq!(watchers.change(&queue, false).len(), 1);
        assert!(
            watchers.change(&topic, false).is_empty(),
            "consumer does not watch topics"
        );
        watchers.retain(|_| false);
        assert!(watchers.change(&queue, true).is_empty());
    }

    #[test]
    fn connections_share_the_existing_destinations_until_the_last_one_stops() {
        let shared = SharedTemporaries::default();
        let mut connections = [(); 2].map(|()| AdvisoryConsumers::new(shared.clone()));
        let queue = Destination::temporary(DestinationKind::Queue, "ID:a:1").unwrap();
        for connection in &mut connections {
            connection.change(&queue, true);
        }
        assert_eq!(shared.0.lock().strong_count(), 2);
        for connection in &mut connections {
            assert_eq!(shared.join().lock().len(), 1);
            connection.stop();
            connection.change(&queue, true);
        }
        assert!(shared.join().lock().is_empty());
    }

    #[test]
    fn advisory_identifies_the_temporary_destination_and_its_owning_connection() {
        let advisory_publisher =
            AdvisoryPublisher::new("ID:broker-1", "local".into(), "tcp://127.0.0.1:1");
        let destination = Destination::temporary(DestinationKind::Queue, "ID:host-1:1:7").unwrap();
        let consumer = wire::ConsumerId::default();
        let dispatch = advisory_publisher.dispatch(&Advisory {
            consumer,
            destination,
            exists: true,
        });
        let Structure::MessageDispatch(dispatch) = dispatch else {
            panic!("expected MessageDispatch")
        };

        let message = dispatch.message.unwrap();
        let Some(Structure::DestinationInfo(info)) = message.data_structure else {
            panic!("expected DestinationInfo")
        };
        assert_eq!(
            info.connection_id.map(|id| id.value.to_string()).as_deref(),
            Some("ID:host-1:1")
        );
        assert_eq!(info.operation_type, DestinationOperation::Add);
        assert_eq!(message.message_type.as_deref(), Some("Advisory"));
    }
}
