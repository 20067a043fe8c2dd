//! Converts between AMQP addresses and destinations.

use std::borrow::Cow;

use corriere_core::{Destination, DestinationKind};

use crate::error::{Condition, Result};

/// The terminus capability that selects each kind of destination. An entry's index is also the value that
/// identifies the kind in the `x-opt-jms-dest` and `x-opt-jms-reply-to` annotations.
pub(crate) const KINDS: [(DestinationKind, &str); 4] = [
    (DestinationKind::Queue, "queue"),
    (DestinationKind::Topic, "topic"),
    (DestinationKind::TemporaryQueue, "temporary-queue"),
    (DestinationKind::TemporaryTopic, "temporary-topic"),
];

/// Parses an AMQP address. The destination kind comes from a prefix such as `topic://`, or else from `kind`.
/// If neither is given, the destination is a queue.
pub(crate) fn parse(address: &str, kind: Option<DestinationKind>) -> Result<Destination> {
    Destination::parse(address, kind.unwrap_or(DestinationKind::Queue))
        .map_err(|error| Condition::INVALID_FIELD.error(error))
}

/// Formats `destination` as an AMQP address. Every kind except a queue gets a prefix such as `topic://`, so
/// that a client can tell the kind without reading annotations.
pub(crate) fn format(destination: &Destination) -> Cow<'_, str> {
    match destination.kind() {
        DestinationKind::Queue => destination.name().into(),
        _ => destination.to_string().into(),
    }
}
