//! The keys that identify a message and its group in the database.

use corriere_core::Message;
use corriere_core::message::GROUP_ID;
use sha2::{Digest, Sha256};

/// The message property that holds the stable key of an outbox row. A row that is published twice has a new
/// `JMSMessageID` each time, but the same key.
pub const MESSAGE_KEY: &str = "corriereMessageKey";

const MAX_KEY_BYTES: usize = 255;

/// Returns the deduplication key of `message`: its `MESSAGE_KEY` property, or else its original id.
pub(super) fn inbox_key(message: &Message) -> Option<String> {
    property(message, MESSAGE_KEY).or_else(|| message.original_id()).map(|key| scoped(message, &key))
}

/// Returns the key shared by the messages that must be published in order. It is empty for an ungrouped
/// message.
pub(super) fn group_key(message: &Message) -> String {
    property(message, GROUP_ID).map(|group| scoped(message, &group)).unwrap_or_default()
}

pub(super) fn destination(message: &Message) -> String {
    message.headers().destination.as_ref().map(ToString::to_string).unwrap_or_default()
}

/// Returns `text`, or its hash if a key column cannot hold it.
pub(super) fn bounded(text: String) -> String {
    if text.len() <= MAX_KEY_BYTES && !text.contains('\0') {
        return text;
    }
    format!("{:02x?}", &Sha256::digest(text)[..]).replace(", ", "")
}

/// Prefixes `key` with the destination, so that copies from different destinations get distinct keys.
fn scoped(message: &Message, key: &str) -> String {
    bounded(format!("{} {key}", destination(message)))
}

fn property(message: &Message, name: &str) -> Option<String> {
    message.property::<String>(name).ok()?.filter(|value| !value.is_empty())
}
