//! The settings of a bridge.

use corriere_core::advisory::is_advisory_topic;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::virtual_topics::{self, VirtualTopics};
use corriere_core::{ConnectionFactory, ConnectionId, Destination, DestinationPattern};

use crate::provenance;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Source,
    Target,
}

/// A broker at one end of a bridge.
#[derive(Clone, Debug)]
pub struct Peer {
    pub(crate) name: String,
    pub(crate) factory: ConnectionFactory,
}

/// The error returned for a broker name that is empty or contains unsupported characters.
#[derive(Clone, Debug, thiserror::Error)]
#[error("invalid broker name `{0}`: expected letters, digits, `.`, `_` and `-`")]
pub struct InvalidName(String);

impl Peer {
    /// Creates a peer for the broker that `factory` connects to. To prevent forwarding loops, give
    /// each broker in the network a unique `name` and use that same name in every bridge.
    ///
    /// # Errors
    /// Fails unless the name consists of ASCII letters, digits, `.`, `_` and `-`.
    pub fn new(name: &str, factory: ConnectionFactory) -> Result<Self, InvalidName> {
        if name.is_empty()
            || !name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        {
            return Err(InvalidName(name.to_owned()));
        }
        // A broker lists the others of its network. The bridge would take one of them, or even its
        // own source, for the broker `name`, and give it the messages that were collected for that
        // broker.
        Ok(Self {
            name: name.to_owned(),
            factory: factory.ignoring_broker_lists(),
        })
    }
}

/// Selects the messages that a bridge forwards. All destinations may contain wildcards.
#[derive(Clone, Debug)]
pub struct BridgeOptions {
    /// The destinations that are forwarded while the target has a consumer or a durable
    /// subscription for them. Default: all queues and topics.
    pub destinations: Vec<Destination>,
    /// The destinations that are not forwarded even though they match `destinations`. Default:
    /// none.
    pub excluded_destinations: Vec<Destination>,
    /// The destinations that are always forwarded. The bridge creates a durable subscription on the
    /// source for each topic in this list. Default: none.
    pub static_destinations: Vec<Destination>,
    /// The maximum number of bridges that a message may cross to reach a consumer. Default: 1.
    pub max_hops: u8,
    /// The maximum number of forwarded messages per destination that may await the receiving
    /// broker's confirmation. Default: 100.
    pub prefetch: u32,
    /// The virtual topics that both brokers have, in addition to those with the default names.
    /// Default: none.
    pub virtual_topics: Vec<VirtualTopics>,
}

impl Default for BridgeOptions {
    fn default() -> Self {
        Self {
            destinations: [Destination::queue(">"), Destination::topic(">")]
                .into_iter()
                .flatten()
                .collect(),
            excluded_destinations: Vec::new(),
            static_destinations: Vec::new(),
            max_hops: 1,
            prefetch: 100,
            virtual_topics: Vec::new(),
        }
    }
}

impl BridgeOptions {
    /// Returns whether `destination` is forwarded on demand, that is, while the target broker has a
    /// consumer for it.
    pub(crate) fn is_dynamic(&self, destination: &Destination) -> bool {
        let covers = |pattern: DestinationPattern| pattern.matches(destination);
        let overlaps = |pattern: DestinationPattern| pattern.overlaps(destination);
        // The bridge can skip a topic message. It cannot skip a queue message, so the filters must
        // allow every queue that a wildcard can match.
        let is_allowed = if destination.is_topic() {
            patterns(&self.destinations).any(overlaps)
                && !patterns(&self.excluded_destinations).any(covers)
        } else {
            patterns(&self.destinations).any(covers)
                && !patterns(&self.excluded_destinations).any(overlaps)
        };
        is_allowed && !is_advisory_topic(destination) && !self.is_static(destination)
    }

    /// Returns whether the filters allow messages of the physical `destination` to be forwarded
    /// from it.
    pub(crate) fn forwards(&self, destination: &Destination) -> bool {
        self.is_dynamic(destination) || self.is_listed_as_static(destination)
    }

    /// Returns the virtual topic whose consumer queue is `queue`.
    pub(crate) fn virtual_topic(&self, queue: &Destination) -> Option<Destination> {
        virtual_topics::topic_of(&self.virtual_topics, queue)
    }

    /// Returns the patterns of the consumer queues that `topic` can have.
    pub(crate) fn consumer_queues(&self, topic: &Destination) -> Vec<Destination> {
        virtual_topics::consumer_queues(&self.virtual_topics, topic)
    }

    pub(crate) fn has_static_topics(&self) -> bool {
        self.static_destinations
            .iter()
            .flat_map(Destination::members)
            .any(|it| it.is_topic())
    }

    fn is_listed_as_static(&self, destination: &Destination) -> bool {
        patterns(&self.static_destinations).any(|pattern| pattern.matches(destination))
    }

    /// Returns whether a static route carries the messages of `destination`. A static route for a
    /// virtual topic normally covers its consumer queues too, because the target copies forwarded
    /// messages to them.
    fn is_static(&self, destination: &Destination) -> bool {
        if self.is_listed_as_static(destination) {
            return true;
        }
        // A pattern that starts with a wildcard also matches ordinary queues.
        !matches!(destination.name().split('.').next(), Some("*" | ">"))
            && self.virtual_topic(destination).is_some_and(|topic| {
                self.is_listed_as_static(&topic) && !self.forwards_consumer_queues(&topic)
            })
    }

    /// Returns whether `topic` is a virtual topic whose messages cross the bridge in its consumer
    /// queues. The target must then not fill those queues from the topic, even if the filters allow
    /// only some of them.
    pub(crate) fn forwards_consumer_queues(&self, topic: &Destination) -> bool {
        self.consumer_queues(topic).iter().any(|queues| {
            if patterns(&self.static_destinations).any(|pattern| pattern.overlaps(queues)) {
                return true;
            }
            !self.is_listed_as_static(topic)
                && patterns(&self.destinations).any(|pattern| pattern.overlaps(queues))
                && !patterns(&self.excluded_destinations).any(|pattern| pattern.matches(queues))
        })
    }

    /// Returns the destination in which the source must collect messages for a durable subscription
    /// to the topic `wanted`, or for the consumer queue `wanted`. Returns `None` if the filters
    /// allow none, or if a static topic already collects the messages.
    pub(crate) fn durable_source(&self, wanted: &Destination) -> Option<Destination> {
        let Some(topic) = self.virtual_topic(wanted) else {
            // The target can have virtual topics that this bridge does not know.
            return (wanted.is_topic() && self.is_dynamic(wanted)).then(|| wanted.clone());
        };
        if self.forwards_consumer_queues(&topic) {
            self.forwards(wanted).then(|| wanted.clone())
        } else {
            self.is_dynamic(&topic).then_some(topic)
        }
    }
}

fn patterns(destinations: &[Destination]) -> impl Iterator<Item = DestinationPattern> {
    destinations
        .iter()
        .flat_map(Destination::members)
        .filter_map(|member| {
            let parse = if member.is_topic() {
                DestinationPattern::topic
            } else {
                DestinationPattern::queue
            };
            parse(member.name()).ok()
        })
}

/// The settings of a bridge: the two brokers that it connects, and its options.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) source: Peer,
    pub(crate) target: Peer,
    pub(crate) options: BridgeOptions,
    /// The id of every connection to the source. A broker closes an older connection with the same
    /// id, which would otherwise hold the bridge's client id until the broker notices that the link
    /// has failed.
    pub(crate) source_connection: ConnectionId,
}

impl Settings {
    pub(crate) fn new(source: Peer, target: Peer, options: BridgeOptions) -> Self {
        Self {
            source_connection: provenance::connection_id(&target.name),
            source,
            target,
            options,
        }
    }

    pub(crate) fn peer(&self, side: Side) -> &Peer {
        if side == Side::Source {
            &self.source
        } else {
            &self.target
        }
    }
}
