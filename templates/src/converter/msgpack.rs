//! The MessagePack converter.

use corriere_core::{Body, Message, Properties};
use serde::de::{Deserialize, IgnoredAny};

use super::content_type::declares_format;
use super::read_value::read_null;
use super::{ConversionError, MessageConverter, Visit, read_tracked};

/// The maximum nesting depth of a MessagePack value. The JSON and XML converters have the same
/// limit.
const MAX_DEPTH: usize = 128;

/// Converts values to and from bytes messages that contain MessagePack.
///
/// Outgoing messages have `content_type` set to `application/vnd.msgpack`. Structs are written as
/// maps with field names, so that the reader does not depend on the order of the fields.
#[derive(Clone, Copy, Debug, Default)]
pub struct MessagePackConverter;

impl MessageConverter for MessagePackConverter {
    fn to_message(&self, value: &dyn erased_serde::Serialize) -> Result<Message, ConversionError> {
        let mut message =
            Message::from_bytes(rmp_serde::to_vec_named(value).map_err(ConversionError::write)?);
        message.set_property(Properties::CONTENT_TYPE, "application/vnd.msgpack")?;
        Ok(message)
    }

    fn read(&self, message: &Message, visit: Visit<'_>) -> Result<(), ConversionError> {
        let bytes: &[u8] = match message.body() {
            Body::Bytes(body) => body.as_bytes(),
            Body::Empty => return read_null(message, visit),
            _ => {
                return Err(ConversionError::unexpected_body(
                    message,
                    "MessagePack in a bytes body",
                ));
            }
        };

        // The structure is checked in a separate pass, because `rmp_serde` does not apply its depth
        // limit to enums. A deeply nested value of a recursive enum would overflow the stack.
        let mut structure = rmp_serde::Deserializer::new(bytes);
        structure.set_max_depth(MAX_DEPTH);
        IgnoredAny::deserialize(&mut structure)
            .map_err(|error| ConversionError::read(message, error))?;
        if !structure.into_inner().is_empty() {
            return Err(ConversionError::read(
                message,
                "trailing data after the MessagePack value",
            ));
        }

        read_tracked(
            message,
            &mut rmp_serde::Deserializer::from_read_ref(bytes),
            visit,
        )
    }

    fn matches_content_type(&self, message: &Message) -> bool {
        ["vnd.msgpack", "msgpack", "x-msgpack"]
            .iter()
            .any(|format| declares_format(message, format))
    }
}
