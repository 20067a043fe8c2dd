//! Reads Avro with its writer's schema.
//!
//! The target type takes the place of a reader's schema: serde matches fields and symbols by name,
//! skips unknown fields, applies defaults and widens numbers.

use apache_avro::schema::{InnerDecimalSchema, RecordField, UuidSchema};
use apache_avro::{BigDecimal, Decimal, Schema, Uuid};
use corriere_templates::converter::Visit;
use corriere_templates::erased_serde;
use serde::de::value::{Error, SeqDeserializer, StrDeserializer};
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error as _, IgnoredAny, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};
use serde::forward_to_deserialize_any;

use super::{AvroSchema, MAX_DECIMAL_DIGITS};
use crate::frame::take_long;

/// The limit on nested records, arrays and maps. A recursive schema would otherwise let a payload
/// overflow the stack.
const MAX_DEPTH: usize = 64;
/// The number of values that any payload may contain. Each byte of the payload allows
/// `VALUES_PER_BYTE` more.
///
/// The limit is needed because a null or an empty record takes no bytes, so a few bytes could claim
/// billions of values.
const FREE_VALUES: usize = 10_000;
const VALUES_PER_BYTE: usize = 4;

impl AvroSchema {
    /// Calls `visit` with a deserializer for `payload`. An error has the path of the field, and the
    /// reason.
    pub(crate) fn read(&self, payload: &[u8], visit: Visit<'_>) -> Result<(), (String, String)> {
        let without_path = |error: Error| (String::new(), error.to_string());
        let mut input = Input::new(self, payload);
        let datum = input.datum(&self.root, 0).map_err(without_path)?;
        let outcome = visit(&mut <dyn erased_serde::Deserializer<'_>>::erase(datum));

        if let Err(error) = outcome {
            // Tracking the path of the current field is slow. The path is only needed for an error,
            // so it is tracked in a second pass after the first pass has failed.
            let mut input = Input::new(self, payload);
            let mut track = serde_path_to_error::Track::new();
            let datum = input.datum(&self.root, 0).map_err(without_path)?;
            let tracked = serde_path_to_error::Deserializer::new(datum, &mut track);
            drop(visit(&mut <dyn erased_serde::Deserializer<'_>>::erase(
                tracked,
            )));
            return Err((track.path().to_string(), error.to_string()));
        }

        if !input.rest.is_empty() {
            return Err((
                String::new(),
                format!("{} bytes follow the value", input.rest.len()),
            ));
        }
        Ok(())
    }
}

/// The part of a payload that has not been read yet.
struct Input<'a> {
    schemas: &'a AvroSchema,
    rest: &'a [u8],
    values_left: usize,
}

impl<'a> Input<'a> {
    fn new(schemas: &'a AvroSchema, payload: &'a [u8]) -> Self {
        Self {
            schemas,
            rest: payload,
            values_left: FREE_VALUES + VALUES_PER_BYTE * payload.len(),
        }
    }

    /// Begins the next value, and selects the branch if it is a union.
    fn datum(&mut self, schema: &'a Schema, depth: usize) -> Result<Datum<'_, 'a>, Error> {
        if depth > MAX_DEPTH {
            return Err(Error::custom(format!(
                "the value is nested more than {MAX_DEPTH} levels deep"
            )));
        }

        let values_left = self.values_left.checked_sub(1);
        self.values_left = values_left
            .ok_or_else(|| Error::custom("the payload has too many values for its size"))?;

        let branch = match schema {
            Schema::Union(union) => self.choice(union.variants(), "union")?,
            _ => schema,
        };
        let schemas = self.schemas;
        Ok(Datum {
            schema: schemas.definition(branch).map_err(Error::custom)?,
            input: self,
            depth,
        })
    }

    fn long(&mut self) -> Result<i64, Error> {
        take_long(&mut self.rest).ok_or_else(|| Error::custom("a number is incomplete or too long"))
    }

    fn choice<T>(&mut self, choices: &'a [T], kind: &str) -> Result<&'a T, Error> {
        let index = self.long()?;
        let choice = usize::try_from(index)
            .ok()
            .and_then(|index| choices.get(index));
        choice.ok_or_else(|| Error::custom(format!("the {kind} has no index {index}")))
    }

    fn fixed(&mut self, size: usize) -> Result<&'a [u8], Error> {
        self.rest
            .split_off(..size)
            .ok_or_else(|| Error::custom("the payload ends within a value"))
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        self.fixed(N)?.try_into().map_err(Error::custom)
    }

    fn bytes(&mut self) -> Result<&'a [u8], Error> {
        if self.schemas.is_raw() {
            return self.fixed(self.rest.len());
        }
        let size =
            usize::try_from(self.long()?).map_err(|_| Error::custom("a length is negative"))?;
        self.fixed(size)
    }

    fn string(&mut self) -> Result<&'a str, Error> {
        str::from_utf8(self.bytes()?).map_err(Error::custom)
    }
}

/// One value. Its schema is neither a union nor a name.
struct Datum<'i, 'a> {
    input: &'i mut Input<'a>,
    schema: &'a Schema,
    depth: usize,
}

impl<'a> Datum<'_, 'a> {
    /// Reads a value that has a binary form, and returns `None` for any other.
    fn binary(&mut self) -> Result<Option<&'a [u8]>, Error> {
        let bytes = match self.schema {
            Schema::Bytes
            | Schema::String
            | Schema::BigDecimal
            | Schema::Uuid(UuidSchema::Bytes) => self.input.bytes()?,
            Schema::Fixed(fixed)
            | Schema::Duration(fixed)
            | Schema::Uuid(UuidSchema::Fixed(fixed)) => self.input.fixed(fixed.size)?,
            Schema::Decimal(decimal) => match &decimal.inner {
                InnerDecimalSchema::Bytes => self.input.bytes()?,
                InnerDecimalSchema::Fixed(fixed) => self.input.fixed(fixed.size)?,
            },
            _ => return Ok(None),
        };
        Ok(Some(bytes))
    }

    /// Reads a decimal as text, such as `12.50`.
    fn decimal(&mut self, scale: usize) -> Result<String, Error> {
        let bytes = self.binary()?.unwrap_or_default();
        if bytes.len().max(scale) > MAX_DECIMAL_DIGITS {
            return Err(Error::custom(format!(
                "a decimal has more than {MAX_DECIMAL_DIGITS} digits"
            )));
        }
        Ok(BigDecimal::new(Decimal::from(bytes).into(), scale as i64).to_plain_string())
    }
}

impl<'de> Deserializer<'de> for Datum<'_, '_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let depth = self.depth + 1;
        match self.schema {
            Schema::Null => visitor.visit_unit(),
            Schema::Boolean => match self.input.array::<1>()? {
                [byte @ (0 | 1)] => visitor.visit_bool(byte == 1),
                [byte] => Err(Error::custom(format!("{byte} is not a boolean"))),
            },
            Schema::Int | Schema::Date | Schema::TimeMillis => {
                visitor.visit_i32(i32::try_from(self.input.long()?).map_err(Error::custom)?)
            }
            Schema::Long
            | Schema::TimeMicros
            | Schema::TimestampMillis
            | Schema::TimestampMicros
            | Schema::TimestampNanos
            | Schema::LocalTimestampMillis
            | Schema::LocalTimestampMicros
            | Schema::LocalTimestampNanos => visitor.visit_i64(self.input.long()?),
            Schema::Float => visitor.visit_f32(f32::from_le_bytes(self.input.array()?)),
            Schema::Double => visitor.visit_f64(f64::from_le_bytes(self.input.array()?)),
            Schema::String | Schema::Uuid(UuidSchema::String) => {
                visitor.visit_str(self.input.string()?)
            }
            Schema::Uuid(_) => {
                let uuid =
                    Uuid::from_slice(self.binary()?.unwrap_or_default()).map_err(Error::custom)?;
                visitor.visit_string(uuid.to_string())
            }
            Schema::Decimal(decimal) => visitor.visit_string(self.decimal(decimal.scale)?),
            // A `Vec<u8>` expects a sequence, as in JSON.
            Schema::Bytes | Schema::Fixed(_) | Schema::Duration(_) | Schema::BigDecimal => {
                let bytes = self.binary()?.unwrap_or_default();
                SeqDeserializer::<_, Error>::new(bytes.iter().copied()).deserialize_any(visitor)
            }
            Schema::Enum(schema) => visitor.visit_str(self.input.choice(&schema.symbols, "enum")?),
            Schema::Record(record) => visitor.visit_map(Fields {
                input: self.input,
                rest: &record.fields,
                depth,
            }),
            Schema::Map(map) => visitor.visit_map(Items::new(self.input, &map.types, depth)),
            Schema::Array(array) => {
                let mut items = Items::new(self.input, &array.items, depth);
                let value = visitor.visit_seq(&mut items)?;
                // Deserializing a tuple stops after its last element, so check whether the array
                // has more items.
                if items.advance()? {
                    return Err(Error::custom("the array has too many items"));
                }
                Ok(value)
            }
            Schema::Union(_) | Schema::Ref { .. } => {
                Err(Error::custom("a union contains another union"))
            }
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if matches!(self.schema, Schema::Null) {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    /// Reads a record as a Rust type without data, such as a unit struct. All fields of the record
    /// are skipped, just as unknown fields are skipped for any other type.
    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if !matches!(self.schema, Schema::Record(_)) {
            return self.deserialize_any(visitor);
        }
        self.deserialize_any(IgnoredAny)?;
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    /// Reads a Rust enum. The variant's name comes from an Avro symbol, a string, or the name of a
    /// record.
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.schema {
            Schema::Enum(schema) => {
                visitor.visit_enum(name(self.input.choice(&schema.symbols, "enum")?))
            }
            Schema::String => visitor.visit_enum(name(self.input.string()?)),
            Schema::Record(record) => visitor.visit_enum(Variant {
                name: record.name.name(),
                record: self,
            }),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_f64<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let Schema::Decimal(decimal) = self.schema else {
            return self.deserialize_any(visitor);
        };
        visitor.visit_f64(
            self.decimal(decimal.scale)?
                .parse()
                .map_err(Error::custom)?,
        )
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // Avro lets a schema change between `string` and `bytes`.
        if matches!(self.schema, Schema::Bytes) {
            return visitor.visit_str(self.input.string()?);
        }
        self.deserialize_any(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        match self.binary()? {
            Some(bytes) => visitor.visit_bytes(bytes),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 char str seq tuple tuple_struct map struct identifier
    }
}

fn name(text: &str) -> StrDeserializer<'_, Error> {
    StrDeserializer::new(text)
}

/// The remaining fields of a record.
struct Fields<'i, 'a> {
    input: &'i mut Input<'a>,
    rest: &'a [RecordField],
    depth: usize,
}

impl<'de> MapAccess<'de> for Fields<'_, '_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        self.rest
            .first()
            .map(|field| seed.deserialize(name(&field.name)))
            .transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        let field = self
            .rest
            .split_off_first()
            .ok_or_else(|| Error::custom("the record has no more fields"))?;
        seed.deserialize(self.input.datum(&field.schema, self.depth)?)
    }
}

/// The remaining items of an array or a map. They come in blocks, and an empty block ends them.
struct Items<'i, 'a> {
    input: &'i mut Input<'a>,
    schema: &'a Schema,
    depth: usize,
    left_in_block: u64,
    has_ended: bool,
}

impl<'i, 'a> Items<'i, 'a> {
    fn new(input: &'i mut Input<'a>, schema: &'a Schema, depth: usize) -> Self {
        Self {
            input,
            schema,
            depth,
            left_in_block: 0,
            has_ended: false,
        }
    }

    /// Moves to the next item, and returns whether there is one.
    fn advance(&mut self) -> Result<bool, Error> {
        if self.left_in_block == 0 && !self.has_ended {
            let count = self.input.long()?;
            if count < 0 {
                let _block_bytes = self.input.long()?;
            }
            self.left_in_block = count.unsigned_abs();
            self.has_ended = count == 0;
        }
        self.left_in_block = self.left_in_block.saturating_sub(1);
        Ok(!self.has_ended)
    }
}

impl<'de> SeqAccess<'de> for Items<'_, '_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        if !self.advance()? {
            return Ok(None);
        }
        seed.deserialize(self.input.datum(self.schema, self.depth)?)
            .map(Some)
    }
}

impl<'de> MapAccess<'de> for Items<'_, '_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        if !self.advance()? {
            return Ok(None);
        }
        seed.deserialize(name(self.input.string()?)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(self.input.datum(self.schema, self.depth)?)
    }
}

/// An Avro record that is read as the content of the enum variant with the same name.
struct Variant<'i, 'a> {
    name: &'a str,
    record: Datum<'i, 'a>,
}

impl<'de> EnumAccess<'de> for Variant<'_, '_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        Ok((seed.deserialize(name(self.name))?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, '_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.record.deserialize_any(IgnoredAny).map(drop)
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.record)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _length: usize, visitor: V) -> Result<V::Value, Error> {
        self.record.deserialize_any(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.record.deserialize_any(visitor)
    }
}
