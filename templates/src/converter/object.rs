//! The converter for object messages.

use corriere_core::message::ObjectBody;
use corriere_core::{Body, Message, Properties};

use super::json::{APPLICATION_JSON, read_body};
use super::json_body::JsonBody;
use super::read_value::read_null;
use super::type_name::serialized_name;
use super::{ConversionError, MessageConverter, Visit};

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
    fn to_message(&self, value: &dyn erased_serde::Serialize) -> Result<Message, ConversionError> {
        let bytes = serde_json::to_vec(value).map_err(ConversionError::write)?;
        let mut message = Message::new(Body::Object(ObjectBody::new(bytes)));
        message.set_property(Properties::CONTENT_TYPE, APPLICATION_JSON)?;
        if let Some(name) = serialized_name(value) {
            message.set_property(Properties::TYPE_NAME, name)?;
        }
        Ok(message)
    }

    fn read(&self, message: &Message, visit: Visit<'_>) -> Result<(), ConversionError> {
        const EXPECTED: &str =
            "an object or bytes body whose property `content_type` is application/json";
        let bytes = match message.body() {
            Body::Object(body) => body.as_bytes(),
            Body::Bytes(body) => body.as_bytes(),
            Body::Empty => return read_null(message, visit),
            _ => return Err(ConversionError::unexpected_body(message, EXPECTED)),
        };

        let content_type = message
            .property::<String>(Properties::CONTENT_TYPE)
            .ok()
            .flatten();
        if content_type.as_deref() != Some(APPLICATION_JSON) {
            return Err(ConversionError::unexpected_body(message, EXPECTED));
        }

        read_body(message, JsonBody::declared(bytes), visit)
    }
}
