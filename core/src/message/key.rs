//! Represents the key of a Kafka record, which can be any bytes, as a message group.
//!
//! All code that orders, inherits or stores a message group therefore handles a binary key in the
//! same way, on every broker.

use std::borrow::Cow;
use std::fmt::Write;

const BINARY_PREFIX: &str = "corriere-bytes:";

/// Returns the message group for a record with the given key.
///
/// If the key is valid UTF-8, the group is the key itself. Otherwise, the group is
/// `corriere-bytes:` followed by the key's bytes in hexadecimal. A key that itself starts with
/// `corriere-bytes:` is also encoded in this way, so that two different keys never get the same
/// group.
#[must_use]
pub fn group_of_key(key: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = str::from_utf8(key)
        && !text.starts_with(BINARY_PREFIX)
    {
        return text.into();
    }

    let mut group = String::with_capacity(BINARY_PREFIX.len() + 2 * key.len());
    group.push_str(BINARY_PREFIX);
    for byte in key {
        // Writing to a string cannot fail.
        let _ = write!(group, "{byte:02x}");
    }
    group.into()
}

/// Reverses [`group_of_key`].
pub(super) fn key_of_group(group: &str) -> Cow<'_, [u8]> {
    match group.strip_prefix(BINARY_PREFIX).and_then(decode_hex) {
        Some(key) => key.into(),
        None => group.as_bytes().into(),
    }
}

fn decode_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let decode = |pair: &[u8]| u8::try_from(16 * digit(pair.first()?)? + digit(pair.get(1)?)?).ok();
    text.as_bytes().chunks(2).map(decode).collect()
}
