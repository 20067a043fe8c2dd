//! The keys that identify a message and its group in the database.

pub use corriere_core::identity::MESSAGE_KEY;
use corriere_core::message::GROUP_ID;
use corriere_core::{Message, identity};

use crate::database::columns::bounded;

/// Returns the identity of `message` in a form that fits the inbox's key column.
pub(crate) fn inbox_key(message: &Message) -> Option<String> {
    identity::of(message).map(bounded)
}

/// Returns whether no other row of the queues in PostgreSQL can have the identity of `message`.
///
/// Each send has a new id and inserts one row into a queue. A message that may be sent twice has a key other than that id.
/// This applies to the rows of the outbox, bridged messages, the sends of a `failover:` connection, and messages whose
/// sender has set a key. A topic's message has a row for each subscription, and a dead letter has a row for each listener.
pub(crate) fn has_only_one_row(message: &Message) -> bool {
    let headers = message.headers();
    headers.destination.as_ref().is_some_and(|destination| !destination.is_topic())
        && message.original_destination().is_none()
        && identity::sender_key(message) == headers.message_id.as_ref().map(ToString::to_string)
}

/// Returns the key of the rows that must be published in order with `message`: those of its group, or else
/// those of its `sender`. The key is empty if it has neither.
pub(crate) fn group_key(message: &Message, sender: Option<&str>) -> String {
    property(message, GROUP_ID).as_deref().or(sender).map(|group| scoped(message, group)).unwrap_or_default()
}

pub(crate) fn destination(message: &Message) -> String {
    message.headers().destination.as_ref().map(ToString::to_string).unwrap_or_default()
}

/// Prefixes `key` with the message's destination, so that copies of a message on different destinations get
/// distinct keys.
fn scoped(message: &Message, key: &str) -> String {
    bounded(format!("{} {key}", destination(message)))
}

pub(super) fn property(message: &Message, name: &str) -> Option<String> {
    message.property::<String>(name).ok()?.filter(|value| !value.is_empty())
}
