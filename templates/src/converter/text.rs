//! The plain text converter.

use corriere_core::{Body, Message, Value};
use serde::Serialize;

use super::content_type::{body_text, declares_text};
use super::dispatch::dispatched_methods;
use super::format::{Format, Target};
use super::read_value::read_value;
use super::write_value::{NotAScalar, to_value};
use super::{ConversionError, MessageConverter};

/// Converts strings, characters, numbers and booleans to and from text messages.
///
/// It also reads a bytes message with a `text/*` content type.
///
/// `None` and `()` map to a null text, which differs from an empty string.
#[derive(Clone, Copy, Debug, Default)]
pub struct TextConverter;

impl MessageConverter for TextConverter {
    dispatched_methods!();
}

impl Format for TextConverter {
    fn write<T: Serialize + ?Sized>(&self, value: &T) -> Result<Message, ConversionError> {
        text_message(to_value(value))
    }

    fn parse(&self, message: &Message, target: &mut impl Target) -> Result<(), ConversionError> {
        read_value(message, &text_value(message)?, target)
    }
}

fn text_message(value: Result<Value, NotAScalar>) -> Result<Message, ConversionError> {
    const EXPECTED: &str = "expected a string, character, number or boolean";
    let value = match value {
        Ok(value) => value,
        Err(NotAScalar::BeyondLong(digits)) => Value::String(digits.into()),
        Err(NotAScalar::Custom(reason)) => return Err(ConversionError::write(reason)),
        Err(found) => {
            return Err(ConversionError::write(format_args!(
                "found {found}; {EXPECTED}"
            )));
        }
    };

    let text = match value {
        Value::Null => None,
        Value::String(text) => Some(text),
        Value::Char(unit) => {
            char::from_u32(unit.into()).map(|character| character.to_string().into())
        }
        Value::Boolean(value) => Some(value.to_string().into()),
        Value::Byte(value) => Some(value.to_string().into()),
        Value::Short(value) => Some(value.to_string().into()),
        Value::Int(value) => Some(value.to_string().into()),
        Value::Long(value) => Some(value.to_string().into()),
        Value::Float(value) => Some(value.to_string().into()),
        Value::Double(value) => Some(value.to_string().into()),
        Value::Bytes(_) => {
            return Err(ConversionError::write(format_args!(
                "found a list of bytes; {EXPECTED}"
            )));
        }
    };

    Ok(Message::new(Body::Text(text)))
}

fn text_value(message: &Message) -> Result<Value, ConversionError> {
    Ok(match message.body() {
        Body::Text(Some(text)) => Value::String(text.clone()),
        Body::Text(None) | Body::Empty => Value::Null,
        Body::Bytes(body) if declares_text(message) => {
            Value::String(body_text(message, body.as_bytes())?.into())
        }
        _ => return Err(ConversionError::unexpected_body(message, "a text body")),
    })
}
