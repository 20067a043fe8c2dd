//! Encoding and decoding of primitive fields.

use std::sync::Arc;

use bytes::Bytes;

/// A description of a decoding failure, such as `truncated integer`.
pub type DecodeError = &'static str;

/// Error for a string or byte array whose length does not fit in a `u32`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooLong;

/// Appends a length-prefixed byte array.
#[inline]
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) -> Result<(), TooLong> {
    put_count(out, bytes.len())?;
    out.extend_from_slice(bytes);
    Ok(())
}

/// Appends the length of a collection to `out` as a `u32`.
#[inline]
pub fn put_count(out: &mut Vec<u8>, count: usize) -> Result<(), TooLong> {
    put_u32(out, u32::try_from(count).map_err(|_| TooLong)?);
    Ok(())
}

#[inline]
pub fn put_u32(out: &mut Vec<u8>, number: u32) {
    out.extend_from_slice(&number.to_le_bytes());
}

#[inline]
pub fn put_u64(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes());
}

/// Encodes an `Option` as a presence byte (0 or 1), followed by the value if present.
pub fn put_option<T>(
    out: &mut Vec<u8>,
    value: Option<T>,
    put: impl FnOnce(&mut Vec<u8>, T) -> Result<(), TooLong>,
) -> Result<(), TooLong> {
    out.push(value.is_some().into());
    value.map_or(Ok(()), |value| put(out, value))
}

/// Encodes a list of optional attributes.
///
/// Each `Some` value is written with a one-byte tag, which is its index in `values` plus 1. A zero
/// tag terminates the list.
pub fn put_attributes(out: &mut Vec<u8>, values: &[Option<&[u8]>]) -> Result<(), TooLong> {
    for (tag, value) in (1..).zip(values) {
        if let Some(value) = value {
            out.push(tag);
            put_bytes(out, value)?;
        }
    }
    out.push(0);
    Ok(())
}

/// A cursor over encoded fields. Its position is unspecified after an error.
#[derive(Debug)]
pub struct FieldReader<'a> {
    rest: &'a [u8],
}

impl<'a> FieldReader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Returns the bytes that have been read since [`Self::rest`] returned `start`.
    pub fn read_since(&self, start: &'a [u8]) -> &'a [u8] {
        &start[..start.len() - self.rest.len()]
    }

    /// Returns an error if the input has unread trailing bytes.
    pub fn finish(&self) -> Result<(), DecodeError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err("trailing bytes after the last field")
        }
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (array, rest) = self.rest.split_first_chunk().ok_or("truncated integer")?;
        self.rest = rest;
        Ok(*array)
    }

    #[inline]
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        self.array().map(u8::from_le_bytes)
    }

    #[inline]
    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        self.array().map(u32::from_le_bytes)
    }

    #[inline]
    pub fn u64(&mut self) -> Result<u64, DecodeError> {
        self.array().map(u64::from_le_bytes)
    }

    #[inline]
    pub fn bool(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err("invalid boolean"),
        }
    }

    #[inline]
    pub fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = usize::try_from(self.u32()?).map_err(|_| TOO_SHORT)?;
        let (bytes, rest) = self.rest.split_at_checked(length).ok_or(TOO_SHORT)?;
        self.rest = rest;
        Ok(bytes)
    }

    pub fn text(&mut self) -> Result<&'a str, DecodeError> {
        str::from_utf8(self.bytes()?).map_err(|_| "string is not valid UTF-8")
    }

    pub fn shared_text(&mut self) -> Result<Arc<str>, DecodeError> {
        self.text().map(Arc::from)
    }

    /// Reads a byte array as a zero-copy slice of `buffer`. This reader must have been created from
    /// `buffer`.
    pub fn shared_bytes(&mut self, buffer: &Bytes) -> Result<Bytes, DecodeError> {
        self.bytes().map(|bytes| buffer.slice_ref(bytes))
    }

    /// Reads a list of tagged attributes. For forward compatibility, attributes with an unknown tag
    /// (greater than `N`) are skipped.
    pub fn attributes<const N: usize>(&mut self) -> Result<[Option<Self>; N], DecodeError> {
        let mut values = [const { None }; N];
        while let Some(index) = self.u8()?.checked_sub(1) {
            let bytes = self.bytes()?;
            if let Some(value) = values.get_mut(usize::from(index)) {
                *value = Some(Self::new(bytes));
            }
        }
        Ok(values)
    }

    pub fn option<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        if self.bool()? {
            read(self).map(Some)
        } else {
            Ok(None)
        }
    }
}

const TOO_SHORT: DecodeError = "string or byte array length exceeds the remaining data";
