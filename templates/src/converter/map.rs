//! The converter for map messages.

use std::fmt::Display;
use std::sync::Arc;

use corriere_core::internal::MapBodyInternals;
use corriere_core::message::MapBody;
use corriere_core::{Body, Message, Value};
use serde::de::value::{BorrowedStrDeserializer, Error as ReadError};
use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, Visitor};
use serde::forward_to_deserialize_any;
use serde::ser::{self, Impossible, Serialize, SerializeMap, SerializeStruct, Serializer};
use thiserror::Error;

use super::dispatch::dispatched_methods;
use super::format::{Format, Target};
use super::lossless::{Lossless, Model};
use super::read_value::{ValueDeserializer, read_null};
use super::serializer_methods::{convert, forward, reject};
use super::write_value::{NotAScalar, ValueSerializer};
use super::{ConversionError, MessageConverter};

/// Converts flat structs and string-keyed maps to and from map messages.
///
/// A field may be a boolean, number, character, string, byte sequence or unit enum variant,
/// optionally wrapped in an `Option`. Each field is stored as the matching JMS type, such as `int`
/// for `i32`. JMS has no unsigned types, so unsigned integers are widened: `u32` becomes `long`.
/// Nested structs and lists are rejected with an error that names the field. `None` maps to a
/// message without a body.
#[derive(Clone, Copy, Debug, Default)]
pub struct MapConverter;

impl MessageConverter for MapConverter {
    dispatched_methods!();
}

impl Format for MapConverter {
    fn write<T: Serialize + ?Sized>(&self, value: &T) -> Result<Message, ConversionError> {
        let body = Lossless::new(Model::Jms, value).serialize(MapSerializer)?;
        Ok(Message::new(body))
    }

    fn parse(&self, message: &Message, target: &mut impl Target) -> Result<(), ConversionError> {
        match message.body() {
            Body::Map(body) => target
                .fill(MapDeserializer(body))
                .map_err(|error| ConversionError::read(message, error)),
            Body::Empty => read_null(message, target),
            _ => Err(ConversionError::unexpected_body(message, "a map body")),
        }
    }
}

/// The reason a value cannot be serialised as a map body.
#[derive(Clone, Debug, Error)]
enum NotAMap {
    #[error("unsupported value for map entry `{field}`: {reason}")]
    Field { field: String, reason: String },
    #[error("{0}")]
    Shape(&'static str),
    #[error("{0}")]
    Custom(String),
}

impl From<NotAMap> for ConversionError {
    fn from(error: NotAMap) -> Self {
        match error {
            NotAMap::Field { field, reason } => Self::Field { field, reason },
            NotAMap::Shape(shape) => Self::write(format_args!(
                "found {shape}; expected a struct or a map with string keys"
            )),
            NotAMap::Custom(reason) => Self::write(reason),
        }
    }
}

impl ser::Error for NotAMap {
    fn custom<T: Display>(message: T) -> Self {
        Self::Custom(message.to_string())
    }
}

struct MapSerializer;

impl Serializer for MapSerializer {
    type Ok = Body;
    type Error = NotAMap;
    type SerializeSeq = Impossible<Body, NotAMap>;
    type SerializeTuple = Impossible<Body, NotAMap>;
    type SerializeTupleStruct = Impossible<Body, NotAMap>;
    type SerializeTupleVariant = Impossible<Body, NotAMap>;
    type SerializeMap = Entries;
    type SerializeStruct = Entries;
    type SerializeStructVariant = Impossible<Body, NotAMap>;

    convert! {
        serialize_unit_struct(_: &'static str) => Ok(Body::Map(MapBody::new()));
        serialize_none() => Ok(Body::Empty);
        serialize_unit() => Ok(Body::Empty);
    }

    forward! {
        serialize_some();
        serialize_newtype_struct(&'static str);
    }

    reject! {
        NotAMap::Shape("a boolean") => { serialize_bool(bool) -> Ok; }
        NotAMap::Shape("a number") => {
            serialize_i8(i8) -> Ok;
            serialize_i16(i16) -> Ok;
            serialize_i32(i32) -> Ok;
            serialize_i64(i64) -> Ok;
            serialize_u8(u8) -> Ok;
            serialize_u16(u16) -> Ok;
            serialize_u32(u32) -> Ok;
            serialize_u64(u64) -> Ok;
            serialize_f32(f32) -> Ok;
            serialize_f64(f64) -> Ok;
        }
        NotAMap::Shape("a character") => { serialize_char(char) -> Ok; }
        NotAMap::Shape("a string") => { serialize_str(&str) -> Ok; }
        NotAMap::Shape("bytes") => { serialize_bytes(&[u8]) -> Ok; }
        NotAMap::Shape("a list") => { serialize_seq(Option<usize>) -> SerializeSeq; }
        NotAMap::Shape("a tuple") => {
            serialize_tuple(usize) -> SerializeTuple;
            serialize_tuple_struct(&'static str, usize) -> SerializeTupleStruct;
        }
        NotAMap::Shape("an enum") => {
            serialize_unit_variant(&'static str, u32, &'static str) -> Ok;
            serialize_newtype_variant<T>(&'static str, u32, &'static str, &T) -> Ok;
            serialize_tuple_variant(&'static str, u32, &'static str, usize) -> SerializeTupleVariant;
            serialize_struct_variant(&'static str, u32, &'static str, usize) -> SerializeStructVariant;
        }
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Entries, NotAMap> {
        Ok(Entries {
            list: Vec::with_capacity(length.unwrap_or(0)),
            key: None,
        })
    }

    fn serialize_struct(self, _: &'static str, length: usize) -> Result<Entries, NotAMap> {
        self.serialize_map(Some(length))
    }
}

struct Entries {
    list: Vec<(Arc<str>, Value)>,
    key: Option<Arc<str>>,
}

impl Entries {
    fn set<T: Serialize + ?Sized>(&mut self, name: Arc<str>, value: &T) -> Result<(), NotAMap> {
        let reject = |reason: String| NotAMap::Field {
            field: name.to_string(),
            reason,
        };
        let value = value
            .serialize(ValueSerializer)
            .map_err(|error| match error {
                NotAScalar::Custom(reason) => NotAMap::Custom(reason),
                found => reject(found.to_string()),
            })?;
        MapBody::check_name(&name).map_err(|error| reject(error.to_string()))?;
        self.list.push((name, value));
        Ok(())
    }
}

impl SerializeMap for Entries {
    type Ok = Body;
    type Error = NotAMap;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), NotAMap> {
        self.key = match key.serialize(ValueSerializer) {
            Ok(Value::String(key)) => Some(key),
            Ok(_) | Err(NotAScalar::Shape(_) | NotAScalar::BeyondLong(_)) => {
                return Err(NotAMap::Shape("a map with non-string keys"));
            }
            Err(NotAScalar::Custom(reason)) => return Err(NotAMap::Custom(reason)),
        };
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), NotAMap> {
        let key = self
            .key
            .take()
            .ok_or(NotAMap::Shape("a map with a value before its key"))?;
        self.set(key, value)
    }

    fn end(self) -> Result<Body, NotAMap> {
        Ok(Body::Map(MapBody::from_checked(self.list)))
    }
}

impl SerializeStruct for Entries {
    type Ok = Body;
    type Error = NotAMap;

    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        name: &'static str,
        value: &T,
    ) -> Result<(), NotAMap> {
        self.set(name.into(), value)
    }

    fn end(self) -> Result<Body, NotAMap> {
        Ok(Body::Map(MapBody::from_checked(self.list)))
    }
}

struct MapDeserializer<'de>(&'de MapBody);

impl<'de> Deserializer<'de> for MapDeserializer<'de> {
    type Error = ReadError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ReadError> {
        visitor.visit_map(Reader {
            entries: self.0.iter(),
            value: None,
        })
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ReadError> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ReadError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ReadError> {
        visitor.visit_unit()
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit seq tuple tuple_struct
        map struct enum identifier ignored_any
    }
}

struct Reader<'de, I> {
    entries: I,
    value: Option<&'de Value>,
}

impl<'de, I: Iterator<Item = (&'de str, &'de Value)>> MapAccess<'de> for Reader<'de, I> {
    type Error = ReadError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, ReadError> {
        let Some((name, value)) = self.entries.next() else {
            return Ok(None);
        };
        self.value = Some(value);
        seed.deserialize(KeyDeserializer(name)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, ReadError> {
        let value = self
            .value
            .ok_or_else(|| ReadError::custom("value requested before its key"))?;
        seed.deserialize(ValueDeserializer(value))
    }
}

/// Reads each kind of key that [`Entries`] writes as a string.
struct KeyDeserializer<'de>(&'de str);

impl<'de> Deserializer<'de> for KeyDeserializer<'de> {
    type Error = ReadError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ReadError> {
        visitor.visit_borrowed_str(self.0)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ReadError> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ReadError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ReadError> {
        visitor.visit_enum(BorrowedStrDeserializer::new(self.0))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}
