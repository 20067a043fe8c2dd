//! Splits a byte stream into frames.

use std::sync::OnceLock;

use bytes::{Buf, BytesMut};
use corriere_broker_net::mapping::{MAX_HEADER_BYTES, excerpt, parse_value};
use corriere_broker_net::{SMALL_FRAME_BYTES, detect_protocol};
use memchr::{memchr, memchr2};

use super::frame::RawFrame;
use crate::error::{Error, Result};

/// The length of the longest command, `UNSUBSCRIBE`.
const MAX_COMMAND_BYTES: usize = 11;

/// An incremental STOMP frame decoder.
///
/// The decoder never allocates memory based on a frame's `content-length` header. Each call resumes
/// scanning where the previous call stopped, so decoding takes linear time even if a frame arrives
/// byte by byte.
#[derive(Debug)]
pub(crate) struct FrameDecoder {
    pub(crate) max_frame_bytes: usize,
    progress: Progress,
}

#[derive(Debug, Default)]
struct Progress {
    scanned: usize,
    line_offset: usize,
    body_offset: Option<usize>,
    content_length: Option<usize>,
}

impl FrameDecoder {
    pub(crate) fn new(max_frame_bytes: usize) -> Self {
        Self {
            max_frame_bytes,
            progress: Progress::default(),
        }
    }

    /// Removes the next frame from `buffer`, skipping heartbeats. Returns `None` if more input is
    /// needed. The caller may only append to `buffer` between two calls.
    pub(crate) fn next_frame(&mut self, buffer: &mut BytesMut) -> Result<Option<RawFrame>> {
        let Some(body_offset) = self.scan_headers(buffer)? else {
            return Ok(None);
        };
        let Progress {
            scanned,
            content_length,
            ..
        } = &mut self.progress;
        let end = if let Some(length) = content_length {
            body_offset.saturating_add(*length)
        } else {
            *scanned = memchr(0, &buffer[*scanned..]).map_or(buffer.len(), |at| *scanned + at);
            *scanned
        };
        if end >= self.max_frame_bytes {
            let limit = self.max_frame_bytes;
            return Err(Error::new(format!(
                "frame exceeds the limit of {limit} bytes (wireFormat.maxFrameSize)"
            )));
        }

        match buffer.get(end) {
            None => return Ok(None),
            Some(0) => {}
            Some(_) => {
                return Err(Error::new(
                    "frame does not end with NUL after `content-length` bytes",
                ));
            }
        }

        let bytes = buffer.split_to(end).freeze();
        buffer.advance(1);
        if end > SMALL_FRAME_BYTES {
            // Otherwise the connection would keep the large allocation for as long as it is open.
            *buffer = BytesMut::from(&buffer[..]);
        }

        self.progress = Progress::default();
        Ok(Some(RawFrame {
            bytes,
            body_offset,
            repaired_head: OnceLock::new(),
        }))
    }

    /// Returns the offset of the body as soon as all headers have arrived.
    fn scan_headers(&mut self, buffer: &mut BytesMut) -> Result<Option<usize>> {
        let Progress {
            scanned,
            line_offset,
            body_offset,
            content_length,
        } = &mut self.progress;
        if *line_offset == 0 {
            skip_separators(buffer);
            if buffer[..] == [0] {
                // The next byte tells a separator from the start of another protocol.
                return Ok(None);
            }
            check_command(buffer)?;
        }

        while body_offset.is_none() {
            let found = memchr2(b'\n', 0, &buffer[*scanned..]).map(|at| *scanned + at);
            *scanned = found.map_or(buffer.len(), |end| end + 1);
            if *scanned >= MAX_HEADER_BYTES {
                return Err(Error::new(format!(
                    "frame headers exceed the limit of {MAX_HEADER_BYTES} bytes"
                )));
            }
            let Some(end) = found else { break };
            if buffer[end] == 0 {
                return Err(Error::new(
                    "frame ends before the blank line that follows the headers",
                ));
            }
            let line = &buffer[std::mem::replace(line_offset, *scanned)..end];
            if matches!(line, b"" | b"\r") {
                *body_offset = Some(*scanned);
            } else if let Some(value) = line.strip_prefix(b"content-length:")
                && content_length.is_none()
            {
                let value = String::from_utf8_lossy(value);
                *content_length = Some(parse_value("content-length", &value, "a number of bytes")?);
            }
        }
        Ok(*body_offset)
    }
}

/// Skips heartbeats, and the surplus NUL and newline with which ActiveMQ-CPP ends a text that
/// includes its terminator.
fn skip_separators(buffer: &mut BytesMut) {
    while matches!(buffer[..], [b'\n' | b'\r', ..] | [0, b'\n', ..]) {
        buffer.advance(1);
    }
}

/// Rejects input that cannot start a frame, without waiting for a NUL that a non-STOMP client may
/// never send.
fn check_command(input: &[u8]) -> Result {
    let length = input
        .iter()
        .take(MAX_COMMAND_BYTES)
        .take_while(|byte| byte.is_ascii_uppercase())
        .count();
    if matches!(
        input[length..],
        [] | [b'\r'] | [b'\n', ..] | [b'\r', b'\n', ..]
    ) {
        return Ok(());
    }
    let found = match detect_protocol(input) {
        Some(protocol) if protocol != "STOMP" => protocol.to_owned(),
        _ => format!("`{}`", excerpt(&String::from_utf8_lossy(&input[..=length]))),
    };
    Err(Error::new(format!(
        "expected a STOMP command, but received {found}"
    )))
}
