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

/// Parses a name or a comma-separated list of names. Accepts both `/topic/prices` and
/// `topic://prices`. The `default` parameter gives the kind of destination for a name without a
/// prefix.
///
/// As in ActiveMQ, spaces around a name, empty members and options other than `consumer.*` are
/// ignored.
///
/// # Errors
/// Fails if a name or a `consumer.*` option is invalid.
pub fn parse_destination(
    text: &str,
    default: DestinationKind,
) -> Result<Destination, DestinationError> {
    let with_scheme = |name: &str| {
        [Queue, Topic, TemporaryQueue, TemporaryTopic]
            .into_iter()
            .find_map(|kind| {
                Some(format!(
                    "{}://{}",
                    kind.scheme(),
                    name.strip_prefix(destination_prefix(kind))?.trim()
                ))
            })
            .unwrap_or_else(|| name.to_owned())
    };
    let (names, options) = text.split_once('?').unwrap_or((text, ""));
    let members: Vec<_> = names
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
        .map(with_scheme)
        .collect();
    let mut normalised = members.join(",");
    for (index, option) in options
        .split('&')
        .filter(|option| option.starts_with("consumer."))
        .enumerate()
    {
        normalised.extend([if index == 0 { "?" } else { "&" }, option]);
    }
    Destination::parse(&normalised, default)
}
