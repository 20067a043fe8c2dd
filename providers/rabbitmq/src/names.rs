//! Maps JMS destinations and subscriptions to the names of RabbitMQ queues and exchanges.

use corriere_core::provider::{Capability, ProviderError};
use corriere_core::{Destination, DestinationKind};
use lapin::types::{ShortString, is_sendable_short_string};

use crate::error::{invalid_destination, rejected};

/// The exchange for all topics. RabbitMQ's STOMP and MQTT plugins use the same exchange.
pub(crate) const TOPIC_EXCHANGE: &str = "amq.topic";
/// The prefix of a topic in the `reply_to` property, in Spring AMQP's `exchange/routing key` notation.
const TOPIC_ADDRESS_PREFIX: &str = "amq.topic/";
/// The maximum length of a destination name: AMQP's limit of 255 bytes, minus space for the prefix of a
/// dead-letter queue or a topic address.
const MAX_NAME_BYTES: usize = 245;

/// Rejects a destination whose name or options request a feature that RabbitMQ lacks.
pub(crate) fn check(destination: &Destination) -> Result<(), ProviderError> {
    let (name, is_topic) = (destination.name(), destination.is_topic());
    let topic = if is_topic {
        Some(name)
    } else {
        name.strip_prefix("Consumer.").and_then(|rest| Some(rest.split_once('.')?.1))
    };
    let reason = if topic.is_some_and(|topic| topic.starts_with("VirtualTopic.")) {
        return Err(ProviderError::Unsupported(Capability::VirtualTopics));
    } else if destination.is_composite() {
        return Err(ProviderError::Unsupported(Capability::CompositeDestinations));
    } else if destination.consumer_retroactive() {
        return Err(ProviderError::Unsupported(Capability::RetroactiveConsumers));
    } else if destination.consumer_exclusive() || destination.consumer_priority() != 0 {
        "the RabbitMQ provider does not support exclusive consumers or consumer priorities"
    } else if destination.is_wildcard() && !is_topic {
        "the RabbitMQ provider does not support wildcards in queue names"
    } else if is_topic && name.starts_with("ActiveMQ.Advisory.") {
        "the RabbitMQ provider does not support advisory topics"
    } else if is_topic && name.split('.').any(|segment| segment == "#") {
        "RabbitMQ would treat `#` as a wildcard; use `>` for a wildcard"
    } else if name.len() > MAX_NAME_BYTES {
        "a name on RabbitMQ is limited to 245 bytes"
    } else {
        return Ok(());
    };
    Err(invalid_destination(destination, reason))
}

/// Converts `text` to an AMQP short string. `field` names the value in the error message.
pub(crate) fn short(field: &str, text: &str) -> Result<ShortString, ProviderError> {
    if is_sendable_short_string(text) {
        Ok(text.into())
    } else {
        Err(rejected(format!("the {field} exceeds 255 bytes or contains a NUL character")))
    }
}

/// Returns the queue name or routing key of a destination that has passed [`check`].
pub(crate) fn routing_key(destination: &Destination) -> ShortString {
    ShortString::truncated(destination.name())
}

/// Returns the AMQP binding key for a subscription to `topic`. The wildcard `>` becomes `#`.
pub(crate) fn binding_key(topic: &Destination) -> ShortString {
    let segments: Vec<_> =
        topic.name().split('.').map(|segment| if segment == ">" { "#" } else { segment }).collect();
    ShortString::truncated(segments.join("."))
}

/// Returns the name of a queue that the provider manages, such as `corriere.durable.billing.audit`.
pub(crate) fn internal_queue(
    kind: &str,
    client_id: Option<&str>,
    name: &str,
) -> Result<ShortString, ProviderError> {
    // Without escaping, client `a.b` with name `c` and client `a` with name `b.c` would share a queue.
    let scope = client_id.map(|id| id.replace('%', "%25").replace('.', "%2E") + ".").unwrap_or_default();
    short("queue name for the subscription or client id", &format!("corriere.{kind}.{scope}{name}"))
}

/// Formats `destination` for the `reply_to` property.
pub(crate) fn reply_address(destination: &Destination) -> Result<ShortString, ProviderError> {
    let prefix = if destination.is_topic() { TOPIC_ADDRESS_PREFIX } else { "" };
    short("reply_to", &[prefix, destination.name()].concat())
}

/// Parses the `reply_to` property. Returns `None` if the address is not a valid destination name.
pub(crate) fn parse_reply_address(address: &str) -> Option<Destination> {
    let (kind, name) = match address.strip_prefix(TOPIC_ADDRESS_PREFIX) {
        Some(topic) => (DestinationKind::Topic, topic),
        None => (DestinationKind::Queue, address),
    };
    // Corriere generates the names that start with `ID:`, and RabbitMQ generates those that start with `amq.`.
    let is_temporary = name.starts_with("ID:") || name.starts_with("amq.");
    if is_temporary { Destination::temporary(kind, name) } else { Destination::parse(name, kind) }.ok()
}
