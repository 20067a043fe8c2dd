//! Maps JMS destinations and subscriptions to the names of RabbitMQ queues and exchanges.

use corriere_core::internal::{DestinationInternals, DestinationRoutingInternals};
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, DestinationKind};
use corriere_provider_kit::invalid_destination;
use lapin::types::{ShortString, is_sendable_short_string};
use sha2::{Digest, Sha256};

use crate::error::rejected;

/// The exchange for topics that name none. RabbitMQ's STOMP and MQTT plugins use the same exchange.
const TOPIC_EXCHANGE: &str = "amq.topic";
/// The pseudo-queue for direct reply-to, and the prefix of the addresses that RabbitMQ puts in its
/// place.
pub(crate) const DIRECT_REPLY_TO: &str = "amq.rabbitmq.reply-to";
/// The maximum length of a destination name: AMQP's limit of 255 bytes, minus space for the prefix
/// of a dead-letter queue or a topic address.
const MAX_NAME_BYTES: usize = 245;

/// Rejects a destination whose name or options request a feature that RabbitMQ lacks.
pub(crate) fn check(destination: &Destination) -> Result<(), ProviderError> {
    let name = destination.name();
    let is_topic = destination.is_topic();
    let reason = if is_topic && destination.consumer_exclusive() {
        "the RabbitMQ provider does not support exclusive consumers of topics"
    } else if is_topic && name.starts_with('/') {
        "the exchange before the `/` is missing"
    } else if is_topic && !name.contains('/') && name.split('.').any(|segment| segment == "#") {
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
        Err(rejected(format!(
            "the {field} exceeds 255 bytes or contains a NUL character"
        )))
    }
}

/// Returns the queue name or routing key of a destination that has passed [`check`].
pub(crate) fn routing_key(destination: &Destination) -> ShortString {
    ShortString::truncated(
        destination
            .exchange_and_key()
            .map_or(destination.name(), |(_, key)| key),
    )
}

/// Returns the exchange through which `destination` is reached.
pub(crate) fn exchange(destination: &Destination) -> &str {
    match destination.exchange_and_key() {
        Some((exchange, _)) => exchange,
        None if destination.is_topic() => TOPIC_EXCHANGE,
        None => "",
    }
}

/// Returns whether a send to the topic `name` uses `exchange` and `key`.
pub(crate) fn is_route_of(name: &str, exchange: &str, key: &str) -> bool {
    name.split_once('/').unwrap_or((TOPIC_EXCHANGE, name)) == (exchange, key)
}

/// Returns the topic of a message that the wildcard `subscribed` has matched.
pub(crate) fn matched_topic(subscribed: &Destination, key: &str) -> Option<Destination> {
    match subscribed.exchange_and_key() {
        Some(_) => subscribed.with_routing_key(key).ok(),
        None => Destination::topic(key).ok(),
    }
}

/// Returns the AMQP binding key for a subscription to `topic`. The wildcard `>` becomes `#`.
pub(crate) fn binding_key(topic: &Destination) -> ShortString {
    let key = routing_key(topic);
    let segments: Vec<_> = key
        .as_str()
        .split('.')
        .map(|segment| if segment == ">" { "#" } else { segment })
        .collect();
    ShortString::truncated(segments.join("."))
}

/// Returns the name of a queue that the provider manages, such as `corriere.durable.billing.audit`.
pub(crate) fn internal_queue(
    prefix: &str,
    kind: &str,
    client_id: Option<&str>,
    name: &str,
) -> Result<ShortString, ProviderError> {
    // Without escaping, client `a.b` with name `c` and client `a` with name `b.c` would share a
    // queue.
    let scope = client_id.map_or_default(|id| id.replace('%', "%25").replace('.', "%2E") + ".");
    short(
        "queue name for the subscription or client id",
        &format!("{prefix}.{kind}.{scope}{name}"),
    )
}

/// Returns a short name that stands for `queue` in the names of further queues.
pub(crate) fn digest_name(prefix: &str, queue: &ShortString) -> String {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&Sha256::digest(queue.as_str())[..8]);
    format!("{prefix}.{:016x}", u64::from_be_bytes(bytes))
}

/// Formats `destination` for the `reply_to` property, in Spring AMQP's notation `EXCHANGE/KEY`.
pub(crate) fn reply_address(destination: &Destination) -> Result<ShortString, ProviderError> {
    if !destination.is_topic() && (destination.is_temporary() || !destination.name().contains('/'))
    {
        return short("reply_to", destination.name());
    }
    short(
        "reply_to",
        &format!("{}/{}", exchange(destination), routing_key(destination)),
    )
}

/// Parses the `reply_to` property. Returns `None` if the address is not a valid destination name.
pub(crate) fn parse_reply_address(address: &str) -> Option<Destination> {
    let (kind, name) = match address.split_once('/') {
        _ if address.starts_with(DIRECT_REPLY_TO) => (DestinationKind::Queue, address),
        Some(("", queue)) => (DestinationKind::Queue, queue),
        Some((TOPIC_EXCHANGE, topic)) if !topic.contains('/') => (DestinationKind::Topic, topic),
        Some(_) => return Destination::topic(address).ok(),
        None => (DestinationKind::Queue, address),
    };
    // Corriere generates the names that start with `ID:`, and RabbitMQ generates those that start
    // with `amq.`.
    let is_temporary = name.starts_with("ID:") || name.starts_with("amq.");
    if is_temporary {
        Destination::temporary(kind, name)
    } else {
        Destination::parse(name, kind)
    }
    .ok()
}
