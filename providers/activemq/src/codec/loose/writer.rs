//! Encodes scalars, strings and lengths.

use corriere_core::message::modified_utf8;

use super::MAXIMUM_DEPTH;
use crate::codec::error::{EncodeError, EncodeErrorKind};
use crate::codec::format::WireFormat;
use crate::codec::version::Version;

/// Appends encoded values to a buffer. A failed write may leave partial output.
#[derive(Debug)]
pub(crate) struct Writer<'a> {
    target: &'a mut Vec<u8>,
    format: WireFormat,
    depth: usize,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(target: &'a mut Vec<u8>, format: WireFormat) -> Self {
        Self {
            target,
            format,
            depth: 0,
        }
    }

    pub(crate) fn version(&self) -> Version {
        self.format.version
    }

    pub(crate) fn stack_traces(&self) -> bool {
        self.format.stack_traces
    }

    #[inline]
    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.target.extend_from_slice(bytes);
    }

    #[inline]
    pub(crate) fn u8(&mut self, number: u8) {
        self.bytes(&[number]);
    }

    #[inline]
    pub(crate) fn i8(&mut self, number: i8) {
        self.bytes(&number.to_be_bytes());
    }

    #[inline]
    pub(crate) fn u16(&mut self, number: u16) {
        self.bytes(&number.to_be_bytes());
    }

    #[inline]
    pub(crate) fn i16(&mut self, number: i16) {
        self.bytes(&number.to_be_bytes());
    }

    #[inline]
    pub(crate) fn i32(&mut self, number: i32) {
        self.bytes(&number.to_be_bytes());
    }

    #[inline]
    pub(crate) fn i64(&mut self, number: i64) {
        self.bytes(&number.to_be_bytes());
    }

    #[inline]
    pub(crate) fn flag(&mut self, flag: bool) {
        self.u8(flag.into());
    }

    /// Writes a nullable field that has no value.
    #[inline]
    pub(crate) fn null(&mut self) {
        self.flag(false);
    }

    /// Writes a 32-bit length or count.
    #[inline]
    pub(crate) fn length(&mut self, length: usize) -> Result<(), EncodeError> {
        self.i32(checked_length(length)?);
        Ok(())
    }

    /// Writes a nullable `byte[]` field that contains whatever `write` appends.
    pub(crate) fn byte_array(
        &mut self,
        write: impl FnOnce(&mut Self) -> Result<(), EncodeError>,
    ) -> Result<(), EncodeError> {
        self.flag(true);
        let prefix = self.target.len();
        self.i32(0);
        let start = self.target.len();
        write(self)?;
        let length = checked_length(self.target.len() - start)?;
        self.target[prefix..start].copy_from_slice(&length.to_be_bytes());
        Ok(())
    }

    /// Writes `length` as an `i16`. Fails if it does not fit.
    pub(crate) fn short_length(&mut self, length: usize) -> Result<(), EncodeError> {
        let kind = EncodeErrorKind::Length {
            length,
            maximum: i16::MAX as usize,
        };
        self.i16(i16::try_from(length).map_err(|_| EncodeError::new(kind))?);
        Ok(())
    }

    /// Writes a string with a 16-bit length prefix.
    pub(crate) fn short_text(&mut self, text: &str) -> Result<(), EncodeError> {
        let length = modified_utf8::encoded_len(text);
        self.u16(
            u16::try_from(length)
                .map_err(|_| EncodeError::new(EncodeErrorKind::Text { length }))?,
        );
        self.text(text, length);
        Ok(())
    }

    /// Writes a string with a 32-bit length prefix.
    pub(crate) fn long_text(&mut self, text: &str) -> Result<(), EncodeError> {
        let length = modified_utf8::encoded_len(text);
        self.length(length)?;
        self.text(text, length);
        Ok(())
    }

    fn text(&mut self, text: &str, encoded_length: usize) {
        if encoded_length == text.len() {
            self.bytes(text.as_bytes());
        } else {
            modified_utf8::encode(text, self.target);
        }
    }

    /// Calls `write` to encode a nested structure. Fails if the maximum nesting depth would be
    /// exceeded.
    pub(crate) fn nested(
        &mut self,
        write: impl FnOnce(&mut Self) -> Result<(), EncodeError>,
    ) -> Result<(), EncodeError> {
        if self.depth == MAXIMUM_DEPTH {
            return Err(EncodeError::new(EncodeErrorKind::TooDeep {
                maximum: MAXIMUM_DEPTH,
            }));
        }
        self.depth += 1;
        let result = write(self);
        self.depth -= 1;
        result
    }
}

#[inline]
fn checked_length(length: usize) -> Result<i32, EncodeError> {
    let kind = EncodeErrorKind::Length {
        length,
        maximum: i32::MAX as usize,
    };
    i32::try_from(length).map_err(|_| EncodeError::new(kind))
}
