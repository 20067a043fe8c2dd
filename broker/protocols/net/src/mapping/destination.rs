//! ActiveMQ's STOMP syntax for destinations, such as `/queue/orders`.

use corriere_core::DestinationKind::{self, Queue, TemporaryQueue, TemporaryTopic, Topic};
use corriere_core::{Destination, DestinationError};

/// Returns the prefix that STOMP uses for the names of this kind of destination, such as `/queue/`.
#[must_use]
pub fn destination_prefix(kind: DestinationKind) -> &'static str {
    match kind {
        Queue => "/queue/",
        Topic => "/topic/",
        TemporaryQueue => "/remote-temp-queue/",
        TemporaryTopic => "/remote-temp-topic/",
    }
}

/// Parses a name or a comma-separated list of names. Accepts both `/topic/prices` and `topic://prices`. The
/// `default` parameter gives the kind of destination for a name without a prefix.
///
/// # Errors
/// Fails if a name or an option is invalid.
pub fn parse_destination(names: &str, default: DestinationKind) -> Result<Destination, DestinationError> {
    let with_scheme = |name: &str| {
        [Queue, Topic, TemporaryQueue, TemporaryTopic]
            .into_iter()
            .find_map(|kind| {
                Some(format!("{}://{}", kind.scheme(), name.strip_prefix(destination_prefix(kind))?))
            })
            .unwrap_or_else(|| name.to_owned())
    };
    let members: Vec<_> = names.split(',').map(str::trim).map(with_scheme).collect();
    Destination::parse(&members.join(","), default)
}
