//! Decodes the bytes of a payload. Nothing here is generic over the payload's type, so it is
//! compiled only once.

use std::borrow::Cow;

use apache_avro::schema::{InnerDecimalSchema, RecordField, UuidSchema};
use apache_avro::{BigDecimal, Decimal, Schema, Uuid};
use serde::de::value::Error;
use serde::de::{Deserialize, Error as _, IgnoredAny};

use super::forms::{Form, Forms, Note};
use super::{AvroSchema, MAX_DECIMAL_DIGITS, MAX_DEPTH, max_values, wrapped_field};

/// Removes a zigzag varint from the front of `bytes`. Returns `None` if there is no valid one.
pub fn take_long(bytes: &mut &[u8]) -> Option<i64> {
    let mut zigzag = 0_u64;
    for shift in (0..64).step_by(7) {
        let byte = *bytes.split_off_first()?;
        zigzag |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64));
        }
    }
    None
}

/// The part of a payload that has not been read yet.
pub(super) struct Input<'a> {
    schemas: &'a AvroSchema,
    rest: &'a [u8],
    /// The number of values that have been begun.
    values: usize,
    max_values: usize,
    /// The writer's notes for the values that have not been begun.
    notes: &'a [Note],
    forms: Forms<'a>,
    /// The place of the current value, until the value is entered as a variant.
    place: Option<&'a Schema>,
}

impl<'a> Input<'a> {
    pub(super) fn new(schemas: &'a AvroSchema, payload: &'a [u8], notes: &'a [Note]) -> Self {
        Self {
            schemas,
            rest: payload,
            values: 0,
            max_values: max_values(payload.len()),
            notes,
            forms: Forms::default(),
            place: None,
        }
    }

    pub(super) fn root(&mut self) -> Result<Datum<'_, 'a>, Error> {
        self.datum(&self.schemas.root, 0)
    }

    pub(super) fn finish(&self) -> Result<(), Error> {
        match self.rest.len() {
            0 => Ok(()),
            count => Err(Error::custom(format!("{count} bytes follow the value"))),
        }
    }

    fn datum(&mut self, schema: &'a Schema, depth: usize) -> Result<Datum<'_, 'a>, Error> {
        Ok(Datum {
            source: Source::Value(self.begin(schema, depth)?),
            input: self,
            depth,
        })
    }

    /// Begins the next value, and returns its schema, which is neither a union nor a name.
    fn begin(&mut self, schema: &'a Schema, depth: usize) -> Result<&'a Schema, Error> {
        if depth > MAX_DEPTH {
            return Err(Error::custom(format!(
                "the value is nested more than {MAX_DEPTH} levels deep"
            )));
        }

        self.values += 1;
        if self.values > self.max_values {
            return Err(Error::custom(
                "the payload has too many values for its size",
            ));
        }

        let branch = match schema {
            Schema::Union(union) => self.choice(union.variants(), "union")?,
            _ => schema,
        };
        self.place = Some(branch);
        if let [note @ (number, _), later @ ..] = self.notes
            && *number == self.values
        {
            self.forms.push(branch, *note);
            self.notes = later;
        }
        self.schemas.definition(branch).map_err(Error::custom)
    }

    fn long(&mut self) -> Result<i64, Error> {
        take_long(&mut self.rest).ok_or_else(|| Error::custom("a number is incomplete or too long"))
    }

    /// Begins a block of an array or a map, and returns the number of its items.
    fn block(&mut self) -> Result<u64, Error> {
        let count = self.long()?;
        if count < 0 {
            let _block_bytes = self.long()?;
        }
        Ok(count.unsigned_abs())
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

    /// Reads a value that has a binary form, and returns `None` for any other.
    fn binary(&mut self, schema: &Schema) -> Result<Option<&'a [u8]>, Error> {
        let bytes = match schema {
            Schema::Bytes
            | Schema::String
            | Schema::BigDecimal
            | Schema::Uuid(UuidSchema::Bytes) => self.bytes()?,
            Schema::Fixed(fixed)
            | Schema::Duration(fixed)
            | Schema::Uuid(UuidSchema::Fixed(fixed)) => self.fixed(fixed.size)?,
            Schema::Decimal(decimal) => match &decimal.inner {
                InnerDecimalSchema::Bytes => self.bytes()?,
                InnerDecimalSchema::Fixed(fixed) => self.fixed(fixed.size)?,
            },
            _ => return Ok(None),
        };
        Ok(Some(bytes))
    }
}

/// What the payload's type expects. It matters where one Avro type can be read in several ways.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Hint {
    Any,
    Integer,
    /// An integer if the number is whole, and otherwise an `f64`.
    Number,
    Float,
    Double,
    Text,
    Bytes,
    Unit,
}

impl Hint {
    fn takes_integer(self) -> bool {
        matches!(self, Self::Integer | Self::Number)
    }
}

/// A scalar, or the start of a value that contains others.
pub(super) enum Token<'a> {
    Null,
    Bool(bool),
    Int(i32),
    Long(i64),
    Unsigned(u64),
    Float(f32),
    Double(f64),
    Text(Cow<'a, str>),
    Bytes(&'a [u8]),
    Sequence(Rest<'a>),
    Map(Rest<'a>),
}

/// One value that has been begun.
pub(super) struct Datum<'i, 'a> {
    input: &'i mut Input<'a>,
    source: Source<'a>,
    depth: usize,
}

#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    /// A value with this schema, which is neither a union nor a name.
    Value(&'a Schema),
    /// The data of an enum's variant, which is in the only field of this record.
    Wrapper(&'a Schema, &'a RecordField),
    /// The data of an enum's variant, which is a unit in place of this record.
    Unit(&'a Schema),
    /// One byte of a binary value that is read as a sequence.
    Byte(u8),
}

/// The variant of an enum.
pub(super) struct Variant<'i, 'a> {
    pub(super) name: &'a str,
    pub(super) content: Option<Datum<'i, 'a>>,
}

impl<'a> Datum<'_, 'a> {
    /// Moves into the field of a wrapper. Returns the value's schema, or `None` for a single byte.
    fn schema(&mut self) -> Result<Option<&'a Schema>, Error> {
        match self.source {
            Source::Value(schema) | Source::Unit(schema) => Ok(Some(schema)),
            Source::Byte(_) => Ok(None),
            Source::Wrapper(_, field) => {
                self.depth += 1;
                let schema = self.input.begin(&field.schema, self.depth)?;
                self.source = Source::Value(schema);
                Ok(Some(schema))
            }
        }
    }

    /// Takes a wrapper as an ordinary record if the struct with these `fields` has its field.
    pub(super) fn expect_struct(&mut self, fields: &[&str]) {
        if let Source::Wrapper(record, field) = self.source
            && fields.contains(&field.name.as_str())
        {
            self.source = Source::Value(record);
        }
    }

    pub(super) fn is_null(&mut self) -> Result<bool, Error> {
        Ok(matches!(self.schema()?, Some(Schema::Null)))
    }

    /// Returns what the value was in Rust, according to the writer's notes.
    pub(super) fn form(&mut self) -> Result<Form, Error> {
        self.schema()?;
        let place = self.input.place;
        Ok(place.map_or(Form::Plain, |place| self.input.forms.at(place)))
    }

    /// Returns the token that the value has in this `form`. A variant with data is a map with one
    /// entry, as in JSON.
    pub(super) fn token_in(&mut self, form: Form) -> Result<Token<'a>, Error> {
        let Some(schema @ Schema::Record(record)) = self.schema()? else {
            return self.token(match form {
                Form::Integer => Hint::Number,
                Form::Float => Hint::Float,
                Form::Double => Hint::Double,
                _ => Hint::Any,
            });
        };

        let name = record.name.name();
        let content = match (form, wrapped_field(record)) {
            (Form::Symbol, _) => {
                self.token(Hint::Unit)?;
                return Ok(Token::Text(name.into()));
            }
            (Form::Variant | Form::Entry, _) => Source::Value(schema),
            (Form::Wrapper, Some(field)) => Source::Wrapper(schema, field),
            (Form::UnitWrapper, _) => Source::Unit(schema),
            _ => return self.token(Hint::Any),
        };
        Ok(Token::Map(Rest::Variant(name, content)))
    }

    pub(super) fn token(&mut self, hint: Hint) -> Result<Token<'a>, Error> {
        let schema = match self.source {
            Source::Byte(byte) => return Ok(Token::Unsigned(byte.into())),
            Source::Value(schema) => schema,
            Source::Unit(schema) => return self.reborrow(Source::Value(schema)).token(Hint::Unit),
            Source::Wrapper(..) => {
                self.schema()?;
                return self.token(hint);
            }
        };
        let input = &mut *self.input;
        if hint == Hint::Bytes
            && let Some(bytes) = input.binary(schema)?
        {
            return Ok(Token::Bytes(bytes));
        }

        Ok(match schema {
            Schema::Null => Token::Null,
            Schema::Boolean => match input.array::<1>()? {
                [byte @ (0 | 1)] => Token::Bool(byte == 1),
                [byte] => return Err(Error::custom(format!("{byte} is not a boolean"))),
            },
            Schema::Int | Schema::Date | Schema::TimeMillis => {
                Token::Int(i32::try_from(input.long()?).map_err(Error::custom)?)
            }
            Schema::Long
            | Schema::TimeMicros
            | Schema::TimestampMillis
            | Schema::TimestampMicros
            | Schema::TimestampNanos
            | Schema::LocalTimestampMillis
            | Schema::LocalTimestampMicros
            | Schema::LocalTimestampNanos => Token::Long(input.long()?),
            Schema::Float => match f32::from_le_bytes(input.array()?) {
                whole if hint.takes_integer() && whole.fract() == 0.0 => {
                    integer(format!("{whole:.0}"))
                }
                number => Token::Float(number),
            },
            Schema::Double => match f64::from_le_bytes(input.array()?) {
                whole if hint.takes_integer() && whole.fract() == 0.0 => {
                    integer(format!("{whole:.0}"))
                }
                number => Token::Double(number),
            },
            Schema::String | Schema::Uuid(UuidSchema::String) => {
                Token::Text(input.string()?.into())
            }
            // Avro lets a schema change between `string` and `bytes`.
            Schema::Bytes if hint == Hint::Text => Token::Text(input.string()?.into()),
            Schema::Uuid(_) => {
                let uuid = Uuid::from_slice(input.binary(schema)?.unwrap_or_default());
                Token::Text(uuid.map_err(Error::custom)?.to_string().into())
            }
            Schema::Decimal(it) => {
                decimal(input.binary(schema)?.unwrap_or_default(), it.scale, hint)?
            }
            // A `Vec<u8>` expects a sequence, as in JSON.
            Schema::Bytes | Schema::Fixed(_) | Schema::Duration(_) | Schema::BigDecimal => {
                Token::Sequence(Rest::Bytes(input.binary(schema)?.unwrap_or_default()))
            }
            Schema::Enum(schema) => Token::Text(input.choice(&schema.symbols, "enum")?.into()),
            // A type without data skips all fields, just as any other type skips unknown fields.
            Schema::Record(_) if hint == Hint::Unit => {
                IgnoredAny::deserialize(self.reborrow(Source::Value(schema)))?;
                Token::Null
            }
            Schema::Record(record) => Token::Map(Rest::Fields(&record.fields)),
            Schema::Map(map) => Token::Map(Rest::Blocks(&map.types, 0)),
            Schema::Array(array) => Token::Sequence(Rest::Blocks(&array.items, 0)),
            Schema::Union(_) | Schema::Ref { .. } => {
                return Err(Error::custom("a union contains another union"));
            }
        })
    }

    /// Begins a Rust enum. The variant's name is an Avro symbol, a string, the name of a record or
    /// the only key of a map. Returns `None` for any other value. Call `end_variant` afterwards.
    pub(super) fn variant(&mut self) -> Result<Option<Variant<'_, 'a>>, Error> {
        let Some(schema) = self.schema()? else {
            return Ok(None);
        };
        let (name, content) = match schema {
            Schema::Enum(schema) => (self.input.choice(&schema.symbols, "enum")?.as_str(), None),
            Schema::String => (self.input.string()?, None),
            Schema::Record(record) => {
                let source = match wrapped_field(record) {
                    Some(field) => Source::Wrapper(schema, field),
                    None => Source::Value(schema),
                };
                (record.name.name(), Some(self.reborrow(source)))
            }
            Schema::Map(map) => {
                if self.input.block()? != 1 {
                    return Err(Error::custom(NOT_ONE_ENTRY));
                }
                let name = self.input.string()?;
                (name, Some(self.input.datum(&map.types, self.depth + 1)?))
            }
            _ => return Ok(None),
        };
        Ok(Some(Variant { name, content }))
    }

    pub(super) fn end_variant(&mut self) -> Result<(), Error> {
        if matches!(self.source, Source::Value(Schema::Map(_))) && self.input.block()? != 0 {
            return Err(Error::custom(NOT_ONE_ENTRY));
        }
        Ok(())
    }

    /// Returns the values inside this one.
    pub(super) fn children(&mut self, rest: Rest<'a>) -> Children<'_, 'a> {
        Children {
            input: self.input,
            rest,
            depth: self.depth + 1,
        }
    }

    fn reborrow(&mut self, source: Source<'a>) -> Datum<'_, 'a> {
        self.input.place = None;
        Datum {
            input: self.input,
            source,
            depth: self.depth,
        }
    }
}

const NOT_ONE_ENTRY: &str = "a map for an enum must have exactly one entry";

/// Parses the digits of an integer. They stay text if they need more than 64 bits.
fn integer(digits: String) -> Token<'static> {
    match (digits.parse(), digits.parse()) {
        (Ok(number), _) => Token::Long(number),
        (_, Ok(number)) => Token::Unsigned(number),
        _ => Token::Text(digits.into()),
    }
}

/// Reads a decimal as the expected kind of number, or else as text, such as `12.50`.
fn decimal(unscaled: &[u8], scale: usize, hint: Hint) -> Result<Token<'static>, Error> {
    if unscaled.len().max(scale) > MAX_DECIMAL_DIGITS {
        return Err(Error::custom(format!(
            "a decimal has more than {MAX_DECIMAL_DIGITS} digits"
        )));
    }

    // The library refuses only a number without bytes, which is read as zero.
    let unscaled = Decimal::new(unscaled).map_or_default(Into::into);
    let number = BigDecimal::new(unscaled, scale as i64);
    if hint.takes_integer() && number.is_integer() {
        return Ok(integer(number.with_scale(0).to_plain_string()));
    }
    let text = number.to_plain_string();
    Ok(match hint {
        Hint::Float => Token::Float(text.parse().map_err(Error::custom)?),
        Hint::Double | Hint::Number => Token::Double(text.parse().map_err(Error::custom)?),
        _ => Token::Text(text.into()),
    })
}

/// What remains of a value that contains others.
#[derive(Clone, Copy)]
pub(super) enum Rest<'a> {
    Fields(&'a [RecordField]),
    Bytes(&'a [u8]),
    /// The schema of the items of an array or a map, and the number of items that are left in the
    /// current block. An empty block ends the items.
    Blocks(&'a Schema, u64),
    /// The name of a variant, and its data.
    Variant(&'a str, Source<'a>),
    Nothing,
}

/// The values inside a record, an array, a map or a binary value. One type serves them all, so that
/// the visitors of a payload's type are compiled only once.
pub(super) struct Children<'i, 'a> {
    input: &'i mut Input<'a>,
    rest: Rest<'a>,
    depth: usize,
}

impl<'a> Children<'_, 'a> {
    /// Returns whether another value follows.
    fn has_next(&mut self) -> Result<bool, Error> {
        if let Rest::Blocks(schema, 0) = self.rest {
            self.rest = match self.input.block()? {
                0 => Rest::Nothing,
                count => Rest::Blocks(schema, count),
            };
        }
        Ok(!matches!(
            self.rest,
            Rest::Fields([]) | Rest::Bytes([]) | Rest::Nothing
        ))
    }

    /// Returns the name of the next field, or the key of the next entry.
    pub(super) fn key(&mut self) -> Result<Option<&'a str>, Error> {
        match self.rest {
            Rest::Fields([field, ..]) => return Ok(Some(&field.name)),
            Rest::Variant(name, _) => return Ok(Some(name)),
            _ => {}
        }
        if !self.has_next()? {
            return Ok(None);
        }
        self.input.string().map(Some)
    }

    pub(super) fn item(&mut self) -> Result<Option<Datum<'_, 'a>>, Error> {
        if !self.has_next()? {
            return Ok(None);
        }
        self.value().map(Some)
    }

    /// Begins the value that follows a key.
    pub(super) fn value(&mut self) -> Result<Datum<'_, 'a>, Error> {
        match self.rest {
            Rest::Fields([field, rest @ ..]) => {
                self.rest = Rest::Fields(rest);
                self.input.datum(&field.schema, self.depth)
            }
            Rest::Blocks(schema, left @ 1..) => {
                self.rest = Rest::Blocks(schema, left - 1);
                self.input.datum(schema, self.depth)
            }
            Rest::Bytes([byte, rest @ ..]) => {
                self.rest = Rest::Bytes(rest);
                Ok(Datum {
                    input: self.input,
                    source: Source::Byte(*byte),
                    depth: self.depth,
                })
            }
            Rest::Variant(_, source) => {
                self.rest = Rest::Nothing;
                self.input.place = None;
                Ok(Datum {
                    input: self.input,
                    source,
                    // The data is the record itself, so it is not a level deeper.
                    depth: self.depth - 1,
                })
            }
            _ => Err(Error::custom("the record or map has no more values")),
        }
    }

    /// Returns the number of the remaining items, if the payload has proved it.
    pub(super) fn known_length(&self) -> Option<usize> {
        match self.rest {
            Rest::Bytes(bytes) => Some(bytes.len()),
            _ => None,
        }
    }

    /// Checks that a sequence has ended. A tuple stops reading after its last element.
    pub(super) fn end_sequence(&mut self) -> Result<(), Error> {
        if self.has_next()? {
            return Err(Error::custom("the array has too many items"));
        }
        Ok(())
    }
}
