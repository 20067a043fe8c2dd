//! Estimates of the memory that a client's objects occupy, for quotas.

use corriere_broker_store::SubscriptionName;
use corriere_core::provider::{MailboxFilter, Subscribe};
use corriere_core::{Destination, Selector};

/// The size for which an object counts once more. It is about the size of an ordinary consumer.
const UNIT_BYTES: usize = 4_096;
/// The size of a node in the binding table.
const SEGMENT_BYTES: usize = 512;
/// What a mailbox pays for a filter and for each of its levels. The filters of a device share most
/// of their nodes in the binding table, and eight of five levels must fit into the unit that its
/// subscription has paid for.
const FILTER_BYTES: usize = 96;
const FILTER_LEVEL_BYTES: usize = 64;
/// The size of the state that a consumer and one of its queues keep about each other.
pub(crate) const MATCH_BYTES: usize = 512;
/// The size of a parsed selector, per byte of its text.
const SELECTOR_FACTOR: usize = 32;

/// Returns how many times an object counts towards a quota if its variable parts occupy `bytes`.
pub(crate) fn weight(bytes: usize) -> u64 {
    1 + (bytes / UNIT_BYTES) as u64
}

/// Returns the size of a destination's name and, for a wildcard or composite, of its segments.
pub(crate) fn of_destination(destination: &Destination) -> usize {
    let name = destination.name();
    let segments = if destination.is_physical() {
        0
    } else {
        name.split(['.', ',']).count()
    };
    name.len() + segments * SEGMENT_BYTES
}

/// Returns the size of a mailbox's filter, which is in the binding table even if it has no
/// wildcards.
pub(crate) fn of_filter(filter: &MailboxFilter) -> usize {
    let name = filter.topic.name();
    name.len()
        + filter.group.as_deref().map_or(0, str::len)
        + name.split('.').count() * FILTER_LEVEL_BYTES
        + FILTER_BYTES
}

pub(crate) fn of_selector(selector: Option<&Selector>) -> usize {
    selector.map_or(0, |selector| selector.as_str().len() * SELECTOR_FACTOR)
}

/// Returns the size of a consumer, without the queues that it matches.
pub(crate) fn of_subscription(subscribe: &Subscribe) -> usize {
    let name = subscribe.kind.name().map_or(0, |name| name.len());
    name + of_destination(&subscribe.destination) + of_selector(subscribe.selector.as_ref())
}

pub(crate) fn of_durable(
    name: &SubscriptionName,
    topic: &Destination,
    selector: Option<&Selector>,
) -> usize {
    name.client_id.len() + name.name.len() + of_destination(topic) + of_selector(selector)
}
