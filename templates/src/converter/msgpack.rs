//! The MessagePack converter.

use corriere_core::{Body, Message, Properties};
use rmp_serde::decode::Error;
use serde::Serialize;
use serde::de::{Deserialize, IgnoredAny};

use super::content_type::declares_format;
use super::dispatch::dispatched_methods;
use super::format::{Format, Target};
use super::lossless::{Lossless, MAX_DEPTH, Model};
use super::read_value::read_null;
use super::{ConversionError, MessageConverter};

/// Converts values to and from bytes messages that contain MessagePack.
///
/// Outgoing messages have `content_type` set to `application/vnd.msgpack`. Structs are written as
/// maps with field names, so that the reader does not depend on the order of the fields.
#[derive(Clone, Copy, Debug, Default)]
pub struct MessagePackConverter;

impl Format for MessagePackConverter {
    fn write<T: Serialize + ?Sized>(&self, value: &T) -> Result<Message, ConversionError> {
        let bytes = rmp_serde::to_vec_named(&Lossless::new(Model::MessagePack, value));
        let mut message = Message::from_bytes(bytes.map_err(ConversionError::write)?);
        message.set_property(Properties::CONTENT_TYPE, "application/vnd.msgpack")?;
        Ok(message)
    }

    fn parse(&self, message: &Message, target: &mut impl Target) -> Result<(), ConversionError> {
        let bytes: &[u8] = match message.body() {
            Body::Bytes(body) => body.as_bytes(),
            Body::Empty => return read_null(message, target),
            _ => {
                return Err(ConversionError::unexpected_body(
                    message,
                    "MessagePack in a bytes body",
                ));
            }
        };

        check_structure(bytes)
            .and_then(|()| target.fill(&mut rmp_serde::Deserializer::from_read_ref(bytes)))
            .map_err(|error| ConversionError::read(message, error))
    }
}

impl MessageConverter for MessagePackConverter {
    dispatched_methods!();

    fn matches_content_type(&self, message: &Message) -> bool {
        ["vnd.msgpack", "msgpack", "x-msgpack"]
            .iter()
            .any(|format| declares_format(message, format))
    }
}

/// Checks that `bytes` are one value of a bounded depth.
///
/// This takes a separate pass, because `rmp_serde` does not apply its depth limit to enums. A
/// deeply nested value of a recursive enum would overflow the stack.
fn check_structure(bytes: &[u8]) -> Result<(), Error> {
    let mut structure = rmp_serde::Deserializer::from_read_ref(bytes);
    structure.set_max_depth(MAX_DEPTH.into());
    IgnoredAny::deserialize(&mut structure)?;
    match IgnoredAny::deserialize(&mut structure) {
        Err(Error::InvalidMarkerRead(_)) => Ok(()),
        _ => Err(Error::Syntax(
            "trailing data after the MessagePack value".to_owned(),
        )),
    }
}
