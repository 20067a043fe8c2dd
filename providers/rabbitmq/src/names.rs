//! Maps JMS destinations and subscriptions to the names of RabbitMQ queues and exchanges.

use corriere_core::provider::ProviderError;
use corriere_core::{Destination, DestinationKind};
use corriere_provider_kit::invalid_destination;
use lapin::types::{ShortString, is_sendable_short_string};

use crate::error::rejected;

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
    let reason = if is_topic && destination.consumer_exclusive() {
        "the RabbitMQ provider does not support exclusive consumers of topics"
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
