//! Decodes scalars, strings and lengths.

use std::sync::Arc;

use bytes::Bytes;
use corriere_core::message::modified_utf8;

use super::MAXIMUM_DEPTH;
use crate::codec::error::{DecodeError, DecodeErrorKind};
use crate::codec::format::WireFormat;
use crate::codec::memo::{ShardedMemo, digest};
use crate::codec::version::Version;

/// A cursor over encoded bytes. Its position is unspecified after an error, unless a method states
/// it.
#[derive(Debug)]
pub(crate) struct Reader<'a> {
    bytes: &'a Bytes,
    /// The part of `bytes` that has not been read.
    rest: &'a [u8],
    format: WireFormat,
    depth: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a Bytes, format: WireFormat) -> Self {
        Self {
            bytes,
            rest: bytes,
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

    pub(crate) fn remaining(&self) -> usize {
        self.rest.len()
    }

    fn offset(&self) -> usize {
        self.bytes.len() - self.rest.len()
    }

    /// Checks that all input has been consumed.
    pub(crate) fn finish(&self) -> Result<(), DecodeError> {
        match self.remaining() {
            0 => Ok(()),
            remaining => Err(self.error_at(0, DecodeErrorKind::Trailing { remaining })),
        }
    }

    /// Creates a decode error whose offset is `back` bytes before the current read position.
    #[cold]
    pub(crate) fn error_at(&self, back: usize, kind: DecodeErrorKind) -> DecodeError {
        DecodeError::new(self.offset().saturating_sub(back), kind)
    }

    #[inline]
    fn take(&mut self, length: usize) -> Result<&'a [u8], DecodeError> {
        let Some((taken, rest)) = self.rest.split_at_checked(length) else {
            return Err(self.error_at(
                0,
                DecodeErrorKind::Truncated {
                    needed: length,
                    remaining: self.remaining(),
                },
            ));
        };
        self.rest = rest;
        Ok(taken)
    }

    /// Reads `length` bytes without copying them.
    pub(crate) fn shared(&mut self, length: usize) -> Result<Bytes, DecodeError> {
        let start = self.offset();
        self.take(length)?;
        Ok(self.bytes.slice(start..self.offset()))
    }

    #[inline]
    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let mut array = [0; N];
        array.copy_from_slice(self.take(N)?);
        Ok(array)
    }

    #[inline]
    pub(crate) fn u8(&mut self) -> Result<u8, DecodeError> {
        self.array().map(u8::from_be_bytes)
    }

    #[inline]
    pub(crate) fn i8(&mut self) -> Result<i8, DecodeError> {
        self.array().map(i8::from_be_bytes)
    }

    #[inline]
    pub(crate) fn u16(&mut self) -> Result<u16, DecodeError> {
        self.array().map(u16::from_be_bytes)
    }

    #[inline]
    pub(crate) fn i16(&mut self) -> Result<i16, DecodeError> {
        self.array().map(i16::from_be_bytes)
    }

    #[inline]
    pub(crate) fn i32(&mut self) -> Result<i32, DecodeError> {
        self.array().map(i32::from_be_bytes)
    }

    #[inline]
    pub(crate) fn i64(&mut self) -> Result<i64, DecodeError> {
        self.array().map(i64::from_be_bytes)
    }

    #[inline]
    pub(crate) fn flag(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            byte => Err(self.error_at(1, DecodeErrorKind::Flag { byte })),
        }
    }

    /// Reads a 32-bit count and checks that the remaining input can hold that many items.
    pub(crate) fn length(&mut self, min_item_bytes: usize) -> Result<usize, DecodeError> {
        let length = self.i32()?;
        self.check_length(i64::from(length), min_item_bytes, 4)
    }

    /// Like [`Reader::length`], but returns `None` if the count is -1, which encodes null.
    pub(crate) fn nullable_length(
        &mut self,
        min_item_bytes: usize,
    ) -> Result<Option<usize>, DecodeError> {
        match self.i32()? {
            -1 => Ok(None),
            length => self
                .check_length(i64::from(length), min_item_bytes, 4)
                .map(Some),
        }
    }

    /// Like [`Reader::length`], but reads a 16-bit count.
    pub(crate) fn short_length(&mut self, min_item_bytes: usize) -> Result<usize, DecodeError> {
        let length = self.i16()?;
        self.check_length(i64::from(length), min_item_bytes, 2)
    }

    /// Reads `length` bytes of text. They are consumed even if they are invalid.
    pub(crate) fn text(&mut self, length: usize) -> Result<Arc<str>, DecodeError> {
        let bytes = self.take(length)?;
        decode_text(bytes).ok_or_else(|| self.error_at(length, DecodeErrorKind::Text))
    }

    /// Like [`Self::text`], but reads text that is not UTF-8 as Latin-1, which has a character for
    /// every byte.
    pub(crate) fn text_or_latin1(&mut self, length: usize) -> Result<Arc<str>, DecodeError> {
        let bytes = self.take(length)?;
        Ok(decode_text(bytes).unwrap_or_else(|| {
            bytes
                .iter()
                .copied()
                .map(char::from)
                .collect::<String>()
                .into()
        }))
    }

    /// Reads a string with a 16-bit length prefix.
    pub(crate) fn short_text(&mut self) -> Result<Arc<str>, DecodeError> {
        let length = self.u16()?;
        self.text(length.into())
    }

    /// Like [`Reader::short_text`], but interns the string, so that a name repeated in consecutive
    /// frames is allocated only once.
    pub(crate) fn name(&mut self) -> Result<Arc<str>, DecodeError> {
        thread_local!(static NAMES: ShardedMemo<Vec<u8>, Arc<str>> = const { ShardedMemo::new() });
        let length = self.u16()?.into();
        let bytes = self.take(length)?;
        let decode = || decode_text(bytes).ok_or(DecodeErrorKind::Text);
        let name = NAMES.with(|memo| memo.shard(digest(bytes)).get(bytes, length, decode));
        name.map_err(|kind| self.error_at(length, kind))
    }

    /// Calls `read` to decode a nested structure. Fails if the maximum nesting depth would be
    /// exceeded.
    #[inline]
    pub(crate) fn nested<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<T, DecodeError> {
        if self.depth == MAXIMUM_DEPTH {
            return Err(self.error_at(
                0,
                DecodeErrorKind::TooDeep {
                    maximum: MAXIMUM_DEPTH,
                },
            ));
        }
        self.depth += 1;
        let result = read(self);
        self.depth -= 1;
        result
    }

    fn check_length(
        &self,
        length: i64,
        min_item_bytes: usize,
        back: usize,
    ) -> Result<usize, DecodeError> {
        let remaining = self.remaining();
        let fits = usize::try_from(length)
            .ok()
            .filter(|length| length.saturating_mul(min_item_bytes) <= remaining);
        fits.ok_or_else(|| self.error_at(back, DecodeErrorKind::Length { length, remaining }))
    }
}

#[inline]
fn decode_text(bytes: &[u8]) -> Option<Arc<str>> {
    match modified_utf8::decode(bytes) {
        Ok(text) => Some(text.into()),
        Err(_) => decode_irregular_text(bytes),
    }
}

/// Decodes what ActiveMQ passes on although it is not a Unicode string in modified UTF-8: the
/// standard UTF-8 of its STOMP and C++ clients, and half of a surrogate pair, which Java's
/// `substring` can leave. That half becomes U+FFFD.
#[cold]
fn decode_irregular_text(bytes: &[u8]) -> Option<Arc<str>> {
    let mut text = String::with_capacity(bytes.len());
    let mut surrogates = Vec::new();
    let mut rest = bytes;
    while !rest.is_empty() {
        while let [0xed, second @ 0xa0..=0xbf, third @ 0x80..=0xbf, after @ ..] = rest {
            surrogates.push(0xd000 | (u16::from(second & 0x3f) << 6) | u16::from(third & 0x3f));
            rest = after;
        }
        text.extend(
            char::decode_utf16(surrogates.drain(..))
                .map(|it| it.unwrap_or(char::REPLACEMENT_CHARACTER)),
        );
        if let Some(after) = rest.strip_prefix(b"\xc0\x80") {
            text.push('\0');
            rest = after;
        } else if let Some(chunk) = rest.utf8_chunks().next() {
            if chunk.valid().is_empty() {
                return None;
            }
            text.push_str(chunk.valid());
            rest = &rest[chunk.valid().len()..];
        }
    }
    Some(text.into())
}
