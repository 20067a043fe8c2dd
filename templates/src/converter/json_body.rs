//! A deserializer for JSON message bodies.

use corriere_core::Message;
use serde::de::{Deserializer, Error as _, Visitor};
use serde_json::Error;
use serde_json::de::StrRead;

use super::ConversionError;
use super::format::Target;

#[derive(Clone, Copy, Debug)]
pub(super) enum Shape<'de> {
    Json,
    /// Text without a JSON content type. If the caller requests a string, the text is returned
    /// verbatim, because most producers set no content type on plain text. For any other target
    /// type, the text is parsed as JSON.
    Undeclared(&'de str),
    Empty,
    Absent,
}

impl<'de> Shape<'de> {
    pub(super) fn of(text: &'de str, is_json: bool) -> Self {
        match text {
            "" => Self::Empty,
            _ if is_json => Self::Json,
            _ => Self::Undeclared(text),
        }
    }
}

/// Fills `target` from `text`, which is the body of `message`. Fails if data follows the value.
pub(super) fn read_json<'de>(
    message: &Message,
    text: &'de str,
    shape: Shape<'de>,
    target: &mut impl Target,
) -> Result<(), ConversionError> {
    // A peer that has put a file into a text message may have kept its byte order mark.
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut json = serde_json::Deserializer::from_str(text);
    let mut was_json = false;
    let mut result = target.fill(JsonDeserializer {
        json: &mut json,
        was_json: &mut was_json,
        shape,
    });

    // Text returned verbatim bypasses the parser, so there is no trailing data to check.
    if result.is_ok() && was_json {
        result = json.end();
    }
    result.map_err(|error| ConversionError::read(message, error))
}

/// A deserializer that reads a single JSON value from a body.
struct JsonDeserializer<'a, 'de> {
    json: &'a mut serde_json::Deserializer<StrRead<'de>>,
    was_json: &'a mut bool,
    shape: Shape<'de>,
}

impl<'a, 'de> JsonDeserializer<'a, 'de> {
    /// Returns `true` if the body is the text `null` and has no JSON content type. Such a body is
    /// read as `None`, even for `Option<String>`.
    fn is_null(&self) -> bool {
        matches!(self.shape, Shape::Undeclared(text) if text.trim() == "null")
    }

    /// Returns the underlying `serde_json` deserializer, so that the body is parsed as JSON
    /// regardless of its content type. Fails if the message has no body.
    fn json(self) -> Result<&'a mut serde_json::Deserializer<StrRead<'de>>, Error> {
        if matches!(self.shape, Shape::Absent) {
            return Err(Error::custom(
                "a missing value can only be read as an `Option` or `()`",
            ));
        }
        *self.was_json = true;
        Ok(self.json)
    }
}

macro_rules! read_as_json {
    ($($method:ident($($argument:ident: $type:ty),*);)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, Error> {
            self.json()?.$method($($argument,)* visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for JsonDeserializer<'_, 'de> {
    type Error = Error;

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.shape {
            Shape::Undeclared(text) => visitor.visit_borrowed_str(text),
            Shape::Empty => visitor.visit_borrowed_str(""),
            Shape::Json | Shape::Absent => self.json()?.deserialize_str(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.shape {
            Shape::Absent => visitor.visit_none(),
            Shape::Json => self.json()?.deserialize_option(visitor),
            Shape::Undeclared(_) if self.is_null() => self.json()?.deserialize_option(visitor),
            Shape::Undeclared(_) | Shape::Empty => visitor.visit_some(self),
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.shape {
            Shape::Absent | Shape::Empty => visitor.visit_unit(),
            Shape::Json | Shape::Undeclared(_) => self.json()?.deserialize_unit(visitor),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.shape {
            // `serde_json` recognises raw and arbitrary-precision values by the newtype name.
            Shape::Json => self.json()?.deserialize_newtype_struct(name, visitor),
            Shape::Undeclared(_) if name.starts_with("$serde_json::") => {
                self.json()?.deserialize_newtype_struct(name, visitor)
            }
            _ => visitor.visit_newtype_struct(self),
        }
    }

    read_as_json! {
        deserialize_any();
        deserialize_bool();
        deserialize_i8();
        deserialize_i16();
        deserialize_i32();
        deserialize_i64();
        deserialize_i128();
        deserialize_u8();
        deserialize_u16();
        deserialize_u32();
        deserialize_u64();
        deserialize_u128();
        deserialize_f32();
        deserialize_f64();
        deserialize_char();
        deserialize_bytes();
        deserialize_byte_buf();
        deserialize_unit_struct(name: &'static str);
        deserialize_seq();
        deserialize_tuple(len: usize);
        deserialize_tuple_struct(name: &'static str, len: usize);
        deserialize_map();
        deserialize_struct(name: &'static str, fields: &'static [&'static str]);
        deserialize_enum(name: &'static str, variants: &'static [&'static str]);
        deserialize_identifier();
        deserialize_ignored_any();
    }
}
