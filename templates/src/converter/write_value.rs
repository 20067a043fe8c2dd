//! Serialises Rust scalars as JMS values.

use std::fmt::Display;
use std::sync::Arc;

use corriere_core::Value;
use serde::ser::{self, Impossible, Serialize, SerializeSeq, SerializeTuple, Serializer};
use thiserror::Error;

use super::lossless::{Lossless, Model};
use super::serializer_methods::{convert, forward, reject};

/// The reason a value cannot be serialised as a scalar.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub(super) enum NotAScalar {
    #[error("{0}")]
    Shape(&'static str),
    /// An integer, with its decimal digits.
    #[error("a number beyond the range of a long")]
    BeyondLong(String),
    #[error("{0}")]
    Custom(String),
}

impl ser::Error for NotAScalar {
    fn custom<T: Display>(message: T) -> Self {
        Self::Custom(message.to_string())
    }
}

/// Converts a boolean, number, character, string, byte sequence, `None` or `()` to a [`Value`].
///
/// Java has no unsigned types, so `u8` becomes `short`, `u16` becomes `int`, and `u32` and `u64`
/// become `long`.
pub(super) fn to_value<T: Serialize + ?Sized>(value: &T) -> Result<Value, NotAScalar> {
    Lossless::new(Model::Jms, value).serialize(ValueSerializer)
}

pub(super) struct ValueSerializer;

impl ValueSerializer {
    fn long<N: TryInto<i64> + Copy + Display>(number: N) -> Result<Value, NotAScalar> {
        number
            .try_into()
            .map(Value::Long)
            .map_err(|_| NotAScalar::BeyondLong(number.to_string()))
    }
}

impl Serializer for ValueSerializer {
    type Ok = Value;
    type Error = NotAScalar;
    type SerializeSeq = Octets;
    type SerializeTuple = Octets;
    type SerializeTupleStruct = Impossible<Value, NotAScalar>;
    type SerializeTupleVariant = Impossible<Value, NotAScalar>;
    type SerializeMap = Impossible<Value, NotAScalar>;
    type SerializeStruct = Impossible<Value, NotAScalar>;
    type SerializeStructVariant = Impossible<Value, NotAScalar>;

    convert! {
        serialize_bool(v: bool) => Ok(Value::Boolean(v));
        serialize_i8(v: i8) => Ok(Value::Byte(v));
        serialize_i16(v: i16) => Ok(Value::Short(v));
        serialize_i32(v: i32) => Ok(Value::Int(v));
        serialize_i64(v: i64) => Ok(Value::Long(v));
        serialize_i128(v: i128) => Self::long(v);
        serialize_u8(v: u8) => Ok(Value::Short(v.into()));
        serialize_u16(v: u16) => Ok(Value::Int(v.into()));
        serialize_u32(v: u32) => Ok(Value::Long(v.into()));
        serialize_u64(v: u64) => Self::long(v);
        serialize_u128(v: u128) => Self::long(v);
        serialize_f32(v: f32) => Ok(Value::Float(v));
        serialize_f64(v: f64) => Ok(Value::Double(v));
        serialize_str(v: &str) => Ok(Value::String(v.into()));
        serialize_bytes(v: &[u8]) => Ok(Value::Bytes(bytes::Bytes::copy_from_slice(v)));
        serialize_none() => Ok(Value::Null);
        serialize_unit() => Ok(Value::Null);
        serialize_unit_struct(_: &'static str) => Ok(Value::Null);
        serialize_unit_variant(_: &'static str, _: u32, name: &'static str) => Ok(Value::String(Arc::from(name)));
    }

    forward! {
        serialize_some();
        serialize_newtype_struct(&'static str);
    }

    reject! {
        NotAScalar::Shape("a tuple") => { serialize_tuple_struct(&'static str, usize) -> SerializeTupleStruct; }
        NotAScalar::Shape("a map") => { serialize_map(Option<usize>) -> SerializeMap; }
        NotAScalar::Shape("a struct") => { serialize_struct(&'static str, usize) -> SerializeStruct; }
        NotAScalar::Shape("an enum with data") => {
            serialize_newtype_variant<T>(&'static str, u32, &'static str, &T) -> Ok;
            serialize_tuple_variant(&'static str, u32, &'static str, usize) -> SerializeTupleVariant;
            serialize_struct_variant(&'static str, u32, &'static str, usize) -> SerializeStructVariant;
        }
    }

    fn serialize_char(self, v: char) -> Result<Value, NotAScalar> {
        // A Java `char` cannot hold characters above U+FFFF. They round-trip as strings.
        Ok(u16::try_from(u32::from(v))
            .map_or_else(|_| Value::String(v.to_string().into()), Value::Char))
    }

    fn serialize_seq(self, len: Option<usize>) -> Result<Octets, NotAScalar> {
        // The length is only a hint, so cap the preallocation.
        Ok(Octets(Vec::with_capacity(len.unwrap_or(0).min(64 * 1024))))
    }

    fn collect_seq<I>(self, items: I) -> Result<Value, NotAScalar>
    where
        I: IntoIterator<Item: Serialize>,
    {
        // A loop without an early exit compiles to one copy for a slice of bytes.
        let mut failure = None;
        let octets = items.into_iter().map(|item| {
            item.serialize(OctetSerializer).unwrap_or_else(|error| {
                failure.get_or_insert(error);
                0
            })
        });
        let octets: Vec<u8> = octets.collect();
        failure.map_or_else(|| Ok(Value::Bytes(octets.into())), Err)
    }

    fn serialize_tuple(self, len: usize) -> Result<Octets, NotAScalar> {
        self.serialize_seq(Some(len))
    }
}

/// Collects serialised `u8` elements into a byte array. This is needed because serde serialises
/// `Vec<u8>` and `[u8; N]` element by element.
pub(super) struct Octets(Vec<u8>);

impl Octets {
    fn push<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), NotAScalar> {
        let octet = value.serialize(OctetSerializer)?;
        self.0.push(octet);
        Ok(())
    }
}

impl SerializeSeq for Octets {
    type Ok = Value;
    type Error = NotAScalar;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), NotAScalar> {
        self.push(value)
    }

    fn end(self) -> Result<Value, NotAScalar> {
        Ok(Value::Bytes(self.0.into()))
    }
}

impl SerializeTuple for Octets {
    type Ok = Value;
    type Error = NotAScalar;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), NotAScalar> {
        self.push(value)
    }

    fn end(self) -> Result<Value, NotAScalar> {
        SerializeSeq::end(self)
    }
}

/// A serializer that accepts only `u8`.
struct OctetSerializer;

impl Serializer for OctetSerializer {
    type Ok = u8;
    type Error = NotAScalar;
    type SerializeSeq = Impossible<u8, NotAScalar>;
    type SerializeTuple = Impossible<u8, NotAScalar>;
    type SerializeTupleStruct = Impossible<u8, NotAScalar>;
    type SerializeTupleVariant = Impossible<u8, NotAScalar>;
    type SerializeMap = Impossible<u8, NotAScalar>;
    type SerializeStruct = Impossible<u8, NotAScalar>;
    type SerializeStructVariant = Impossible<u8, NotAScalar>;

    convert! {
        serialize_u8(v: u8) => Ok(v);
    }

    forward! {
        serialize_newtype_struct(&'static str);
    }

    reject! {
        NotAScalar::Shape("a list of something other than u8") => {
            serialize_bool(bool) -> Ok;
            serialize_i8(i8) -> Ok;
            serialize_i16(i16) -> Ok;
            serialize_i32(i32) -> Ok;
            serialize_i64(i64) -> Ok;
            serialize_u16(u16) -> Ok;
            serialize_u32(u32) -> Ok;
            serialize_u64(u64) -> Ok;
            serialize_f32(f32) -> Ok;
            serialize_f64(f64) -> Ok;
            serialize_char(char) -> Ok;
            serialize_str(&str) -> Ok;
            serialize_bytes(&[u8]) -> Ok;
            serialize_none() -> Ok;
            serialize_some<T>(&T) -> Ok;
            serialize_unit() -> Ok;
            serialize_unit_struct(&'static str) -> Ok;
            serialize_unit_variant(&'static str, u32, &'static str) -> Ok;
            serialize_newtype_variant<T>(&'static str, u32, &'static str, &T) -> Ok;
            serialize_seq(Option<usize>) -> SerializeSeq;
            serialize_tuple(usize) -> SerializeTuple;
            serialize_tuple_struct(&'static str, usize) -> SerializeTupleStruct;
            serialize_tuple_variant(&'static str, u32, &'static str, usize) -> SerializeTupleVariant;
            serialize_map(Option<usize>) -> SerializeMap;
            serialize_struct(&'static str, usize) -> SerializeStruct;
            serialize_struct_variant(&'static str, u32, &'static str, usize) -> SerializeStructVariant;
        }
    }
}
