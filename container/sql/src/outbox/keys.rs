//! The keys that identify a message and its group in the database.

pub use corriere_core::identity::MESSAGE_KEY;
use corriere_core::message::GROUP_ID;
use corriere_core::{Message, identity};

use crate::database::columns::bounded;

/// Returns the identity of `message` in a form that fits the inbox's key column.
pub(crate) fn inbox_key(message: &Message) -> Option<String> {
    identity::of(message).map(bounded)
}

/// Returns whether `message` is certain to have no duplicate in another row of the PostgreSQL
/// queues.
///
/// Each send has a new id and inserts one row into a queue. Several rows can have the same identity
/// in these cases:
///
/// - The message may be sent twice, and therefore has a key that differs from its id. This applies
///   to messages from the outbox, bridged messages, messages sent on a `failover:` connection, and
///   messages whose sender has set a key.
/// - The message was sent to a topic, and has a row for each subscription.
/// - The message is a dead letter, and has a row for each listener.
pub(crate) fn has_only_one_row(message: &Message) -> bool {
    let headers = message.headers();
    headers
        .destination
        .as_ref()
        .is_some_and(|destination| !destination.is_topic())
        && message.original_destination().is_none()
        && identity::sender_key(message) == headers.message_id.as_ref().map(ToString::to_string)
}

/// Returns the key that `message` shares with the rows that must be published in order with it.
///
/// The key is based on the message's group, or on `sender` if the message has no group. The key is
/// empty if there is neither a group nor a sender.
pub(crate) fn group_key(message: &Message, sender: Option<&str>) -> String {
    property(message, GROUP_ID)
        .as_deref()
        .or(sender)
        .map_or_default(|group| scoped(message, group))
}

pub(crate) fn destination(message: &Message) -> String {
    message
        .headers()
        .destination
        .as_ref()
        .map_or_default(ToString::to_string)
}

/// Prefixes `key` with the message's destination, so that copies of a message on different
/// destinations get distinct keys.
fn scoped(message: &Message, key: &str) -> String {
    bounded(format!("{} {key}", destination(message)))
}

pub(super) fn property(message: &Message, name: &str) -> Option<String> {
    message
        .property::<String>(name)
        .ok()?
        .filter(|value| !value.is_empty())
}
