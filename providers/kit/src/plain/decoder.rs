//! Decodes only the headers in which a message differs from an earlier one.

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::{Body, Destination, Message, Properties, Value};

use super::{
    BODY_TYPE, CORRELATION_ID, EXPIRATION, HEADER_TYPES, MESSAGE_ID, SYNONYMS, TIMESTAMP, body_of,
    decode, set_jms_header,
};

/// The maximum number of headers in a message that serves as the model for later messages. The
/// number is limited because each header name of a model is compared with all the others.
const MAX_HEADERS: usize = 64;

/// Decodes a series of messages, reusing what they have in common.
///
/// Most messages have the same headers as their predecessor, apart from a few values such as the
/// id, the time and the trace context. Such a message can share its other properties with the
/// predecessor.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The headers of the message in `model`.
    headers: Vec<Header>,
    /// The last message that was decoded in full, without its body, and the declared type of that
    /// body.
    model: Option<(Message, Option<String>)>,
}

#[derive(Debug, Default)]
struct Header {
    name: String,
    value: Vec<u8>,
    role: Role,
}

/// The part of a decoded message that changes when a header has another value.
#[derive(Clone, Copy, Debug, Default)]
enum Role {
    /// The value affects only the JMS header that the header stands for.
    JmsHeader,
    /// The value affects only the string property of the same name.
    Text,
    #[default]
    Anything,
}

impl Decoder {
    /// Decodes a message, with the same result as [`decode`].
    #[must_use]
    pub fn decode(
        &mut self,
        destination: &Destination,
        headers: &[(&str, &[u8])],
        payload: &[u8],
    ) -> Message {
        if let Some(message) = self.decode_similar(destination, headers, payload) {
            return message;
        }

        let message = decode(destination.clone(), headers.iter().copied(), payload);
        // A message with a preserved id cannot be the model. It may have been copied from another
        // destination, in which case its id header was decoded as the preserved id.
        if message.headers().preserved_id.is_none() && headers.len() <= MAX_HEADERS {
            self.remember(&message, headers);
        }
        message
    }

    fn remember(&mut self, message: &Message, headers: &[(&str, &[u8])]) {
        let find = |wanted: &str| {
            str::from_utf8(headers.iter().rfind(|(name, _)| *name == wanted)?.1).ok()
        };
        let types = find(HEADER_TYPES).unwrap_or_default();

        // Reuse the buffers. If every message has different headers, this code runs for every
        // message.
        self.headers.resize_with(headers.len(), Header::default);
        for (header, &(name, value)) in self.headers.iter_mut().zip(headers) {
            name.clone_into(&mut header.name);
            value.clone_into(&mut header.value);
            // An escaped name can stand for the same property as another header.
            let is_plain = !types.contains(name)
                && !types.contains('%')
                && headers.iter().filter(|(other, _)| *other == name).count() == 1;
            header.role = if is_plain {
                role_of(name, message)
            } else {
                Role::Anything
            };
        }

        let mut model = Message::new(Body::Empty);
        *model.headers_mut() = message.headers().clone();
        *model.properties_mut_unchecked() = message.properties().clone();
        self.model = Some((model, find(BODY_TYPE).map(str::to_owned)));
    }

    fn decode_similar(
        &self,
        destination: &Destination,
        headers: &[(&str, &[u8])],
        payload: &[u8],
    ) -> Option<Message> {
        let (model, body_type) = self.model.as_ref()?;
        if headers.len() != self.headers.len()
            || model.headers().destination.as_ref() != Some(destination)
        {
            return None;
        }

        let mut message = model.clone();
        for (&(name, value), known) in headers.iter().zip(&self.headers) {
            if name != known.name {
                return None;
            }
            if value == known.value {
                continue;
            }
            let text = str::from_utf8(value).ok()?;
            match known.role {
                Role::JmsHeader => set_jms_header(message.headers_mut(), name, text)?,
                Role::Text => message
                    .properties_mut_unchecked()
                    .set_unchecked(name, Value::from(text)),
                Role::Anything => return None,
            }
        }

        *message.body_mut().ok()? = body_of(body_type.as_deref(), model.properties(), payload);
        Some(message)
    }
}

/// Returns the role of a header of `message` that occurs once and has no declared type.
fn role_of(name: &str, message: &Message) -> Role {
    // These headers decide the type of the body, other properties, or whether the ids are valid for
    // this destination.
    let has_effects = name.starts_with("jms-")
        || name.starts_with("dlq")
        || name == Properties::CONTENT_TYPE
        || SYNONYMS.iter().any(|(synonym, _)| *synonym == name);
    // A malformed JMS header has become a property.
    let is_property = message.properties().get(name).is_some();
    match name {
        MESSAGE_ID | TIMESTAMP | CORRELATION_ID | EXPIRATION if !is_property => Role::JmsHeader,
        _ if is_property && !has_effects => Role::Text,
        _ => Role::Anything,
    }
}

#[cfg(test)]
mod tests {
    use corriere_core::identity::MESSAGE_KEY;

    use super::super::{DESTINATION, PRIORITY};
    use super::*;

    /// Headers, each with two values that have different effects.
    const HEADERS: [(&str, [&[u8]; 2]); 15] = [
        (CORRELATION_ID, [b"a", b"\xff"]),
        (MESSAGE_ID, [b"ID:a-1:1:1:1", b"ID:a-1:1:1:2"]),
        (TIMESTAMP, [b"1", b"2"]),
        (TIMESTAMP, [b"3", b"x"]),
        (DESTINATION, [b"q", b"other"]),
        (PRIORITY, [b"x", b"1"]),
        (BODY_TYPE, [b"text", b"bytes"]),
        (HEADER_TYPES, [b"n=int", b"%6E=int"]),
        (MESSAGE_KEY, [b"a", b"b"]),
        ("n", [b"1", b"2"]),
        ("n", [b"x", b"\xff"]),
        ("%6E", [b"3", b"4"]),
        ("content_type", [b"text/plain", b"image/png"]),
        ("Content-Type", [b"text/plain", b"image/png"]),
        ("__TypeId__", [b"A", b"B"]),
    ];

    #[test]
    fn any_change_to_any_three_headers_is_decoded_as_without_a_model() {
        let queue = Destination::queue("q").unwrap();
        let count = HEADERS.len();
        for choice in 0..count.pow(3) {
            let chosen = [choice, choice / count, choice / count / count]
                .map(|index| HEADERS[index % count]);
            let with_values = |bits: usize| {
                [0, 1, 2].map(|index| (chosen[index].0, chosen[index].1[(bits >> index) & 1]))
            };
            for first in 0..8 {
                let mut decoder = Decoder::default();
                for headers in [first, first ^ 1, first ^ 3, first ^ 7].map(with_values) {
                    assert_eq!(
                        decoder.decode(&queue, &headers, b"m"),
                        decode(queue.clone(), headers, b"m"),
                        "{headers:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn trace_context_of_its_own_needs_no_full_decoding() {
        let queue = Destination::queue("q").unwrap();
        let mut decoder = Decoder::default();
        _ = decoder.decode(&queue, &[("traceparent", b"1")], b"");
        assert!(
            decoder
                .decode_similar(&queue, &[("traceparent", b"2")], b"")
                .is_some()
        );
    }
}
