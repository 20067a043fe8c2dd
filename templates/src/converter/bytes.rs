//! The converter for raw bytes.

use corriere_core::{Body, Message, Value};
use serde::Serialize;

use super::content_type::declares_text;
use super::dispatch::dispatched_methods;
use super::format::{Format, Target};
use super::read_value::{read_null, read_value};
use super::write_value::{NotAScalar, to_value};
use super::{ConversionError, MessageConverter, TextConverter};

/// Converts byte sequences (`Vec<u8>`, `bytes::Bytes`, slices and arrays) to and from bytes
/// messages.
///
/// Bytes with a `text/*` content type can also be read as text. `None` maps to a message without a
/// body.
#[derive(Clone, Copy, Debug, Default)]
pub struct BytesConverter;

impl MessageConverter for BytesConverter {
    dispatched_methods!();
}

impl Format for BytesConverter {
    fn write<T: Serialize + ?Sized>(&self, value: &T) -> Result<Message, ConversionError> {
        bytes_message(to_value(value))
    }

    fn parse(&self, message: &Message, target: &mut impl Target) -> Result<(), ConversionError> {
        let bytes = match message.body() {
            Body::Bytes(body) => body.as_bytes(),
            Body::Empty => return read_null(message, target),
            _ => return Err(ConversionError::unexpected_body(message, "a bytes body")),
        };
        if let Some(vector) = target.as_byte_vector() {
            *vector = Some(bytes.to_vec());
            return Ok(());
        }

        let result = read_value(message, &Value::Bytes(bytes.clone()), target);
        if result.is_err() && declares_text(message) {
            return TextConverter.parse(message, target);
        }
        result
    }
}

fn bytes_message(value: Result<Value, NotAScalar>) -> Result<Message, ConversionError> {
    let found = match value {
        Ok(Value::Bytes(bytes)) => return Ok(Message::from_bytes(bytes)),
        Ok(Value::Null) => return Ok(Message::new(Body::Empty)),
        Ok(other) => format!("a {}", other.type_name()),
        Err(NotAScalar::Custom(reason)) => return Err(ConversionError::write(reason)),
        Err(found) => found.to_string(),
    };
    Err(ConversionError::write(format_args!(
        "found {found}; expected bytes, such as a `Vec<u8>`"
    )))
}
