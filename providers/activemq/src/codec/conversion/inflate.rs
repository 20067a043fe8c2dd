//! Decompresses message bodies in steps, with a size limit that guards against decompression bombs.

use std::io::Read;

use bytes::buf::Reader;
use bytes::{Buf, Bytes};
use flate2::bufread::ZlibDecoder;

use super::{ConversionError, ConversionLimits};
use crate::codec::structures::{Message, MessageKind};

/// A body that is being decompressed. Like the Java client, it ignores any input after the end of
/// the zlib stream.
#[derive(Debug)]
pub struct Inflater {
    decoder: ZlibDecoder<Reader<Bytes>>,
    inflated: Vec<u8>,
    /// The length with which the body of a `BytesMessage` is prefixed. Output beyond it is ignored,
    /// because the Java client compresses its whole buffer, including unused capacity.
    declared: Option<i32>,
    /// The length at which decompression stops.
    end: usize,
    maximum: usize,
}

impl Inflater {
    /// Returns `None` if the body is not compressed. Like the Java client, this function ignores
    /// the `compressed` flag if the body is empty.
    pub fn new(
        message: &Message,
        limits: ConversionLimits,
    ) -> Result<Option<Self>, ConversionError> {
        let mut content = match &message.content {
            Some(content) if message.compressed && !content.is_empty() => content.clone(),
            _ => return Ok(None),
        };
        let maximum = limits.memory;

        // One extra byte reveals an oversized body.
        let mut declared = None;
        let mut end = maximum.saturating_add(1);
        if message.kind == MessageKind::Bytes {
            let length = content
                .try_get_i32()
                .map_err(|_| ConversionError::Compressed)?;
            end = usize::try_from(length).map_err(|_| ConversionError::CompressedLength {
                declared: length,
                found: 0,
            })?;
            if end > maximum {
                return Err(ConversionError::TooLarge { maximum });
            }
            declared = Some(length);
        }

        let decoder = ZlibDecoder::new(content.reader());
        Ok(Some(Self {
            decoder,
            inflated: Vec::new(),
            declared,
            end,
            maximum,
        }))
    }

    /// Returns the size of the output so far.
    pub fn inflated_bytes(&self) -> usize {
        self.inflated.len()
    }

    /// Decompresses at most `max_bytes` more bytes, and returns the body if it is complete. The
    /// output is not preallocated, because the declared length is untrusted.
    pub fn step(&mut self, max_bytes: usize) -> Result<Option<Bytes>, ConversionError> {
        let length = self.inflated.len();
        let wanted = max_bytes.min(self.end - length);
        // A large buffer still doubles, but not beyond the end. Otherwise it would be copied again
        // to shrink it.
        if length > 0 && length + wanted > self.inflated.capacity() {
            self.inflated
                .reserve_exact(length.max(wanted).min(self.end - length));
        }

        let read = self
            .decoder
            .by_ref()
            .take(wanted as u64)
            .read_to_end(&mut self.inflated);
        let count = read.map_err(|_| ConversionError::Compressed)?;
        let found = self.inflated.len();
        if count == wanted && found < self.end {
            return Ok(None);
        }

        match self.declared {
            Some(declared) if found < self.end => {
                Err(ConversionError::CompressedLength { declared, found })
            }
            _ if found > self.maximum => Err(ConversionError::TooLarge {
                maximum: self.maximum,
            }),
            // The broker charges the body's length, so the body must not keep spare capacity.
            _ => Ok(Some(
                std::mem::take(&mut self.inflated).into_boxed_slice().into(),
            )),
        }
    }
}
