//! Collects a value from serde, before it is matched with a schema.
//!
//! Avro needs the fields in the schema's order, and a union may need several attempts. The writer
//! therefore works on a tree. Only the few lines that build the tree are compiled for each payload
//! type.

use std::borrow::Cow;

use serde::de::value::Error;
use serde::ser::{self, Error as _, Serialize, Serializer};
use serde_json::{Number, Value as Json};

use crate::converter::serializer_methods::{convert, forward};

/// The start of the names of the structs as which `serde_json` presents a `RawValue` or a number of
/// arbitrary precision. Their only field is JSON text.
const JSON_TEXT_PREFIX: &str = "$serde_json::private::";

type Name = &'static str;
pub(super) type Entry = (Cow<'static, str>, Node);

/// A value in serde's data model.
pub(super) enum Node {
    None,
    /// `Some(None)`.
    SomeNone,
    /// A unit struct with its name, or `()` with an empty name.
    Unit(Name),
    /// `Some` of a unit struct or of `()`.
    SomeUnit(Name),
    Bool(bool),
    Long(i64),
    Float(f32),
    Double(f64),
    /// A number that no other variant holds exactly.
    Digits(String),
    Text(String),
    /// Bytes, or any sequence that has only integers from 0 to 255.
    Bytes(Vec<u8>),
    Sequence(Vec<Node>),
    Struct(Vec<Entry>),
    Map(Vec<Entry>),
    /// An enum's variant without data.
    Symbol(Name),
    /// An enum's variant with its data.
    Variant(Name, Box<Node>),
}

impl Node {
    pub(super) fn of<T: Serialize + ?Sized>(value: &T) -> Result<Self, Error> {
        value.serialize(Builder)
    }

    pub(super) fn of_json(json: &Json) -> Self {
        match json {
            Json::Null => Self::Unit(""),
            Json::Bool(flag) => Self::Bool(*flag),
            Json::Number(number) => match (number.as_i64(), number.as_f64()) {
                (Some(long), _) => Self::Long(long),
                (_, Some(double)) if Number::from_f64(double).as_ref() == Some(number) => {
                    Self::Double(double)
                }
                _ => Self::Digits(number.to_string()),
            },
            Json::String(text) => Self::Text(text.clone()),
            Json::Array(items) => {
                let mut sequence = Items::new(None, items.len());
                for item in items {
                    sequence.push(Self::of_json(item));
                }
                sequence.finish()
            }
            Json::Object(entries) => {
                let entry = |(key, value): (&String, _)| (key.clone().into(), Self::of_json(value));
                Self::Map(entries.iter().map(entry).collect())
            }
        }
    }

    pub(super) fn as_text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            Self::Symbol(name) => Some(name),
            _ => None,
        }
    }

    /// Names the kind of the value, for an error that must not quote the value.
    pub(super) fn describe(&self) -> &'static str {
        match self {
            Self::None | Self::Unit(_) => "null",
            Self::SomeNone | Self::SomeUnit(_) => "`Some` of a null value",
            Self::Bool(_) => "a boolean",
            Self::Long(_) | Self::Float(_) | Self::Double(_) | Self::Digits(_) => "the number",
            Self::Text(_) => "the string",
            Self::Bytes(_) | Self::Sequence(_) => "the sequence",
            Self::Struct(_) | Self::Map(_) => "the struct or map",
            Self::Symbol(_) | Self::Variant(..) => "the enum's variant",
        }
    }

    fn integer(number: impl TryInto<i64> + ToString + Copy) -> Self {
        match number.try_into() {
            Ok(long) => Self::Long(long),
            Err(_) => Self::Digits(number.to_string()),
        }
    }

    #[inline]
    fn in_some(self) -> Self {
        match self {
            Self::None => Self::SomeNone,
            Self::Unit(name) => Self::SomeUnit(name),
            other => other,
        }
    }

    #[inline]
    fn in_variant(self, variant: Option<Name>) -> Self {
        match variant {
            Some(name) => Self::Variant(name, Box::new(self)),
            None => self,
        }
    }

    /// Returns the text of a map's key, which is the same as in JSON.
    fn into_key(self) -> Result<Cow<'static, str>, Error> {
        Ok(match self {
            Self::Symbol(name) => name.into(),
            Self::Text(text) | Self::Digits(text) => text.into(),
            Self::Bool(flag) => flag.to_string().into(),
            Self::Long(number) => number.to_string().into(),
            Self::Float(number) if number.is_finite() => serde_json::to_string(&number)
                .map_err(Error::custom)?
                .into(),
            Self::Double(number) if number.is_finite() => serde_json::to_string(&number)
                .map_err(Error::custom)?
                .into(),
            _ => {
                return Err(Error::custom(
                    "the keys of an Avro map must be strings, numbers or booleans",
                ));
            }
        })
    }
}

struct Builder;

impl Serializer for Builder {
    type Ok = Node;
    type Error = Error;
    type SerializeSeq = Items;
    type SerializeTuple = Items;
    type SerializeTupleStruct = Items;
    type SerializeTupleVariant = Items;
    type SerializeMap = Entries;
    type SerializeStruct = Fields;
    type SerializeStructVariant = Fields;

    convert! {
        serialize_bool(v: bool) => Ok(Node::Bool(v));
        serialize_i8(v: i8) => Ok(Node::Long(v.into()));
        serialize_i16(v: i16) => Ok(Node::Long(v.into()));
        serialize_i32(v: i32) => Ok(Node::Long(v.into()));
        serialize_i64(v: i64) => Ok(Node::Long(v));
        serialize_i128(v: i128) => Ok(Node::integer(v));
        serialize_u8(v: u8) => Ok(Node::Long(v.into()));
        serialize_u16(v: u16) => Ok(Node::Long(v.into()));
        serialize_u32(v: u32) => Ok(Node::Long(v.into()));
        serialize_u64(v: u64) => Ok(Node::integer(v));
        serialize_u128(v: u128) => Ok(Node::integer(v));
        serialize_f32(v: f32) => Ok(Node::Float(v));
        serialize_f64(v: f64) => Ok(Node::Double(v));
        serialize_char(v: char) => Ok(Node::Text(v.into()));
        serialize_str(v: &str) => Ok(Node::Text(v.into()));
        serialize_bytes(v: &[u8]) => Ok(Node::Bytes(v.into()));
        serialize_none() => Ok(Node::None);
        serialize_unit() => Ok(Node::Unit(""));
        serialize_unit_struct(name: Name) => Ok(Node::Unit(name));
        serialize_unit_variant(_: Name, _: u32, variant: Name) => Ok(Node::Symbol(variant));
    }

    forward! {
        serialize_newtype_struct(Name);
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Node, Error> {
        Ok(Node::of(value)?.in_some())
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: Name,
        _: u32,
        variant: Name,
        value: &T,
    ) -> Result<Node, Error> {
        Ok(Node::of(value)?.in_variant(Some(variant)))
    }

    fn serialize_seq(self, length: Option<usize>) -> Result<Items, Error> {
        Ok(Items::new(None, length.unwrap_or_default()))
    }

    fn serialize_tuple(self, length: usize) -> Result<Items, Error> {
        Ok(Items::new(None, length))
    }

    fn serialize_tuple_struct(self, _: Name, length: usize) -> Result<Items, Error> {
        Ok(Items::new(None, length))
    }

    fn serialize_tuple_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        length: usize,
    ) -> Result<Items, Error> {
        Ok(Items::new(Some(variant), length))
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Entries, Error> {
        Ok(Entries(Vec::with_capacity(length.unwrap_or_default())))
    }

    fn serialize_struct(self, name: Name, length: usize) -> Result<Fields, Error> {
        Ok(Fields {
            variant: None,
            is_json_text: name.starts_with(JSON_TEXT_PREFIX),
            entries: Vec::with_capacity(length),
        })
    }

    fn serialize_struct_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        length: usize,
    ) -> Result<Fields, Error> {
        Ok(Fields {
            variant: Some(variant),
            is_json_text: false,
            entries: Vec::with_capacity(length),
        })
    }
}

/// The items of a sequence. Serde presents a `Vec<u8>` like any other sequence, so the items are
/// kept as bytes until one of them is not a byte.
struct Items {
    variant: Option<Name>,
    expected_length: usize,
    bytes: Vec<u8>,
    nodes: Vec<Node>,
}

impl Items {
    fn new(variant: Option<Name>, expected_length: usize) -> Self {
        Self {
            variant,
            expected_length,
            bytes: Vec::new(),
            nodes: Vec::new(),
        }
    }

    fn push(&mut self, node: Node) {
        if self.nodes.is_empty() {
            if let Node::Long(number) = node
                && let Ok(byte) = u8::try_from(number)
            {
                self.bytes.push(byte);
                return;
            }
            self.nodes.reserve(self.expected_length);
            let earlier = self.bytes.iter().map(|byte| Node::Long((*byte).into()));
            self.nodes.extend(earlier);
        }
        self.nodes.push(node);
    }

    fn finish(self) -> Node {
        let sequence = if self.nodes.is_empty() {
            Node::Bytes(self.bytes)
        } else {
            Node::Sequence(self.nodes)
        };
        sequence.in_variant(self.variant)
    }
}

struct Fields {
    variant: Option<Name>,
    is_json_text: bool,
    entries: Vec<Entry>,
}

impl Fields {
    fn push(&mut self, name: Name, node: Node) {
        self.entries.push((name.into(), node));
    }

    fn finish(self) -> Result<Node, Error> {
        if self.is_json_text
            && let [(_, Node::Text(text))] = &self.entries[..]
        {
            let json = serde_json::from_str(text).map_err(Error::custom)?;
            return Ok(Node::of_json(&json));
        }
        Ok(Node::Struct(self.entries).in_variant(self.variant))
    }
}

macro_rules! sequences {
    ($($compound:ident::$method:ident),*) => {$(
        impl ser::$compound for Items {
            type Ok = Node;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
                self.push(Node::of(value)?);
                Ok(())
            }

            fn end(self) -> Result<Node, Error> {
                Ok(self.finish())
            }
        }
    )*};
}

sequences!(
    SerializeSeq::serialize_element,
    SerializeTuple::serialize_element,
    SerializeTupleStruct::serialize_field,
    SerializeTupleVariant::serialize_field
);

macro_rules! structs {
    ($($compound:ident),*) => {$(
        impl ser::$compound for Fields {
            type Ok = Node;
            type Error = Error;

            fn serialize_field<T>(&mut self, name: Name, value: &T) -> Result<(), Error>
            where
                T: Serialize + ?Sized,
            {
                self.push(name, Node::of(value)?);
                Ok(())
            }

            fn end(self) -> Result<Node, Error> {
                self.finish()
            }
        }
    )*};
}

structs!(SerializeStruct, SerializeStructVariant);

/// The entries of a map. The last entry holds `Node::None` until its value follows.
struct Entries(Vec<Entry>);

impl ser::SerializeMap for Entries {
    type Ok = Node;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.0.push((Node::of(key)?.into_key()?, Node::None));
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let Some((_, place)) = self.0.last_mut() else {
            return Err(Error::custom("a map has a value without a key"));
        };
        *place = Node::of(value)?;
        Ok(())
    }

    fn end(self) -> Result<Node, Error> {
        Ok(Node::Map(self.0))
    }
}
