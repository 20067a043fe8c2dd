//! Chooses a consumer's group.

use corriere_core::Destination;
use corriere_core::provider::{Cursor, SubscriptionKind};

use crate::names;
use crate::settings::Settings;

/// Stands for the group of a subscription that has none.
const PRIVATE_GROUP: &str = "corriere.subscriber";

/// Returns the group of a consumer, unless its subscription is private.
pub(super) fn group_of(
    settings: &Settings,
    destination: &Destination,
    kind: &SubscriptionKind,
    client_id: Option<&str>,
    cursor: &Cursor,
) -> Option<String> {
    if let Some(group) = cursor.group.as_deref() {
        Some(group.to_owned())
    } else if destination.is_topic() {
        names::subscription_group(kind, client_id)
    } else if destination.is_temporary() {
        Some(names::queue_group(&names::topic(destination)))
    } else {
        let topic = destination.name();
        Some(
            settings
                .queue_group(topic)
                .unwrap_or_else(|| names::queue_group(topic)),
        )
    }
}

/// Returns the group that a consumer's dead letters name. The group that reads them is named after
/// it.
pub(crate) fn letter_group(
    settings: &Settings,
    destination: &Destination,
    kind: &SubscriptionKind,
    client_id: Option<&str>,
    cursor: &Cursor,
) -> String {
    let group = group_of(settings, destination, kind, client_id, cursor);
    group
        .or_else(|| settings.queue_group(destination.name()))
        .unwrap_or_else(|| PRIVATE_GROUP.to_owned())
}
