//! Deserialises a payload from a parsed document.

use std::cell::Cell;
use std::str::FromStr;

use corriere_core::Message;
use serde::de::value::MapDeserializer;
use serde::de::{Deserializer, Expected, IntoDeserializer, Visitor};

use super::access::{Fields, Items, Variant};
use super::attempts::Attempts;
use super::cursor::{Context, Cursor, Names, Place, Shape};
use super::document::Document;
use super::error::Error;
use super::hint::{Scalar, VALUE, is_marked, is_space};
use crate::converter::format::Target;

impl Document<'_> {
    /// Fills `target` from the content of the first of the `ancestors`, which are SOAP's body and
    /// envelope. Without ancestors, it fills `target` from the whole document.
    pub(in crate::converter) fn fill(
        &self,
        message: &Message,
        ancestors: &[usize],
        target: &mut impl Target,
    ) -> Result<(), Error> {
        self.read(message, ancestors, &mut |cursor| target.fill(cursor))
    }

    fn read(
        &self,
        message: &Message,
        ancestors: &[usize],
        fill: &mut dyn FnMut(Cursor<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let parent = ancestors.first().copied().unwrap_or(0);
        let Some(root) = self.first_content(parent) else {
            return Err(Error::new("the document has no root element"));
        };
        let context = Context {
            document: self,
            attempts: Attempts::default(),
            ancestors,
            consumed: Cell::new(0),
        };
        context
            .attempts
            .run(is_marked(message, self.source()), &mut || {
                context.consumed.set(0);
                fill(Cursor::new(&context, parent, root, Place::Root))
            })
            .map_err(|error| self.locate(error, root).with_position(self.source()))?;
        self.expect_end(parent, self.after(root).max(context.consumed.get()))
    }
}

impl Cursor<'_> {
    fn number<T: FromStr>(&self) -> Result<Option<T>, Error> {
        Ok(self.text()?.trim_matches(is_space).parse().ok())
    }

    /// Serde presents a struct with a flattened field as a map, and names it only in this text.
    fn check_flattened_operation(&self, expected: &dyn Expected) -> Result<(), Error> {
        if self.is_operation()
            && let Some(name) = expected.to_string().strip_prefix("struct ")
        {
            return self.check_operation(name);
        }
        Ok(())
    }

    /// A struct with a flattened field can have a `$value`. A real map keeps the elements' names.
    fn can_have_content(&self, expected: &dyn Expected) -> bool {
        self.document().has_values && expected.to_string() != "a map"
    }

    fn visit_fields<'de, V: Visitor<'de>>(
        self,
        names: Names,
        has_content: bool,
        visitor: V,
    ) -> Result<V::Value, Error> {
        if !self.is_element() {
            return self.deserialize_str(visitor);
        }
        visitor
            .visit_map(Fields::new(self, names, has_content))
            .map_err(|error| self.struct_failed(error))
    }
}

impl IntoDeserializer<'_, Error> for Cursor<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Defines methods that parse a number. For any other text, the visitor says what it expected.
macro_rules! numbers {
    ($($method:ident => $visit:ident,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            match self.number()? {
                Some(number) => visitor.$visit(number),
                None => self.deserialize_str(visitor),
            }
        }
    )*};
}

macro_rules! aliases {
    ($($method:ident($($type:ty),*) => $other:ident,)*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $type,)* visitor: V) -> Result<V::Value, Error> {
            self.$other(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Cursor<'_> {
    type Error = Error;

    numbers! {
        deserialize_i8 => visit_i8,
        deserialize_i16 => visit_i16,
        deserialize_i32 => visit_i32,
        deserialize_i64 => visit_i64,
        deserialize_i128 => visit_i128,
        deserialize_u8 => visit_u8,
        deserialize_u16 => visit_u16,
        deserialize_u32 => visit_u32,
        deserialize_u64 => visit_u64,
        deserialize_u128 => visit_u128,
        deserialize_f32 => visit_f32,
        deserialize_f64 => visit_f64,
    }

    aliases! {
        deserialize_string() => deserialize_str,
        deserialize_identifier() => deserialize_str,
        deserialize_byte_buf() => deserialize_bytes,
        deserialize_ignored_any() => deserialize_unit,
        deserialize_tuple(usize) => deserialize_seq,
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.shape()? {
            Shape::Unit => visitor.visit_unit(),
            Shape::Some => self.deserialize_option(visitor),
            Shape::Scalar(Scalar::Bool(value)) => visitor.visit_bool(value),
            Shape::Scalar(Scalar::Unsigned(value)) => visitor.visit_u64(value),
            Shape::Scalar(Scalar::Signed(value)) => visitor.visit_i64(value),
            Shape::Scalar(Scalar::Float(value)) => visitor.visit_f64(value),
            // The visitor's error can quote the value.
            Shape::Number(digits) => serde_json::Deserializer::from_reader(digits.as_bytes())
                .deserialize_any(visitor)
                .map_err(|_| Error::new("the type does not accept this number")),
            Shape::String(text) => visitor.visit_str(text),
            Shape::List => self.deserialize_seq(visitor),
            Shape::Map => self.visit_fields(&[], self.document().has_values, visitor),
            Shape::Variant(name, content) => {
                visitor.visit_map(MapDeserializer::new(std::iter::once((name, content))))
            }
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.text()?.trim_matches(is_space) {
            "true" | "1" => visitor.visit_bool(true),
            "false" | "0" => visitor.visit_bool(false),
            _ => self.deserialize_str(visitor),
        }
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.text()?.trim_matches(is_space) {
            "" => self.deserialize_str(visitor),
            trimmed => visitor.visit_str(trimmed),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.text()?)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_element() {
            return self.deserialize_seq(visitor);
        }
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        if self.is_none() {
            return visitor.visit_none();
        }
        self.is_in_some = true;
        visitor
            .visit_some(self)
            .map_err(|error| self.some_failed(error))
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.check_operation(name)?;
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.check_operation(name)?;
        self.is_name_used |= self.place == Place::Root;
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut items = Items::new(self)?;
        let value = visitor.visit_seq(&mut items)?;
        items.end()?;
        Ok(value)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.check_operation(name)?;
        self.is_name_used |= self.place == Place::Root;
        self.deserialize_seq(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.check_flattened_operation(&visitor)?;
        let has_content = self.can_have_content(&visitor);
        self.visit_fields(&[], has_content, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.check_operation(name)?;
        self.visit_fields(fields, fields.contains(&VALUE), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let (name, content) = self.variant(variants)?;
        visitor.visit_enum(Variant(name, content))
    }
}
