//! The encoding of a message in `corriere_bodies`.
//!
//! The message is preceded by the `JMSDestination` of each copy: a count, then a length and a URI
//! per copy. An empty or missing URI keeps the header of the message. Integers are big-endian
//! `u32`s.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use corriere_broker_store::{Addressee, decode_message, encode_message, readdress};
use corriere_core::Message;

/// Returns `None` if a field is longer than 4 GiB.
pub(super) fn encode(message: &Message, recipients: &[Addressee]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(message.size());
    let count = recipients
        .iter()
        .rposition(|to| to.header.is_some())
        .map_or(0, |last| last + 1);
    out.put_u32(count.try_into().ok()?);
    for to in &recipients[..count] {
        let uri = to.header.as_ref().map_or_default(ToString::to_string);
        out.put_u32(uri.len().try_into().ok()?);
        out.put_slice(uri.as_bytes());
    }
    encode_message(&mut out, message)?;
    Some(out)
}

/// A decoded message, from which each recipient's copy is made.
pub(super) struct Body {
    headers: Vec<Vec<u8>>,
    message: Arc<Message>,
}

impl Body {
    /// Returns `None` if the bytes are invalid.
    pub(super) fn decode(mut bytes: Bytes) -> Option<Self> {
        let mut headers = Vec::new();
        for _ in 0..bytes.try_get_u32().ok()? {
            let length = bytes.try_get_u32().ok()? as usize;
            headers.push(bytes.get(..length)?.to_vec());
            bytes.advance(length);
        }
        Some(Self {
            headers,
            message: Arc::new(decode_message(&bytes)?),
        })
    }

    /// Returns the copy of the recipient at `index`, or `None` if its destination is invalid.
    pub(super) fn copy(&self, index: u64) -> Option<Arc<Message>> {
        let header = match self.headers.get(usize::try_from(index).ok()?) {
            Some(uri) if !uri.is_empty() => Some(str::from_utf8(uri).ok()?.parse().ok()?),
            _ => None,
        };
        Some(readdress(&self.message, header.as_ref()))
    }
}
