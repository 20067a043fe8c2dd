//! The converter for object messages.

use corriere_core::message::ObjectBody;
use corriere_core::{Body, Message, Properties};
use serde::Serialize;

use super::content_type::{body_text, declares_format};
use super::dispatch::dispatched_methods;
use super::format::{Format, Target};
use super::json::{APPLICATION_JSON, write_json};
use super::json_body::{Shape, read_json};
use super::read_value::read_null;
use super::type_name::serialized_name;
use super::{ConversionError, MessageConverter};

/// Serialises values as JSON in object messages. Sets `content_type` to `application/json` and
/// `_type` to the serde type name, if there is one.
///
/// Reads object and bytes messages that have a JSON content type. Java-serialised objects are
/// rejected. The caller always chooses the target type; it is never taken from `_type`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ObjectConverter;

impl ObjectConverter {
    /// Creates a converter that stores values as JSON in object messages.
    #[must_use]
    pub fn new() -> Self {
        Self
    }
}

impl MessageConverter for ObjectConverter {
    dispatched_methods!();
}

impl Format for ObjectConverter {
    fn write<T: Serialize + ?Sized>(&self, value: &T) -> Result<Message, ConversionError> {
        let mut bytes = Vec::new();
        write_json(&mut bytes, value)?;
        let mut message = Message::new(Body::Object(ObjectBody::new(bytes)));
        message.set_property(Properties::CONTENT_TYPE, APPLICATION_JSON)?;
        if let Some(name) = serialized_name(value) {
            message.set_property(Properties::TYPE_NAME, name)?;
        }
        Ok(message)
    }

    fn parse(&self, message: &Message, target: &mut impl Target) -> Result<(), ConversionError> {
        const EXPECTED: &str =
            "an object or bytes body whose property `content_type` is application/json";
        let bytes = match message.body() {
            Body::Object(body) => body.as_bytes(),
            Body::Bytes(body) => body.as_bytes(),
            Body::Empty => return read_null(message, target),
            _ => return Err(ConversionError::unexpected_body(message, EXPECTED)),
        };

        if !declares_format(message, "json") {
            return Err(ConversionError::unexpected_body(message, EXPECTED));
        }

        read_json(message, &body_text(message, bytes)?, Shape::Json, target)
    }
}
