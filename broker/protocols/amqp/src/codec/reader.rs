//! Validates and reads AMQP values in place, without allocating.
//!
//! Several values are read for each field of each message, so the small functions are always
//! inlined. This halves the cost of decoding.

use super::format_code::*;
use crate::error::{Condition, Error, Result};

/// Maximum nesting depth of lists, maps, arrays and described values.
const MAX_DEPTH: usize = 32;

/// The numeric and the symbolic name of a described type. A peer may use either name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Descriptor(pub(crate) u8, pub(crate) &'static str);

/// The bytes of one value whose lengths, nesting depth and strings have been validated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Encoded<'a>(&'a [u8]);

/// A decoded value that borrows from the input.
#[derive(Clone, Debug)]
pub(crate) enum Value<'a> {
    Null,
    Boolean(bool),
    /// An unsigned integer of any width.
    Unsigned(u64),
    Byte(i8),
    Short(i16),
    Int(i32),
    Long(i64),
    Float(f32),
    Double(f64),
    Char(u32),
    Timestamp(i64),
    Uuid(&'a [u8]),
    Binary(&'a [u8]),
    String(&'a str),
    Symbol(&'a str),
    List(Items<'a>),
    Map(Items<'a>),
    /// An array. `has_symbols` is set if it contains at least one element and the elements are
    /// symbols.
    Array {
        has_symbols: bool,
    },
    /// A descriptor and the value that it describes.
    Described(Encoded<'a>, Encoded<'a>),
    Decimal,
}

/// The elements of a list, or the alternating keys and values of a map.
#[derive(Clone, Debug, Default)]
pub(crate) struct Items<'a> {
    bytes: &'a [u8],
    count: usize,
}

impl<'a> Encoded<'a> {
    /// Validates the first value of `input` and advances `input` past it.
    pub(crate) fn read(input: &mut &'a [u8]) -> Result<Self> {
        let start = *input;
        validate(input, 0)?;
        Ok(Self(&start[..start.len() - input.len()]))
    }

    pub(crate) fn as_bytes(self) -> &'a [u8] {
        self.0
    }

    /// Returns the raw bytes of a binary or string value, or `None` for any other type. Does not
    /// repeat the UTF-8 validation of a string.
    pub(crate) fn content(self) -> Option<&'a [u8]> {
        let (&code, mut rest) = self.0.split_first()?;
        take_content(code, &mut rest)
            .filter(|_| matches!(code, BINARY8 | BINARY32 | STRING8 | STRING32))
    }

    /// If this value is an AMQP described type with the descriptor `expected`, returns the value
    /// that it wraps.
    #[inline]
    pub(crate) fn described_as(self, expected: Descriptor) -> Option<Self> {
        match self.0 {
            [DESCRIBED, SMALL_ULONG, code, value @ ..] => {
                (*code == expected.0).then_some(Self(value))
            }
            [DESCRIBED, ..] => self.described_in_long_form_as(expected),
            _ => None,
        }
    }

    /// Handles the descriptor encodings that clients rarely use: a symbol, or a code of more than
    /// one byte.
    #[cold]
    fn described_in_long_form_as(self, expected: Descriptor) -> Option<Self> {
        let Value::Described(descriptor, value) = self.value() else {
            return None;
        };
        match descriptor.value() {
            Value::Unsigned(code) => (code == u64::from(expected.0)).then_some(value),
            Value::Symbol(name) => (name == expected.1).then_some(value),
            _ => None,
        }
    }

    pub(crate) fn value(self) -> Value<'a> {
        // Decoding cannot fail, because the bytes have been validated.
        self.decode().unwrap_or(Value::Null)
    }

    #[inline(always)]
    fn decode(self) -> Option<Value<'a>> {
        let (&code, mut rest) = self.0.split_first()?;
        if code == DESCRIBED {
            return Some(Value::Described(skip(&mut rest)?, Self(rest)));
        }
        // The slice holds exactly one value, so the content is everything after the size field.
        if code >= BINARY8 {
            take_size(code, &mut rest)?;
        }

        let mut bytes = rest;
        Some(match code {
            NULL => Value::Null,
            TRUE | FALSE | BOOLEAN => Value::Boolean(code == TRUE || number(bytes) != 0),
            UINT0 | ULONG0 | UBYTE | SMALL_UINT | SMALL_ULONG | USHORT | UINT | ULONG => {
                Value::Unsigned(number(bytes))
            }
            BYTE => Value::Byte(number(bytes) as i8),
            SHORT => Value::Short(number(bytes) as i16),
            SMALL_INT => Value::Int((number(bytes) as i8).into()),
            INT => Value::Int(number(bytes) as i32),
            SMALL_LONG => Value::Long((number(bytes) as i8).into()),
            LONG => Value::Long(number(bytes) as i64),
            FLOAT => Value::Float(f32::from_bits(number(bytes) as u32)),
            DOUBLE => Value::Double(f64::from_bits(number(bytes))),
            CHAR => Value::Char(number(bytes) as u32),
            TIMESTAMP => Value::Timestamp(number(bytes) as i64),
            UUID => Value::Uuid(bytes),
            BINARY8 | BINARY32 => Value::Binary(bytes),
            STRING8 | STRING32 => Value::String(str::from_utf8(bytes).ok()?),
            SYMBOL8 | SYMBOL32 => Value::Symbol(str::from_utf8(bytes).ok()?),
            LIST0 => Value::List(Items::default()),
            LIST8 | LIST32 => Value::List(Items {
                count: take_size(code, &mut bytes)?,
                bytes,
            }),
            MAP8 | MAP32 => Value::Map(Items {
                count: take_size(code, &mut bytes)?,
                bytes,
            }),
            ARRAY8 | ARRAY32 => {
                let count = take_size(code, &mut bytes)?;
                Value::Array {
                    has_symbols: count > 0 && matches!(bytes, [SYMBOL8 | SYMBOL32, ..]),
                }
            }
            _ => Value::Decimal,
        })
    }
}

impl<'a> Value<'a> {
    pub(crate) fn text(self) -> Option<&'a str> {
        if let Self::String(text) | Self::Symbol(text) = self {
            Some(text)
        } else {
            None
        }
    }

    pub(crate) fn boolean(self) -> Option<bool> {
        if let Self::Boolean(value) = self {
            Some(value)
        } else {
            None
        }
    }

    /// Converts an integer of any type or a timestamp. Returns `None` if the value does not fit in
    /// `T`.
    pub(crate) fn integer<T: TryFrom<i64>>(self) -> Option<T> {
        let value = match self {
            Self::Unsigned(value) => i64::try_from(value).ok()?,
            Self::Byte(value) => value.into(),
            Self::Short(value) => value.into(),
            Self::Int(value) => value.into(),
            Self::Long(value) | Self::Timestamp(value) => value,
            _ => return None,
        };
        T::try_from(value).ok()
    }
}

impl<'a> Items<'a> {
    /// Reads the next field of a composite type. Returns `None` if the field is null or omitted,
    /// and an error if `convert` rejects its value.
    #[inline(always)]
    pub(crate) fn field<T>(
        &mut self,
        name: &str,
        convert: impl FnOnce(Value<'a>) -> Option<T>,
    ) -> Result<Option<T>> {
        match self.next() {
            None | Some(Encoded([NULL])) => Ok(None),
            Some(field) => field
                .decode()
                .and_then(convert)
                .map(Some)
                .ok_or_else(|| invalid_field(name)),
        }
    }

    /// Iterates over the keys and values of a map.
    pub(crate) fn entries(mut self) -> impl Iterator<Item = (Encoded<'a>, Encoded<'a>)> {
        std::iter::from_fn(move || self.next().zip(self.next()))
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = Encoded<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        self.count = self.count.checked_sub(1)?;
        skip(&mut self.bytes)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.count, Some(self.count))
    }
}

impl ExactSizeIterator for Items<'_> {}

/// Removes the first encoded value from `input` and returns it. `input` must already have been
/// validated.
#[inline(always)]
fn skip<'a>(input: &mut &'a [u8]) -> Option<Encoded<'a>> {
    let (start, mut remaining) = (*input, 1);
    while remaining > 0 {
        match *input.split_off_first()? {
            DESCRIBED => remaining += 1,
            code => {
                take_content(code, input)?;
                remaining -= 1;
            }
        }
    }
    Some(Encoded(&start[..start.len() - input.len()]))
}

#[inline(always)]
fn validate(input: &mut &[u8], mut depth: usize) -> Result<()> {
    let code = validate_constructor(input, &mut depth)?;
    validate_content(code, input, depth)
}

/// Validates the descriptors that precede a format code, and returns the code. Increments the
/// nesting `depth` once per descriptor.
#[inline(always)]
fn validate_constructor(input: &mut &[u8], depth: &mut usize) -> Result<u8> {
    while *depth <= MAX_DEPTH {
        let code = *input.split_off_first().ok_or_else(truncated)?;
        if code != DESCRIBED {
            return Ok(code);
        }
        *depth += 1;
        match **input {
            [SMALL_ULONG, _, ref rest @ ..] => *input = rest,
            _ => validate_descriptor(input, *depth)?,
        }
    }
    Err(invalid(format_args!(
        "values are nested more than {MAX_DEPTH} levels deep"
    )))
}

/// Validates a descriptor that is not a one-byte code. This function breaks the recursion, so that
/// the others can be inlined.
#[cold]
fn validate_descriptor(input: &mut &[u8], depth: usize) -> Result<()> {
    validate(input, depth)
}

#[inline(always)]
fn validate_content(code: u8, input: &mut &[u8], depth: usize) -> Result<()> {
    let bytes = take_content(code, input).ok_or_else(|| {
        invalid(format_args!(
            "value with format code {code:#04x} is truncated or has an unknown type"
        ))
    })?;
    // Any bytes are a valid fixed-width or binary value.
    if code <= BINARY8 || code == BINARY32 {
        Ok(())
    } else {
        validate_elements(code, bytes, depth)
    }
}

/// Validates the characters of a string or symbol, or the elements of a list, map or array.
fn validate_elements(code: u8, mut bytes: &[u8], depth: usize) -> Result<()> {
    match code {
        STRING8 | STRING32 | SYMBOL8 | SYMBOL32 => {
            return str::from_utf8(bytes).map(drop).map_err(invalid);
        }
        LIST8 | LIST32 | MAP8 | MAP32 => {
            let count = take_size(code, &mut bytes).ok_or_else(truncated)?;
            if matches!(code, MAP8 | MAP32) && count % 2 == 1 {
                return Err(invalid("map has a key without a value"));
            }
            for _ in 0..count {
                validate(&mut bytes, depth + 1)?;
            }
        }
        ARRAY8 | ARRAY32 => {
            let (count, mut depth) = (
                take_size(code, &mut bytes).ok_or_else(truncated)?,
                depth + 1,
            );
            // Some encoders omit the element type of an empty array.
            if count > 0 || !bytes.is_empty() {
                let element = validate_constructor(&mut bytes, &mut depth)?;
                // Elements of these types occupy no bytes, so the input does not limit their count.
                if !(NULL..=LIST0).contains(&element) {
                    (0..count).try_for_each(|_| validate_content(element, &mut bytes, depth))?;
                }
            }
        }
        _ => return Ok(()),
    }

    if bytes.is_empty() {
        Ok(())
    } else {
        Err(invalid(
            "size of a list, map or array does not match its elements",
        ))
    }
}

/// Splits off the bytes that follow the format code and the size field of a value.
#[inline(always)]
fn take_content<'a>(code: u8, input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = match LAYOUTS[usize::from(code)] {
        Layout::Fixed(length) => length.into(),
        Layout::Variable => take_size(code, input)?,
        Layout::Unknown => return None,
    };
    input.split_off(..length)
}

/// Reads a size or count field from the front of `input`. The type code `code` determines whether
/// the field is 1 or 4 bytes wide.
#[inline(always)]
fn take_size(code: u8, input: &mut &[u8]) -> Option<usize> {
    if code & WIDE == 0 {
        return input.split_off_first().map(|size| usize::from(*size));
    }
    let (size, rest) = input.split_first_chunk()?;
    *input = rest;
    usize::try_from(u32::from_be_bytes(*size)).ok()
}

fn number(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

fn invalid(description: impl std::fmt::Display) -> Error {
    Condition::DECODE_ERROR.error(description)
}

#[cold]
fn invalid_field(name: &str) -> Error {
    invalid(format_args!("field `{name}` is invalid"))
}

fn truncated() -> Error {
    invalid("value is truncated")
}
