//! The JSON converter.

use std::cell::Cell;
use std::sync::LazyLock;

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::{Body, Message, Properties};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Serialize};

use super::content_type::declares_format;
use super::json_body::{JsonBody, error_path, read_from};
use super::{ConversionError, MessageConverter, Visit};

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
/// two cases:
///
/// - The message is a text message without a JSON content type.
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

    pub(super) fn encode<T: Serialize + ?Sized>(
        &self,
        value: &T,
    ) -> Result<Message, ConversionError> {
        let mut buffer = BUFFER.take();
        serde_json::to_writer(&mut buffer, value).map_err(ConversionError::write)?;
        let text = simdutf8::basic::from_utf8(&buffer).map_err(ConversionError::write)?;
        let mut message = Message::new(Body::Text(Some(text.into())));

        if buffer.capacity() <= MAX_BUFFER_BYTES {
            buffer.clear();
            BUFFER.set(buffer);
        }

        message.properties_mut_unchecked().clone_from(&PROPERTIES);
        Ok(message)
    }

    pub(super) fn decode<T: DeserializeOwned>(
        &self,
        message: &Message,
    ) -> Result<T, ConversionError> {
        decode_body(message, JsonBody::from_message(message)?)
    }
}

impl MessageConverter for JsonConverter {
    fn to_message(&self, value: &dyn erased_serde::Serialize) -> Result<Message, ConversionError> {
        self.encode(value)
    }

    fn read(&self, message: &Message, visit: Visit<'_>) -> Result<(), ConversionError> {
        read_body(message, JsonBody::from_message(message)?, visit)
    }

    fn matches_content_type(&self, message: &Message) -> bool {
        // An object message with a JSON content type belongs to `ObjectConverter`.
        declares_format(message, "json") && !matches!(message.body(), Body::Object(_))
    }
}

/// Deserialises `body` as `T`. Errors include the path of the failing field.
pub(super) fn decode_body<'de, T: Deserialize<'de>>(
    message: &Message,
    body: JsonBody<'de>,
) -> Result<T, ConversionError> {
    read_from(body).map_err(|error| {
        let path = error_path(body, |json| T::deserialize(json).map(drop));
        ConversionError::read(message, error).at(path)
    })
}

/// Calls `visit` with a deserializer for `body`. Errors include the path of the failing field.
pub(super) fn read_body(
    message: &Message,
    body: JsonBody<'_>,
    visit: Visit<'_>,
) -> Result<(), ConversionError> {
    let outcome = body.read_all(|json| {
        visit(&mut <dyn erased_serde::Deserializer<'_>>::erase(json))
            .map_err(serde_json::Error::custom)
    });

    outcome.map_err(|error| {
        let path = error_path(body, |json| {
            visit(&mut <dyn erased_serde::Deserializer<'_>>::erase(json))
                .map_err(serde_json::Error::custom)
        });
        ConversionError::read(message, error).at(path)
    })
}
