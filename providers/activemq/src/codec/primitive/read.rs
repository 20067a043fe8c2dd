//! Reads primitive values.

use std::sync::Arc;

use bytes::Bytes;
use corriere_core::Value;

use super::{Primitive, PrimitiveLimits, PrimitiveMap};
use crate::codec::error::{DecodeError, DecodeErrorKind};
use crate::codec::format::WireFormat;
use crate::codec::loose::Reader;

pub(super) fn map(
    bytes: &Bytes,
    limits: PrimitiveLimits,
) -> Result<Option<PrimitiveMap>, DecodeError> {
    let mut decoder = Decoder::new(bytes, limits);
    let map = decoder.nested(Decoder::map)?;
    decoder.reader.finish()?;
    Ok(map)
}

pub(super) fn all(bytes: &Bytes, limits: PrimitiveLimits) -> Result<Vec<Primitive>, DecodeError> {
    let mut decoder = Decoder::new(bytes, limits);
    let mut all = Vec::new();
    while decoder.reader.remaining() > 0 {
        all.push(decoder.value()?);
    }
    Ok(all)
}

struct Decoder<'a> {
    reader: Reader<'a>,
    limits: PrimitiveLimits,
    depth: usize,
    memory: usize,
}

impl<'a> Decoder<'a> {
    fn new(bytes: &'a Bytes, limits: PrimitiveLimits) -> Self {
        Self {
            reader: Reader::new(bytes, WireFormat::default()),
            limits,
            depth: 0,
            memory: 0,
        }
    }

    fn map(&mut self) -> Result<Option<PrimitiveMap>, DecodeError> {
        /// The smallest encoded size of a map entry: a 2-byte name length and a type tag.
        const MIN_ENTRY_BYTES: usize = 3;
        let Some(count) = self.reader.nullable_length(MIN_ENTRY_BYTES)? else {
            return Ok(None);
        };
        self.check_limit(count, "entries", self.limits.entries)?;
        let mut map = PrimitiveMap::default();
        for _ in 0..count {
            let length = self.reader.u16()?;
            let name = self.text(length.into())?;
            // Count the map entry and the name's `Arc` header towards the memory limit.
            self.charge(size_of::<(Arc<str>, Primitive)>())?;
            map.0.push((name, self.value()?));
        }
        Ok(Some(map))
    }

    fn list(&mut self) -> Result<Vec<Primitive>, DecodeError> {
        let count = self.reader.length(1)?;
        let mut list = Vec::new();
        for _ in 0..count {
            list.push(self.value()?);
        }
        Ok(list)
    }

    fn value(&mut self) -> Result<Primitive, DecodeError> {
        self.charge(size_of::<Primitive>())?;
        Ok(match self.reader.u8()? {
            11 => self
                .nested(Self::map)?
                .map_or(Primitive::Plain(Value::Null), Primitive::Map),
            12 => Primitive::List(self.nested(Self::list)?),
            tag => Primitive::Plain(self.plain(tag)?),
        })
    }

    fn plain(&mut self, tag: u8) -> Result<Value, DecodeError> {
        let reader = &mut self.reader;
        Ok(match tag {
            0 => Value::Null,
            1 => Value::Boolean(reader.flag()?),
            2 => Value::Byte(reader.i8()?),
            3 => Value::Char(reader.u16()?),
            4 => Value::Short(reader.i16()?),
            5 => Value::Int(reader.i32()?),
            6 => Value::Long(reader.i64()?),
            7 => Value::Double(f64::from_be_bytes(reader.array()?)),
            8 => Value::Float(f32::from_be_bytes(reader.array()?)),
            9 => {
                let length = reader.u16()?;
                Value::String(self.text(length.into())?)
            }
            10 => {
                let length = reader.length(1)?;
                self.check_limit(length, "array bytes", self.limits.bytes)?;
                Value::Bytes(self.reader.shared(length)?)
            }
            13 => {
                let length = reader.length(1)?;
                Value::String(self.text(length)?)
            }
            tag => return Err(reader.error_at(1, DecodeErrorKind::UnknownTag { tag })),
        })
    }

    fn text(&mut self, length: usize) -> Result<Arc<str>, DecodeError> {
        self.check_limit(length, "string bytes", self.limits.bytes)?;
        self.charge(length)?;
        // ActiveMQ passes properties and bodies on unread, and its C++ client writes a string in
        // any encoding.
        self.reader.text_or_latin1(length)
    }

    fn nested<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<T, DecodeError> {
        if self.depth == self.limits.depth {
            return Err(self.reader.error_at(
                1,
                DecodeErrorKind::TooDeep {
                    maximum: self.limits.depth,
                },
            ));
        }
        self.depth += 1;
        let result = read(self);
        self.depth -= 1;
        result
    }

    fn check_limit(
        &self,
        count: usize,
        unit: &'static str,
        maximum: usize,
    ) -> Result<(), DecodeError> {
        if count <= maximum {
            return Ok(());
        }
        Err(self.reader.error_at(
            0,
            DecodeErrorKind::LimitExceeded {
                count,
                unit,
                maximum,
            },
        ))
    }

    /// Deducts `bytes` from the memory budget. Call this before allocating.
    fn charge(&mut self, bytes: usize) -> Result<(), DecodeError> {
        self.memory = self.memory.saturating_add(bytes);
        self.check_limit(self.memory, "bytes of memory", self.limits.memory)
    }
}
