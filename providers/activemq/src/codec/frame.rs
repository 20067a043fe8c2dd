//! Framing. Each frame is a 4-byte big-endian size followed by that many bytes.

use bytes::{Buf, Bytes, BytesMut};
use thiserror::Error;

const PREFIX_BYTES: usize = 4;

/// The largest possible frame size. Java reads the size prefix as a signed 32-bit integer.
pub(crate) const MAX_FRAME_BYTES: usize = i32::MAX as usize;

/// Splits a byte stream into frames.
///
/// Append input to [`FrameDecoder::buffer_mut`], then call [`FrameDecoder::next_frame`] until it
/// returns `None`. The buffer grows only as bytes arrive, so a peer cannot force a large allocation
/// by declaring a large frame.
#[derive(Debug)]
pub struct FrameDecoder {
    buffer: BytesMut,
    maximum: usize,
}

impl FrameDecoder {
    /// Creates a decoder for frames of up to `maximum` bytes, excluding the size prefix.
    #[must_use]
    pub fn new(maximum: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            maximum: maximum.min(MAX_FRAME_BYTES),
        }
    }

    /// Changes the frame size limit. Until negotiation completes, it should be at most
    /// [`WireFormatInfo::MAXIMUM_FRAME_SIZE`](crate::structures::WireFormatInfo::MAXIMUM_FRAME_SIZE).
    pub fn set_maximum(&mut self, maximum: usize) {
        self.maximum = maximum.min(MAX_FRAME_BYTES);
    }

    /// Returns the input buffer, to which the caller appends received bytes.
    pub fn buffer_mut(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Reserves at least `minimum` bytes of buffer space for the next read.
    ///
    /// If a frame is partially received, more space may be reserved for the rest of it. That
    /// reservation is capped at the number of bytes already buffered, because the frame's declared
    /// size is untrusted.
    pub fn reserve(&mut self, minimum: usize) {
        let missing = declared_size(&self.buffer).map_or(0, |size| {
            (size + PREFIX_BYTES).saturating_sub(self.buffer.len())
        });
        self.buffer
            .reserve(missing.min(self.buffer.len()).max(minimum));
    }

    /// Returns the next frame without its size prefix, or `None` if it is incomplete.
    ///
    /// The frame shares the read buffer's allocation and keeps it alive.
    ///
    /// # Errors
    /// Fails if the declared size is zero or exceeds the limit. The stream cannot be decoded any
    /// further.
    pub fn next_frame(&mut self) -> Result<Option<Bytes>, FrameError> {
        split_frame(&mut self.buffer, self.maximum)
    }

    /// Returns whether the buffer contains unconsumed bytes. If it does when the stream ends, the
    /// last frame was truncated.
    #[must_use]
    pub fn has_partial_frame(&self) -> bool {
        !self.buffer.is_empty()
    }
}

/// Removes the first frame from `buffer`. See [`FrameDecoder::next_frame`].
pub(crate) fn split_frame(
    buffer: &mut BytesMut,
    maximum: usize,
) -> Result<Option<Bytes>, FrameError> {
    let Some(size) = complete_frame_size(buffer, maximum)? else {
        return Ok(None);
    };
    buffer.advance(PREFIX_BYTES);
    Ok(Some(buffer.split_to(size).freeze()))
}

/// Returns the size of the first frame in `buffer`, or `None` if the frame is incomplete.
pub(crate) fn complete_frame_size(
    buffer: &[u8],
    maximum: usize,
) -> Result<Option<usize>, FrameError> {
    let Some(size) = declared_size(buffer) else {
        return Ok(None);
    };
    let maximum = maximum.min(MAX_FRAME_BYTES);
    if size > maximum || size == 0 {
        return Err(FrameError { size, maximum });
    }
    Ok((buffer.len() >= PREFIX_BYTES + size).then_some(size))
}

fn declared_size(buffer: &[u8]) -> Option<usize> {
    let prefix = buffer.first_chunk::<PREFIX_BYTES>()?;
    // A negative size becomes a value above `MAX_FRAME_BYTES`.
    Some(usize::try_from(u32::from_be_bytes(*prefix)).unwrap_or(usize::MAX - PREFIX_BYTES))
}

/// The error returned when a frame is empty or too large.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("invalid frame size of {size} bytes: expected 1 to {maximum}")]
#[non_exhaustive]
pub struct FrameError {
    /// The declared size in bytes.
    pub size: usize,
    /// The maximum frame size in bytes.
    pub maximum: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reassembles_frames_from_any_chunk_size() {
        let bytes = b"\0\0\0\x02ab\0\0\0\x01c\0\0\0\x03de";
        for step in 1..bytes.len() {
            let mut frames = FrameDecoder::new(3);
            let mut found = Vec::new();
            for part in bytes.chunks(step) {
                frames.reserve(0);
                frames.buffer_mut().extend_from_slice(part);
                while let Some(frame) = frames.next_frame().unwrap() {
                    found.push(frame);
                }
            }
            assert_eq!(found, [&b"ab"[..], b"c"], "in steps of {step}");
            assert!(frames.has_partial_frame());
        }
    }

    #[test]
    fn invalid_frame_size_is_detected_before_the_payload_arrives() {
        for size in [4_u32, 0, 0x7fff_ffff, 0x8000_0000, 0xffff_ffff] {
            let mut frames = FrameDecoder::new(3);
            frames.buffer_mut().extend_from_slice(&size.to_be_bytes());
            let error = frames.next_frame().unwrap_err();
            assert_eq!((error.size, error.maximum), (size as usize, 3));
        }
        // A negative size is rejected even without a limit.
        let mut frames = FrameDecoder::new(usize::MAX);
        frames.set_maximum(usize::MAX);
        frames
            .buffer_mut()
            .extend_from_slice(&0x8000_0000_u32.to_be_bytes());
        assert_eq!(frames.next_frame().unwrap_err().maximum, 0x7fff_ffff);
    }

    #[test]
    fn buffer_grows_as_bytes_arrive_instead_of_preallocating_the_declared_frame_size() {
        let mut frames = FrameDecoder::new(usize::MAX);
        frames
            .buffer_mut()
            .extend_from_slice(&0x4000_0000_u32.to_be_bytes());
        frames.reserve(16);
        assert!(frames.buffer_mut().capacity() < 1_024);
        frames.buffer_mut().extend_from_slice(&[0; 10_000]);
        frames.reserve(16);
        assert!((20_000..50_000).contains(&frames.buffer_mut().capacity()));
    }
}
