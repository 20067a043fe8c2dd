//! Converts message properties, map entries and stream items between AMQP and JMS value types.

use bytes::Bytes;
use corriere_core::Value as JmsValue;

use super::identifier::format_uuid;
use crate::codec::{Value, Writer};

/// Converts an AMQP value. Returns `None` if JMS has no type that can represent the value.
pub(super) fn decode(value: Value<'_>) -> Option<JmsValue> {
    Some(match value {
        Value::Null => JmsValue::Null,
        Value::Boolean(value) => JmsValue::Boolean(value),
        Value::Byte(value) => JmsValue::Byte(value),
        Value::Short(value) => JmsValue::Short(value),
        Value::Int(value) => JmsValue::Int(value),
        Value::Long(_) | Value::Unsigned(_) | Value::Timestamp(_) => {
            JmsValue::Long(value.integer()?)
        }
        Value::Float(value) => JmsValue::Float(value),
        Value::Double(value) => JmsValue::Double(value),
        Value::Char(value) => JmsValue::Char(value.try_into().ok()?),
        Value::String(text) | Value::Symbol(text) => JmsValue::String(text.into()),
        Value::Uuid(bytes) => JmsValue::String(format_uuid(bytes).into()),
        Value::Binary(bytes) => JmsValue::Bytes(Bytes::copy_from_slice(bytes)),
        Value::List(_)
        | Value::Map(_)
        | Value::Array { .. }
        | Value::Described(..)
        | Value::Decimal => {
            return None;
        }
    })
}

/// Converts an application property. JMS allows `char` and `byte[]` only in bodies, so they become
/// strings.
pub(super) fn decode_property(value: Value<'_>) -> Option<JmsValue> {
    match value {
        Value::Char(code) => Some(char::from_u32(code)?.to_string().into()),
        Value::Binary(bytes) => Some(hex::encode(bytes).into()),
        other => decode(other),
    }
}

pub(super) fn encode(writer: &mut Writer<'_>, value: &JmsValue) {
    match value {
        JmsValue::Null => writer.null(),
        JmsValue::Boolean(value) => writer.boolean(*value),
        JmsValue::Byte(value) => writer.byte(*value),
        JmsValue::Short(value) => writer.short(*value),
        JmsValue::Char(value) => writer.char((*value).into()),
        JmsValue::Int(value) => writer.int(*value),
        JmsValue::Long(value) => writer.long(*value),
        JmsValue::Float(value) => writer.float(*value),
        JmsValue::Double(value) => writer.double(*value),
        JmsValue::String(text) => writer.string(text),
        JmsValue::Bytes(bytes) => writer.binary(bytes),
    }
}

pub(super) fn encode_map<'a>(
    writer: &mut Writer<'_>,
    entries: impl Iterator<Item = (&'a str, &'a JmsValue)>,
) {
    writer.map(|map| {
        for (name, value) in entries {
            map.string(name);
            encode(map, value);
        }
    });
}
