//! The settings of a bridge.

use corriere_core::advisory::is_advisory_topic;
use corriere_core::{ConnectionFactory, Destination, DestinationPattern};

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
    /// Creates a peer for the broker that `factory` connects to. To prevent forwarding loops, give each
    /// broker in the network a unique `name` and use that same name in every bridge.
    ///
    /// # Errors
    /// Fails unless the name consists of ASCII letters, digits, `.`, `_` and `-`.
    pub fn new(name: &str, factory: ConnectionFactory) -> Result<Self, InvalidName> {
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        {
            return Err(InvalidName(name.to_owned()));
        }
        Ok(Self { name: name.to_owned(), factory })
    }
}

/// Selects the messages that a bridge forwards. All destinations may contain wildcards.
#[derive(Clone, Debug)]
pub struct BridgeOptions {
    /// The destinations that are forwarded while the target has a consumer for them. Default: all queues and
    /// topics.
    pub destinations: Vec<Destination>,
    /// The destinations that are not forwarded even though they match `destinations`. Default: none.
    pub excluded_destinations: Vec<Destination>,
    /// The destinations that are always forwarded. The bridge creates a durable subscription on the source for
    /// each topic in this list. Default: none.
    pub static_destinations: Vec<Destination>,
    /// The maximum number of bridges that a message may cross to reach a consumer. Default: 1.
    pub max_hops: u8,
    /// The maximum number of forwarded messages per destination that may await the receiving broker's
    /// confirmation. Default: 100.
    pub prefetch: u32,
}

impl Default for BridgeOptions {
    fn default() -> Self {
        Self {
            destinations: [Destination::queue(">"), Destination::topic(">")].into_iter().flatten().collect(),
            excluded_destinations: Vec::new(),
            static_destinations: Vec::new(),
            max_hops: 1,
            prefetch: 100,
        }
    }
}

impl BridgeOptions {
    /// Returns whether `destination` is forwarded on demand, that is, while the target broker has a consumer
    /// for it.
    pub(crate) fn is_dynamic(&self, destination: &Destination) -> bool {
        let covers = |pattern: DestinationPattern| pattern.matches(destination);
        let overlaps = |pattern: DestinationPattern| pattern.overlaps(destination);
        // The bridge can skip a topic message. It cannot skip a queue message, so the filters must allow every
        // queue that a wildcard can match.
        let is_allowed = if destination.is_topic() {
            patterns(&self.destinations).any(overlaps) && !patterns(&self.excluded_destinations).any(covers)
        } else {
            patterns(&self.destinations).any(covers) && !patterns(&self.excluded_destinations).any(overlaps)
        };
        is_allowed && !is_advisory_topic(destination) && !self.is_static(destination)
    }

    /// Returns whether a static route carries the messages of `destination`. A static route for a virtual
    /// topic also covers its consumer queues, because the target copies forwarded messages to them.
    fn is_static(&self, destination: &Destination) -> bool {
        let topic = destination.virtual_topic().filter(|_| destination.name().starts_with("Consumer."));
        patterns(&self.static_destinations).any(|pattern| {
            pattern.matches(destination) || topic.as_ref().is_some_and(|topic| pattern.matches(topic))
        })
    }

    /// Returns whether `destination` is a virtual topic whose consumer queues are all forwarded on demand.
    pub(crate) fn forwards_consumer_queues(&self, destination: &Destination) -> bool {
        destination.is_topic()
            && destination.name().starts_with("VirtualTopic.")
            && Destination::queue(&format!("Consumer.*.{}", destination.name()))
                .is_ok_and(|queues| self.is_dynamic(&queues))
    }
}

fn patterns(destinations: &[Destination]) -> impl Iterator<Item = DestinationPattern> {
    destinations.iter().flat_map(Destination::members).filter_map(|member| {
        let parse = if member.is_topic() { DestinationPattern::topic } else { DestinationPattern::queue };
        parse(member.name()).ok()
    })
}

/// The settings of a bridge: the two brokers that it connects, and its options.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) source: Peer,
    pub(crate) target: Peer,
    pub(crate) options: BridgeOptions,
}
