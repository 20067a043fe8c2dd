//! Writes primitive values.

use std::borrow::Borrow;

use bytes::Bytes;
use corriere_core::Value;

use super::{Primitive, PrimitiveLimits};
use crate::codec::error::{EncodeError, EncodeErrorKind};
use crate::codec::format::WireFormat;
use crate::codec::loose::Writer;

/// Java uses a 32-bit length prefix for strings with at least this many UTF-16 code units.
const BIG_STRING_UNITS: usize = i16::MAX as usize / 4;

/// Encodes a map with `count` entries.
pub(super) fn map(
    count: usize,
    entries: impl IntoIterator<Item = (impl AsRef<str>, impl Borrow<Primitive>)>,
) -> Result<Bytes, EncodeError> {
    const TYPICAL_BYTES: usize = 128;
    let mut bytes = Vec::with_capacity(TYPICAL_BYTES);
    write_map(
        count,
        entries,
        &mut Writer::new(&mut bytes, WireFormat::default()),
    )?;
    Ok(bytes.into())
}

pub(super) fn all(
    values: impl IntoIterator<Item = impl Borrow<Primitive>>,
) -> Result<Bytes, EncodeError> {
    let mut bytes = Vec::new();
    let mut writer = Writer::new(&mut bytes, WireFormat::default());
    values
        .into_iter()
        .try_for_each(|value| write(value.borrow(), &mut writer, 0))?;
    Ok(bytes.into())
}

/// Writes a map with `count` entries that is not nested in another value.
pub(crate) fn write_map(
    count: usize,
    entries: impl IntoIterator<Item = (impl AsRef<str>, impl Borrow<Primitive>)>,
    writer: &mut Writer<'_>,
) -> Result<(), EncodeError> {
    write_entries(count, entries, writer, 1)
}

fn write_entries(
    count: usize,
    entries: impl IntoIterator<Item = (impl AsRef<str>, impl Borrow<Primitive>)>,
    writer: &mut Writer<'_>,
    depth: usize,
) -> Result<(), EncodeError> {
    writer.length(count)?;
    entries.into_iter().try_for_each(|(name, value)| {
        writer.short_text(name.as_ref())?;
        write(value.borrow(), writer, depth)
    })
}

fn write(value: &Primitive, writer: &mut Writer<'_>, depth: usize) -> Result<(), EncodeError> {
    match value {
        Primitive::Plain(value) => return write_plain(value, writer),
        Primitive::Map(map) => {
            writer.u8(11);
            write_entries(map.0.len(), map.iter(), writer, next_depth(depth)?)?;
        }
        Primitive::List(values) => {
            writer.u8(12);
            writer.length(values.len())?;
            let depth = next_depth(depth)?;
            values
                .iter()
                .try_for_each(|value| write(value, writer, depth))?;
        }
    }
    Ok(())
}

fn write_plain(value: &Value, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
    let mut fixed = |tag, bytes: &[u8]| {
        writer.u8(tag);
        writer.bytes(bytes);
    };
    match value {
        Value::Null => fixed(0, &[]),
        Value::Boolean(value) => fixed(1, &[u8::from(*value)]),
        Value::Byte(value) => fixed(2, &value.to_be_bytes()),
        Value::Char(value) => fixed(3, &value.to_be_bytes()),
        Value::Short(value) => fixed(4, &value.to_be_bytes()),
        Value::Int(value) => fixed(5, &value.to_be_bytes()),
        Value::Long(value) => fixed(6, &value.to_be_bytes()),
        Value::Double(value) => fixed(7, &value.to_be_bytes()),
        Value::Float(value) => fixed(8, &value.to_be_bytes()),
        Value::String(text) if is_big(text) => {
            writer.u8(13);
            writer.long_text(text)?;
        }
        Value::String(text) => {
            writer.u8(9);
            writer.short_text(text)?;
        }
        Value::Bytes(bytes) => {
            writer.u8(10);
            writer.length(bytes.len())?;
            writer.bytes(bytes);
        }
    }
    Ok(())
}

fn is_big(text: &str) -> bool {
    // Check the byte length first: it is cheap, and an upper bound on the UTF-16 length.
    text.len() >= BIG_STRING_UNITS
        && text.encode_utf16().take(BIG_STRING_UNITS).count() == BIG_STRING_UNITS
}

fn next_depth(depth: usize) -> Result<usize, EncodeError> {
    let maximum = PrimitiveLimits::MAXIMUM_DEPTH;
    if depth < maximum {
        Ok(depth + 1)
    } else {
        Err(EncodeError::new(EncodeErrorKind::TooDeep { maximum }))
    }
}
