//! Encodes and decodes each type of field that occurs in OpenWire structures.

use std::sync::Arc;

use bytes::Bytes;

use super::{Nested, Reader, Writer};
use crate::codec::error::{DecodeError, DecodeErrorKind, EncodeError};

/// A type that can be encoded as a field of a structure.
pub(crate) trait Field: Sized {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError>;

    fn write(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError>;

    /// Generates an arbitrary value.
    #[cfg(test)]
    fn sample(source: &mut crate::codec::sample::Source) -> Self;
}

macro_rules! plain {
    ($($kind:ty, $method:ident, $sample:ident;)*) => {$(
        impl Field for $kind {
            #[inline]
            fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                reader.$method()
            }

            #[inline]
            fn write(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
                writer.$method(*self);
                Ok(())
            }

            #[cfg(test)]
            fn sample(source: &mut crate::codec::sample::Source) -> Self {
                source.$sample()
            }
        }
    )*};
}

plain! {
    bool, flag, flag;
    i8, i8, i8;
    i32, i32, i32;
    i64, i64, i64;
}

/// Encodes a nullable string field.
impl Field for Option<Arc<str>> {
    #[inline]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if reader.flag()? {
            reader.short_text().map(Some)
        } else {
            Ok(None)
        }
    }

    #[inline]
    fn write(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
        writer.flag(self.is_some());
        self.as_ref().map_or(Ok(()), |text| writer.short_text(text))
    }

    #[cfg(test)]
    fn sample(source: &mut crate::codec::sample::Source) -> Self {
        source.flag().then(|| source.text())
    }
}

/// Encodes a string field that must not be null.
impl Field for Arc<str> {
    #[inline]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if reader.flag()? {
            reader.name()
        } else {
            Err(reader.error_at(1, DecodeErrorKind::Null))
        }
    }

    #[inline]
    fn write(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
        writer.flag(true);
        writer.short_text(self)
    }

    #[cfg(test)]
    fn sample(source: &mut crate::codec::sample::Source) -> Self {
        source.text()
    }
}

/// Encodes a nullable Java `byte[]` or `ByteSequence` field.
impl Field for Option<Bytes> {
    #[inline]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if !reader.flag()? {
            return Ok(None);
        }
        let length = reader.length(1)?;
        reader.shared(length).map(Some)
    }

    #[inline]
    fn write(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
        writer.flag(self.is_some());
        let Some(bytes) = self else {
            return Ok(());
        };
        writer.length(bytes.len())?;
        writer.bytes(bytes);
        Ok(())
    }

    #[cfg(test)]
    fn sample(source: &mut crate::codec::sample::Source) -> Self {
        source.flag().then(|| source.bytes())
    }
}

/// Encodes a nested structure that must not be null.
impl<T: Nested> Field for T {
    #[inline]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Option::<Self>::read(reader)?.ok_or_else(|| reader.error_at(1, DecodeErrorKind::Null))
    }

    #[inline]
    fn write(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
        writer.flag(true);
        writer.u8(self.data_type());
        writer.nested(|writer| self.write_fields(writer))
    }

    #[cfg(test)]
    fn sample(source: &mut crate::codec::sample::Source) -> Self {
        source.nested(T::sample_any)
    }
}

/// Encodes a nullable nested structure. Fields that OpenWire marks as cacheable use the same
/// encoding, because the marshalling cache is always disabled.
impl<T: Nested> Field for Option<T> {
    #[inline]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if !reader.flag()? {
            return Ok(None);
        }
        let data_type = reader.u8()?;
        if !T::accepts(data_type) {
            return Err(reader.error_at(1, T::type_mismatch(data_type)));
        }
        reader
            .nested(|reader| T::read_as(data_type, reader))
            .map(Some)
    }

    #[inline]
    fn write(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
        if let Some(structure) = self {
            return structure.write(writer);
        }
        writer.flag(false);
        Ok(())
    }

    #[cfg(test)]
    fn sample(source: &mut crate::codec::sample::Source) -> Self {
        (source.flag() && source.can_nest()).then(|| T::sample(source))
    }
}

/// Encodes an array of structures. The array may be null, but its elements must not be.
impl<T: Nested> Field for Option<Vec<T>> {
    #[inline]
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if !reader.flag()? {
            return Ok(None);
        }
        // Each element takes at least 2 bytes. Do not preallocate, because decoded elements are
        // much larger.
        let count = reader.short_length(2)?;
        let mut elements = Vec::new();
        for _ in 0..count {
            elements.push(T::read(reader)?);
        }
        Ok(Some(elements))
    }

    #[inline]
    fn write(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
        writer.flag(self.is_some());
        let Some(elements) = self else {
            return Ok(());
        };
        writer.short_length(elements.len())?;
        elements
            .iter()
            .try_for_each(|element| element.write(writer))
    }

    #[cfg(test)]
    fn sample(source: &mut crate::codec::sample::Source) -> Self {
        let some = source.flag() && source.can_nest();
        some.then(|| (0..source.below(3)).map(|_| T::sample(source)).collect())
    }
}
