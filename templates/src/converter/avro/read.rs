//! Presents Avro to serde, with its writer's schema.
//!
//! The target type takes the place of a reader's schema: serde matches fields and symbols by name,
//! skips unknown fields, applies defaults and widens numbers.
//!
//! This code is compiled for each payload type, so the decoding itself is in `input.rs`.

use serde::de::value::{Error, StrDeserializer};
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, Error as _, Expected, IgnoredAny,
    MapAccess, SeqAccess, Unexpected, VariantAccess, Visitor,
};
use serde::forward_to_deserialize_any;

use super::AvroSchema;
use super::forms::{Form, Note};
use super::input::{Children, Datum, Hint, Input, Token, Variant};
use crate::converter::format::Target;

type Name = &'static str;

impl AvroSchema {
    /// Fills `target` from the whole `payload`.
    pub(super) fn read(
        &self,
        payload: &[u8],
        notes: &[Note],
        target: &mut impl Target,
    ) -> Result<(), Error> {
        if self.is_raw()
            && let Some(bytes) = target.as_byte_vector()
        {
            *bytes = Some(payload.to_vec());
            return Ok(());
        }

        let mut attempt = |notes| {
            let mut input = Input::new(self, payload, notes);
            target.fill(input.root()?)?;
            input.finish()
        };
        match attempt(notes) {
            // The target can differ from the writer's type, and expect what the schema suggests.
            // If it fails then too, the first attempt is repeated for its error and its path.
            Err(_) if !notes.is_empty() => attempt(&[]).or_else(|_| attempt(notes)),
            outcome => outcome,
        }
    }
}

/// Returns whether `visitor` fills serde's buffer for a flattened field or an enum. Other types
/// that take any value, such as `serde_json::Value`, see the same shape from every producer.
fn is_buffer(visitor: &dyn Expected) -> bool {
    // The buffer's type is private to serde.
    visitor.to_string() == "any value"
}

impl<'a> Datum<'_, 'a> {
    fn visit<'de, V: Visitor<'de>>(
        &mut self,
        token: Token<'a>,
        visitor: V,
    ) -> Result<V::Value, Error> {
        match token {
            Token::Null => visitor.visit_unit(),
            Token::Bool(flag) => visitor.visit_bool(flag),
            Token::Int(number) => visitor.visit_i32(number),
            Token::Long(number) => visitor.visit_i64(number),
            Token::Unsigned(number) => visitor.visit_u64(number),
            Token::Float(number) => visitor.visit_f32(number),
            Token::Double(number) => visitor.visit_f64(number),
            Token::Text(text) => visitor.visit_str(&text),
            Token::Bytes(bytes) => visitor.visit_bytes(bytes),
            Token::Map(rest) => visitor.visit_map(&mut self.children(rest)),
            Token::Sequence(rest) => {
                let mut items = self.children(rest);
                let value = visitor.visit_seq(&mut items)?;
                items.end_sequence()?;
                Ok(value)
            }
        }
    }
}

/// Defines methods that differ only in their hint.
macro_rules! hinted {
    ($($hint:ident: $($method:ident($($argument:ty),*)),+;)*) => {$($(
        fn $method<V>(mut self, $(_: $argument,)* visitor: V) -> Result<V::Value, Error>
        where
            V: Visitor<'de>,
        {
            let token = self.token(Hint::$hint)?;
            self.visit(token, visitor)
        }
    )+)*};
}

/// Defines the methods for integers of 128 bits, whose tokens can be text.
macro_rules! wide {
    ($($method:ident => $visit:ident,)*) => {$(
        fn $method<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
            let token = self.token(Hint::Integer)?;
            if let Token::Text(digits) = &token
                && let Ok(number) = digits.parse()
            {
                return visitor.$visit(number);
            }
            self.visit(token, visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Datum<'_, '_> {
    type Error = Error;

    hinted! {
        Any: deserialize_bool(), deserialize_char(), deserialize_str(), deserialize_identifier(),
            deserialize_seq(), deserialize_tuple(usize), deserialize_tuple_struct(Name, usize);
        Integer: deserialize_i8(), deserialize_i16(), deserialize_i32(), deserialize_i64(),
            deserialize_u8(), deserialize_u16(), deserialize_u32(), deserialize_u64();
        Float: deserialize_f32();
        Double: deserialize_f64();
        Text: deserialize_string();
        Bytes: deserialize_bytes(), deserialize_byte_buf(), deserialize_ignored_any();
        Unit: deserialize_unit(), deserialize_unit_struct(Name);
    }

    wide! {
        deserialize_i128 => visit_i128,
        deserialize_u128 => visit_u128,
    }

    fn deserialize_any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let form = self.form()?;
        let token = if form != Form::Plain && is_buffer(&visitor) {
            self.token_in(form)?
        } else {
            self.token(Hint::Any)?
        };
        self.visit(token, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let token = match self.form()? {
            Form::Entry => self.token_in(Form::Entry)?,
            _ => self.token(Hint::Any)?,
        };
        self.visit(token, visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        if self.is_null()? {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: Name,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        _name: Name,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.expect_struct(fields);
        let token = self.token(Hint::Any)?;
        self.visit(token, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        mut self,
        _name: Name,
        _variants: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Some(variant) = self.variant()? else {
            return self.deserialize_any(visitor);
        };
        let value = visitor.visit_enum(variant)?;
        self.end_variant()?;
        Ok(value)
    }
}

impl<'de> SeqAccess<'de> for Children<'_, '_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        match self.item()? {
            Some(item) => seed.deserialize(item).map(Some),
            None => Ok(None),
        }
    }

    fn size_hint(&self) -> Option<usize> {
        self.known_length()
    }
}

impl<'de> MapAccess<'de> for Children<'_, '_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        match self.key()? {
            Some(key) => seed.deserialize(Key(key)).map(Some),
            None => Ok(None),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(self.value()?)
    }
}

impl<'i, 'a> Variant<'i, 'a> {
    fn content(self) -> Result<Datum<'i, 'a>, Error> {
        self.content
            .ok_or_else(|| Error::invalid_type(Unexpected::UnitVariant, &"a variant with data"))
    }
}

impl<'de> EnumAccess<'de> for Variant<'_, '_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        Ok((seed.deserialize(Key(self.name))?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, '_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        if let Some(content) = self.content {
            IgnoredAny::deserialize(content)?;
        }
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.content()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _length: usize, visitor: V) -> Result<V::Value, Error> {
        self.content()?.deserialize_any(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.content()?.deserialize_struct("", fields, visitor)
    }
}

/// The name of a field or a variant, or the key of a map. As in JSON, a key can be the text of a
/// number or a boolean.
struct Key<'a>(&'a str);

macro_rules! parsed {
    ($($method:ident => $visit:ident,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            match self.0.parse() {
                Ok(value) => visitor.$visit(value),
                Err(_) => visitor.visit_str(self.0),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for Key<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.0)
    }

    parsed! {
        deserialize_bool => visit_bool,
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

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: Name,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: Name,
        _variants: &'static [Name],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(StrDeserializer::new(self.0))
    }

    forward_to_deserialize_any! {
        char str string bytes byte_buf unit unit_struct seq tuple tuple_struct map struct identifier
        ignored_any
    }
}
