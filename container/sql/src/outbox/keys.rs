//! The keys that identify a message and its group in the database.

pub use corriere_core::identity::MESSAGE_KEY;
use corriere_core::message::GROUP_ID;
use corriere_core::{Message, identity};

use crate::database::columns::bounded;

/// Returns the identity of `message` in a form that fits the inbox's key column.
pub(crate) fn inbox_key(message: &Message) -> Option<String> {
    identity::of(message).map(bounded)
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

fn property(message: &Message, name: &str) -> Option<String> {
    message.property::<String>(name).ok()?.filter(|value| !value.is_empty())
}
