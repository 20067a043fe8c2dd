//! Deserialises Rust scalars from JMS values.

use std::str::FromStr;

use corriere_core::{Message, Value};
use serde::de::value::{Error, SeqDeserializer, StrDeserializer};
use serde::de::{Deserializer, Error as _, Unexpected, Visitor};

use super::ConversionError;
use super::format::Target;

/// Fills `target` from a single value.
pub(super) fn read_value(
    message: &Message,
    value: &Value,
    target: &mut impl Target,
) -> Result<(), ConversionError> {
    target
        .fill(ValueDeserializer(value))
        .map_err(|error| ConversionError::read(message, error))
}

/// Fills `target` from null. Used for messages without a body.
pub(super) fn read_null(
    message: &Message,
    target: &mut impl Target,
) -> Result<(), ConversionError> {
    read_value(message, &Value::Null, target)
}

/// A serde deserializer for a single JMS [`Value`]. It follows the conversion rules of Jakarta
/// Messaging 3.1, section 3.5.4: a string can be read as a number or boolean, a scalar can be read
/// as a string, and bytes can be read only as bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct ValueDeserializer<'de>(pub(super) &'de Value);

impl<'de> ValueDeserializer<'de> {
    /// Parses a string value as `T`. Returns `None` if the value is not a string.
    fn parse<T: FromStr>(self, expected: &str) -> Result<Option<T>, Error> {
        let Some(text) = self.0.as_str() else {
            return Ok(None);
        };
        match text.trim().parse() {
            Ok(value) => Ok(Some(value)),
            Err(_) => Err(Error::custom(format_args!("the text is not {expected}"))),
        }
    }

    /// Passes the value to a visitor that cannot take null.
    fn present<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => Err(Error::custom(
                "a missing value can only be read as an `Option` or `()`",
            )),
            _ => self.deserialize_any(visitor),
        }
    }

    fn integer<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.parse::<i128>("an integer")? {
            None => self.present(visitor),
            // Integer visitors check the range themselves, but few accept an `i128`.
            Some(number) => match (i64::try_from(number), u64::try_from(number)) {
                (Ok(number), _) => visitor.visit_i64(number),
                (_, Ok(number)) => visitor.visit_u64(number),
                _ => visitor.visit_i128(number),
            },
        }
    }
}

/// Defines methods that parse a string as the requested type.
macro_rules! parse_as {
    ($($method:ident => $visit:ident, $expected:literal;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            match self.parse($expected)? {
                None => self.present(visitor),
                Some(value) => visitor.$visit(value),
            }
        }
    )*};
}

macro_rules! forward_to {
    ($how:ident: $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.$how(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for ValueDeserializer<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => visitor.visit_unit(),
            Value::Boolean(value) => visitor.visit_bool(*value),
            Value::Byte(value) => visitor.visit_i8(*value),
            Value::Short(value) => visitor.visit_i16(*value),
            Value::Char(unit) => match char::from_u32((*unit).into()) {
                Some(character) => visitor.visit_char(character),
                None => Err(Error::custom(format_args!(
                    "char {unit:#06x} is an unpaired surrogate"
                ))),
            },
            Value::Int(value) => visitor.visit_i32(*value),
            Value::Long(value) => visitor.visit_i64(*value),
            Value::Float(value) => visitor.visit_f32(*value),
            Value::Double(value) => visitor.visit_f64(*value),
            Value::String(text) => visitor.visit_borrowed_str(text),
            // Serde buffers a flattened field through this method, and cannot read a `Vec<u8>` from
            // buffered bytes.
            Value::Bytes(bytes) => {
                SeqDeserializer::new(bytes.iter().copied()).deserialize_any(visitor)
            }
        }
    }

    forward_to! { integer: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128 }
    forward_to! { integer: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 }
    forward_to! { deserialize_string: deserialize_str }
    forward_to! { present: deserialize_char deserialize_map deserialize_identifier deserialize_seq }
    forward_to! { deserialize_any: deserialize_unit }
    forward_to! { deserialize_bytes: deserialize_byte_buf }

    parse_as! {
        deserialize_bool => visit_bool, "`true` or `false`";
        deserialize_u128 => visit_u128, "an unsigned integer";
        deserialize_f32 => visit_f32, "a number";
        deserialize_f64 => visit_f64, "a number";
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Boolean(value) => visitor.visit_string(value.to_string()),
            Value::Byte(value) => visitor.visit_string(value.to_string()),
            Value::Short(value) => visitor.visit_string(value.to_string()),
            Value::Int(value) => visitor.visit_string(value.to_string()),
            Value::Long(value) => visitor.visit_string(value.to_string()),
            Value::Float(value) => visitor.visit_string(value.to_string()),
            Value::Double(value) => visitor.visit_string(value.to_string()),
            // The `String` visitor would accept valid UTF-8 bytes, but JMS forbids that conversion.
            Value::Bytes(bytes) => Err(Error::invalid_type(Unexpected::Bytes(bytes), &visitor)),
            Value::Null | Value::Char(_) | Value::String(_) => self.present(visitor),
        }
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            // JMS forbids reading a string as bytes.
            Value::String(text) => Err(Error::invalid_type(Unexpected::Str(text), &visitor)),
            Value::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
            _ => self.present(visitor),
        }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.present(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.present(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.0 {
            // A derived visitor would take the bytes for its fields.
            Value::Bytes(bytes) => Err(Error::invalid_type(Unexpected::Bytes(bytes), &visitor)),
            _ => self.present(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.0.as_str() {
            Some(variant) => {
                StrDeserializer::new(variant).deserialize_enum(name, variants, visitor)
            }
            None => self.present(visitor),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }
}
