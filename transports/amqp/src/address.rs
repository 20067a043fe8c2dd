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

/// Parses an address. A prefix such as `topic://` overrides `kind`, and the default is a queue.
pub(crate) fn parse(address: &str, kind: Option<DestinationKind>) -> Result<Destination> {
    Destination::parse(address, kind.unwrap_or(DestinationKind::Queue))
        .map_err(|error| Condition::INVALID_FIELD.error(error))
}

/// Returns an address that identifies `destination` even to a client that ignores annotations.
pub(crate) fn format(destination: &Destination) -> Cow<'_, str> {
    match destination.kind() {
        DestinationKind::Queue => destination.name().into(),
        _ => destination.to_string().into(),
    }
}
