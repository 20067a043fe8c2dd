//! The framing: a zero byte, the schema's id in four bytes, and the payload.

use corriere_core::{Body, Message};
use corriere_templates::converter::avro::take_long;

const MAGIC: u8 = 0;
pub(crate) const HEADER_BYTES: usize = 5;

pub(crate) struct Frame<'a> {
    pub(crate) schema_id: i32,
    pub(crate) payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Splits the body of `message` into its schema id and its payload. Returns `None` if the body
    /// is not framed.
    pub(crate) fn of(message: &'a Message) -> Option<Self> {
        let body: &[u8] = match message.body() {
            Body::Bytes(body) => body.as_bytes(),
            // A provider delivers a record as text if the record's content type is JSON.
            Body::Text(Some(text)) => text.as_bytes(),
            _ => return None,
        };
        let (&[MAGIC, a, b, c, d], payload) = body.split_first_chunk::<HEADER_BYTES>()? else {
            return None;
        };
        Some(Self {
            schema_id: i32::from_be_bytes([a, b, c, d]),
            payload,
        })
    }
}

/// Returns the header with which a framed body starts.
pub(crate) fn header(schema_id: i32) -> Vec<u8> {
    [&[MAGIC][..], &schema_id.to_be_bytes()].concat()
}

/// Skips the list of indexes at the start of a Protobuf payload, and returns the rest. The indexes
/// identify the message type within the schema.
pub(crate) fn skip_message_indexes(mut payload: &[u8]) -> Option<&[u8]> {
    let count = u64::try_from(take_long(&mut payload)?).ok()?;
    for _ in 0..count {
        take_long(&mut payload)?;
    }
    Some(payload)
}
