//! The JSON converter.

use std::cell::Cell;
use std::sync::LazyLock;

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::{Body, Message, Properties};
use serde::Serialize;

use super::content_type::{body_text, content_type, declares_format, declares_text};
use super::dispatch::dispatched_methods;
use super::format::{Format, Target};
use super::json_body::{Shape, read_json};
use super::lossless::{Lossless, Model};
use super::{ConversionError, MessageConverter};

pub(super) const APPLICATION_JSON: &str = "application/json";

/// The largest serialization buffer that a thread keeps for reuse.
const MAX_BUFFER_BYTES: usize = 64 * 1024;

thread_local! {
    /// A reusable serialization buffer, which avoids growing a new buffer for each message.
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The initial properties of every outgoing JSON message. They are shared between messages and
/// copied on write.
static PROPERTIES: LazyLock<Properties> = LazyLock::new(|| {
    let mut properties = Properties::default();
    properties.set_unchecked(Properties::CONTENT_TYPE, APPLICATION_JSON.into());
    properties
});

/// Serialises values as JSON text messages, and reads JSON from text or bytes messages.
///
/// Outgoing messages have `content_type` set to `application/json`.
///
/// When you read a message as a `String`, its text is returned verbatim instead of being parsed in
/// these cases:
///
/// - The message is a text message without a JSON content type.
/// - The message is a bytes message with a `text/*` content type other than JSON.
/// - The message is a bytes message without any content type, and does not start with a quote.
///
/// To write and check type ids, wrap this converter in a
/// [`TypeIdConverter`](super::TypeIdConverter).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct JsonConverter;

impl JsonConverter {
    /// Creates a JSON converter.
    #[must_use]
    pub fn new() -> Self {
        Self
    }
}

impl Format for JsonConverter {
    fn write<T: Serialize + ?Sized>(&self, value: &T) -> Result<Message, ConversionError> {
        let mut buffer = BUFFER.take();
        write_json(&mut buffer, value)?;
        let text = simdutf8::basic::from_utf8(&buffer).map_err(ConversionError::write)?;
        let mut message = Message::new(Body::Text(Some(text.into())));

        if buffer.capacity() <= MAX_BUFFER_BYTES {
            buffer.clear();
            BUFFER.set(buffer);
        }

        message.properties_mut_unchecked().clone_from(&PROPERTIES);
        Ok(message)
    }

    fn parse(&self, message: &Message, target: &mut impl Target) -> Result<(), ConversionError> {
        let bytes = match message.body() {
            Body::Empty | Body::Text(None) => return read_json(message, "", Shape::Absent, target),
            Body::Text(Some(text)) => {
                let shape = Shape::of(text, declares_format(message, "json"));
                return read_json(message, text, shape, target);
            }
            Body::Bytes(body) => body.as_bytes(),
            _ => {
                let expected = "JSON in a text or bytes body";
                return Err(ConversionError::unexpected_body(message, expected));
            }
        };

        let text = body_text(message, bytes)?;
        let is_json = match content_type(message) {
            Some(_) => declares_format(message, "json") || !declares_text(message),
            // The clients of Kafka and NATS send plain text as bytes without a content type.
            None => text.starts_with('"'),
        };
        read_json(message, &text, Shape::of(&text, is_json), target)
    }
}

impl MessageConverter for JsonConverter {
    dispatched_methods!();

    fn matches_content_type(&self, message: &Message) -> bool {
        // An object message with a JSON content type belongs to `ObjectConverter`.
        declares_format(message, "json") && !matches!(message.body(), Body::Object(_))
    }
}

pub(super) fn write_json<T: Serialize + ?Sized>(
    buffer: &mut Vec<u8>,
    value: &T,
) -> Result<(), ConversionError> {
    serde_json::to_writer(buffer, &Lossless::new(Model::Json, value))
        .map_err(ConversionError::write)
}
