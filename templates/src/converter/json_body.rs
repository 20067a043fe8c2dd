//! A deserializer for JSON message bodies.

use std::cell::Cell;

use corriere_core::{Body, Message, Properties};
use serde::de::{Deserialize, Deserializer, Error as _, Visitor};
use serde_json::Error;
use serde_json::de::SliceRead;

use super::ConversionError;
use super::content_type::declares_format;

/// A message body to be read as JSON.
#[derive(Clone, Copy, Debug)]
pub(super) struct JsonBody<'de> {
    bytes: &'de [u8],
    /// The same data as `bytes`, if the body is text.
    text: Option<&'de str>,
    shape: Shape<'de>,
}

#[derive(Clone, Copy, Debug)]
enum Shape<'de> {
    Json,
    /// Text without a JSON content type. If the caller requests a string, the text is returned
    /// verbatim, because most producers set no content type on plain text. For any other target
    /// type, the text is parsed as JSON.
    Undeclared(&'de str),
    Empty,
    Absent,
}

impl<'de> JsonBody<'de> {
    /// Borrows the body of a text or bytes message.
    pub(super) fn from_message(message: &'de Message) -> Result<Self, ConversionError> {
        let (bytes, text) = match message.body() {
            Body::Empty | Body::Text(None) => {
                return Ok(Self {
                    bytes: &[],
                    text: None,
                    shape: Shape::Absent,
                });
            }
            Body::Text(Some(text)) => (text.as_bytes(), Some(&**text)),
            Body::Bytes(body) => (&**body.as_bytes(), None),
            _ => {
                return Err(ConversionError::unexpected_body(
                    message,
                    "JSON in a text or bytes body",
                ));
            }
        };

        let shape = match text {
            _ if bytes.is_empty() => Shape::Empty,
            Some(text) if !declares_format(message, "json") => Shape::Undeclared(text),
            // The clients of Kafka and NATS send plain text as bytes without a content type.
            None if message.properties().get(Properties::CONTENT_TYPE).is_none()
                && !bytes.starts_with(b"\"") =>
            {
                str::from_utf8(bytes).map_or(Shape::Json, Shape::Undeclared)
            }
            _ => Shape::Json,
        };

        Ok(Self { bytes, text, shape })
    }

    /// Wraps bytes that are known to be JSON.
    pub(super) fn declared(bytes: &'de [u8]) -> Self {
        Self {
            bytes,
            text: None,
            shape: Shape::Json,
        }
    }

    /// Calls `read` to deserialise one JSON value. Fails if the body has trailing data after that
    /// value.
    pub(super) fn read_all<R>(
        self,
        read: impl FnOnce(JsonDeserializer<'_, 'de>) -> Result<R, Error>,
    ) -> Result<R, Error> {
        let mut json = serde_json::Deserializer::from_slice(self.bytes);
        let was_json = Cell::new(false);
        let value = read(JsonDeserializer {
            json: &mut json,
            was_json: &was_json,
            shape: self.shape,
        })?;

        // Text returned verbatim bypasses the parser, so there is no trailing data to check.
        if was_json.get() {
            json.end()?;
        }
        Ok(value)
    }
}

/// A deserializer that reads a single JSON value from a [`JsonBody`].
pub(super) struct JsonDeserializer<'a, 'de> {
    json: &'a mut serde_json::Deserializer<SliceRead<'de>>,
    was_json: &'a Cell<bool>,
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
    fn json(self) -> Result<&'a mut serde_json::Deserializer<SliceRead<'de>>, Error> {
        if matches!(self.shape, Shape::Absent) {
            return Err(Error::custom(
                "a missing value can only be read as an `Option` or `()`",
            ));
        }
        self.was_json.set(true);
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

/// Returns the path of the field that failed to deserialise. The path is found by running `read`
/// again with path tracking, because tracking is too slow to enable for every message.
pub(super) fn error_path<'de>(
    body: JsonBody<'de>,
    read: impl FnOnce(
        serde_path_to_error::Deserializer<'_, '_, JsonDeserializer<'_, 'de>>,
    ) -> Result<(), Error>,
) -> String {
    let mut track = serde_path_to_error::Track::new();
    let _ = body.read_all(|json| read(serde_path_to_error::Deserializer::new(json, &mut track)));
    track.path().to_string()
}

pub(super) fn read_from<'de, T: Deserialize<'de>>(body: JsonBody<'de>) -> Result<T, Error> {
    match (body.shape, body.text) {
        // Reading from bytes would validate the UTF-8 of every key and string again.
        (Shape::Json, Some(text)) => serde_json::from_str(text),
        _ => body.read_all(|json| T::deserialize(json)),
    }
}
