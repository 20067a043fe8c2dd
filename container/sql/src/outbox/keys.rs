//! The keys that identify a message and its group in the database.

pub use corriere_core::identity::MESSAGE_KEY;
use corriere_core::message::GROUP_ID;
use corriere_core::{Message, identity};
use sha2::{Digest, Sha256};
use sqlx::Row;
use sqlx::any::AnyRow;

const MAX_KEY_BYTES: usize = 255;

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

/// Returns `text` unchanged if it can be stored in a key column. Returns its SHA-256 hash if it is too long
/// or contains a NUL character. The SQL function `send_bounded` does the same.
pub(crate) fn bounded(text: String) -> String {
    if text.len() <= MAX_KEY_BYTES && !text.contains('\0') {
        return text;
    }
    format!("{:02x?}", &Sha256::digest(text)[..]).replace(", ", "")
}

/// Reads a key column, which is binary in MySQL and text in the other databases.
pub(crate) fn text(row: &AnyRow, index: usize) -> sqlx::Result<String> {
    row.try_get(index)
        .or_else(|_| Ok(String::from_utf8_lossy(&row.try_get::<Vec<u8>, _>(index)?).into_owned()))
}

/// Reads a binary column. In SQLite, it holds text after someone has edited it with a string literal.
pub(crate) fn blob(row: &AnyRow, index: usize) -> sqlx::Result<Vec<u8>> {
    row.try_get::<Vec<u8>, _>(index).or_else(|_| row.try_get::<String, _>(index).map(String::into_bytes))
}

/// Prefixes `key` with the message's destination, so that copies of a message on different destinations get
/// distinct keys.
fn scoped(message: &Message, key: &str) -> String {
    bounded(format!("{} {key}", destination(message)))
}

fn property(message: &Message, name: &str) -> Option<String> {
    message.property::<String>(name).ok()?.filter(|value| !value.is_empty())
}
