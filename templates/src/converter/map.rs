//! The converter for map messages.

use std::cell::RefCell;
use std::fmt::Display;

use corriere_core::message::MapBody;
use corriere_core::{Body, Message, Value};
use serde::de::value::Error as ReadError;
use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, Visitor};
use serde::forward_to_deserialize_any;
use serde::ser::{self, Impossible, Serialize, SerializeMap, SerializeStruct, Serializer};
use thiserror::Error;

use super::read_value::{ValueDeserializer, read_null};
use super::serializer_methods::{convert, forward, reject};
use super::write_value::{NotAScalar, to_value};
use super::{ConversionError, MessageConverter, Visit};

/// Converts flat structs and string-keyed maps to and from map messages.
///
/// A field may be a boolean, number, character, string, byte sequence or unit enum variant,
/// optionally wrapped in an `Option`. Each field is stored as the matching JMS type, such as `int`
/// for `i32`. JMS has no unsigned types, so unsigned integers are widened: `u32` becomes `long`.
/// Nested structs and lists are rejected with an error that names the field.
#[derive(Clone, Copy, Debug, Default)]
pub struct MapConverter;

impl MessageConverter for MapConverter {
    fn to_message(&self, value: &dyn erased_serde::Serialize) -> Result<Message, ConversionError> {
        match value.serialize(MapSerializer) {
            Ok(body) => Ok(Message::new(Body::Map(body))),
            Err(NotAMap::Field { field, reason }) => Err(ConversionError::Field { field, reason }),
            Err(shape) => Err(ConversionError::write(format_args!(
                "found {shape}; expected a struct or a map with string keys"
            ))),
        }
    }

    fn read(&self, message: &Message, visit: Visit<'_>) -> Result<(), ConversionError> {
        let body = match message.body() {
            Body::Map(body) => body,
            Body::Empty => return read_null(message, visit),
            _ => return Err(ConversionError::unexpected_body(message, "a map body")),
        };

        let failed_at = RefCell::new(None);
        visit(&mut <dyn erased_serde::Deserializer<'_>>::erase(
            MapDeserializer {
                body,
                failed_at: &failed_at,
            },
        ))
        .map_err(|error| {
            ConversionError::read(message, error).at(failed_at.take().unwrap_or_default())
        })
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

impl ser::Error for NotAMap {
    fn custom<T: Display>(message: T) -> Self {
        Self::Custom(message.to_string())
    }
}

struct MapSerializer;

impl Serializer for MapSerializer {
    type Ok = MapBody;
    type Error = NotAMap;
    type SerializeSeq = Impossible<MapBody, NotAMap>;
    type SerializeTuple = Impossible<MapBody, NotAMap>;
    type SerializeTupleStruct = Impossible<MapBody, NotAMap>;
    type SerializeTupleVariant = Impossible<MapBody, NotAMap>;
    type SerializeMap = Entries;
    type SerializeStruct = Entries;
    type SerializeStructVariant = Impossible<MapBody, NotAMap>;

    convert! {
        serialize_unit_struct(_: &'static str) => Ok(MapBody::new());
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
        NotAMap::Shape("`None`") => { serialize_none() -> Ok; }
        NotAMap::Shape("`()`") => { serialize_unit() -> Ok; }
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

    fn serialize_map(self, _: Option<usize>) -> Result<Entries, NotAMap> {
        Ok(Entries::default())
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Entries, NotAMap> {
        Ok(Entries::default())
    }
}

#[derive(Default)]
struct Entries {
    body: MapBody,
    key: Option<String>,
}

impl Entries {
    fn set<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<(), NotAMap> {
        let reject = |reason: String| NotAMap::Field {
            field: name.to_owned(),
            reason,
        };
        let value = to_value(value).map_err(|found| reject(found.to_string()))?;
        self.body
            .set(name, value)
            .map_err(|error| reject(error.to_string()))?;
        Ok(())
    }
}

impl SerializeMap for Entries {
    type Ok = MapBody;
    type Error = NotAMap;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), NotAMap> {
        self.key = match to_value(key) {
            Ok(Value::String(key)) => Some(key.as_ref().to_owned()),
            Ok(_) | Err(NotAScalar::Shape(_)) => {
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
        self.set(&key, value)
    }

    fn end(self) -> Result<MapBody, NotAMap> {
        Ok(self.body)
    }
}

impl SerializeStruct for Entries {
    type Ok = MapBody;
    type Error = NotAMap;

    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        name: &'static str,
        value: &T,
    ) -> Result<(), NotAMap> {
        self.set(name, value)
    }

    fn end(self) -> Result<MapBody, NotAMap> {
        Ok(self.body)
    }
}

struct MapDeserializer<'a, 'de> {
    body: &'de MapBody,
    failed_at: &'a RefCell<Option<String>>,
}

impl<'de> Deserializer<'de> for MapDeserializer<'_, 'de> {
    type Error = ReadError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ReadError> {
        visitor.visit_map(Reader {
            entries: self.body.iter(),
            value: None,
            failed_at: self.failed_at,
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

struct Reader<'a, 'de, I> {
    entries: I,
    value: Option<(&'de str, &'de Value)>,
    failed_at: &'a RefCell<Option<String>>,
}

impl<'de, I: Iterator<Item = (&'de str, &'de Value)>> MapAccess<'de> for Reader<'_, 'de, I> {
    type Error = ReadError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, ReadError> {
        self.value = self.entries.next();
        let Some((name, _)) = self.value else {
            return Ok(None);
        };
        seed.deserialize(serde::de::value::BorrowedStrDeserializer::new(name))
            .map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, ReadError> {
        let (name, value) = self
            .value
            .ok_or_else(|| ReadError::custom("value requested before its key"))?;
        seed.deserialize(ValueDeserializer(value)).inspect_err(|_| {
            self.failed_at.replace(Some(name.to_owned()));
        })
    }
}
