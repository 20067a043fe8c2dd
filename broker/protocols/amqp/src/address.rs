//! Converts between AMQP addresses and destinations.

use std::borrow::Cow;

use corriere_broker_net::mapping::parse_destination;
use corriere_core::{Destination, DestinationKind};

use crate::error::{Condition, Result};

/// The terminus capability that selects each kind of destination. An entry's index is also the
/// value that identifies the kind in the `x-opt-jms-dest` and `x-opt-jms-reply-to` annotations.
pub(crate) const KINDS: [(DestinationKind, &str); 4] = [
    (DestinationKind::Queue, "queue"),
    (DestinationKind::Topic, "topic"),
    (DestinationKind::TemporaryQueue, "temporary-queue"),
    (DestinationKind::TemporaryTopic, "temporary-topic"),
];

/// Parses an AMQP address. The destination kind comes from a prefix such as `topic://` or
/// `/topic/`, or else from `kind`. If neither is given, the destination is a queue.
pub(crate) fn parse(address: &str, kind: Option<DestinationKind>) -> Result<Destination> {
    let kind = kind.unwrap_or(DestinationKind::Queue);
    let parse = if address.starts_with('/') || address.contains('?') {
        parse_destination
    } else {
        Destination::parse
    };
    parse(address, kind).map_err(|error| Condition::INVALID_FIELD.error(error))
}

/// Formats `destination` as an AMQP address. Every kind except a queue gets a prefix such as
/// `topic://`, so that a client can tell the kind without reading annotations.
pub(crate) fn format(destination: &Destination) -> Cow<'_, str> {
    match destination.kind() {
        DestinationKind::Queue => destination.name().into(),
        _ => destination.to_string().into(),
    }
}

/// Formats the `to` field of a message, which JMS clients show as the name of the destination.
/// Unlike `reply-to`, it is not needed to send anything, so a topic has no prefix.
pub(crate) fn format_to(destination: &Destination) -> Cow<'_, str> {
    if destination.is_temporary() {
        format(destination)
    } else {
        destination.name().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_of_an_address_overrides_the_requested_kind() {
        for (address, expected) in [
            ("a", "queue://a"),
            ("topic://a", "topic://a"),
            ("/topic/a", "topic://a"),
            ("/a/b", "queue:///a/b"),
        ] {
            assert_eq!(
                parse(address, Some(DestinationKind::Queue))
                    .unwrap()
                    .to_string(),
                expected
            );
        }
    }
}
