//! Encodes the broker's frames into an output buffer.

use std::fmt::{self, Display, Write};

use memchr::{memchr, memmem};

use super::frame::Version;
use crate::error::Error;

/// Returns the first frame or heartbeat in the output of an [`Encoder`].
pub(crate) fn first_frame(output: &[u8]) -> Option<&[u8]> {
    if output.starts_with(b"\n") {
        return output.get(..1);
    }
    let mut end = memmem::find(output, b"\n\n")? + 2;
    let mut lines = output[..end].split(|byte| *byte == b'\n');
    if let Some(length) = lines.find_map(|line| line.strip_prefix(b"content-length:")) {
        end = end.checked_add(str::from_utf8(length).ok()?.parse().ok()?)?;
    }
    output.get(..=end + memchr(0, output.get(end..)?)?)
}

#[derive(Debug)]
pub(crate) struct Encoder {
    pub(crate) buffer: Vec<u8>,
    /// The STOMP version, which determines how headers are escaped. It stays at 1.0 (no escaping)
    /// until the `CONNECTED` frame has been encoded, because that frame's headers must not be
    /// escaped.
    pub(crate) version: Version,
    /// Whether a line feed follows each frame. STOMP allows that, and clients that were written for
    /// ActiveMQ wait for it, except over WebSocket.
    pub(crate) adds_line_feed: bool,
}

impl Encoder {
    pub(crate) fn new() -> Self {
        Self {
            buffer: Vec::new(),
            version: Version::V1_0,
            adds_line_feed: true,
        }
    }

    /// Starts a frame, which the caller must complete with [`FrameBuilder::finish`].
    pub(crate) fn frame(&mut self, command: &str) -> FrameBuilder<'_> {
        self.buffer.extend_from_slice(command.as_bytes());
        self.buffer.push(b'\n');
        FrameBuilder { encoder: self }
    }

    pub(crate) fn receipt(&mut self, id: &str) {
        self.frame("RECEIPT").header("receipt-id", id).finish(b"");
    }

    pub(crate) fn error(&mut self, error: &Error) {
        self.frame("ERROR")
            .optional("version", error.versions)
            .header("message", &error.message)
            .optional("receipt-id", error.receipt.as_ref())
            .header("content-type", "text/plain")
            .header("content-length", error.message.len())
            .finish(error.message.as_bytes());
    }

    pub(crate) fn heartbeat(&mut self) {
        self.buffer.push(b'\n');
    }
}

#[must_use = "a frame must be completed with `finish`"]
pub(crate) struct FrameBuilder<'a> {
    encoder: &'a mut Encoder,
}

impl FrameBuilder<'_> {
    pub(crate) fn header(self, name: &str, value: impl Display) -> Self {
        let Encoder {
            buffer, version, ..
        } = self.encoder;
        // Writing to a vector cannot fail.
        let _ = Escaper {
            buffer,
            version: *version,
            is_name: true,
        }
        .write_str(name);
        buffer.push(b':');
        let _ = write!(
            Escaper {
                buffer,
                version: *version,
                is_name: false
            },
            "{value}"
        );
        buffer.push(b'\n');
        self
    }

    pub(crate) fn optional(self, name: &str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.header(name, value),
            None => self,
        }
    }

    pub(crate) fn finish(self, body: &[u8]) {
        let buffer = &mut self.encoder.buffer;
        buffer.reserve(body.len() + 3);
        buffer.push(b'\n');
        buffer.extend_from_slice(body);
        buffer.push(0);
        if self.encoder.adds_line_feed {
            buffer.push(b'\n');
        }
    }
}

/// Escapes a header name or value. Line feeds and NUL bytes are replaced even if the STOMP version
/// defines no escape for them. Otherwise a producer could inject headers or frames into a
/// consumer's connection.
struct Escaper<'a> {
    buffer: &'a mut Vec<u8>,
    version: Version,
    is_name: bool,
}

impl Write for Escaper<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let (bytes, mut copied) = (text.as_bytes(), 0);
        for (index, byte) in bytes.iter().enumerate() {
            let replacement = match byte {
                b'\n' => "\\n",
                b'\r' if self.version == Version::V1_2 => "\\r",
                b':' if self.version != Version::V1_0 || self.is_name => "\\c",
                b'\\' if self.version != Version::V1_0 => "\\\\",
                0 => "\u{fffd}",
                _ => continue,
            };
            self.buffer.extend_from_slice(&bytes[copied..index]);
            self.buffer.extend_from_slice(replacement.as_bytes());
            copied = index + 1;
        }
        self.buffer.extend_from_slice(&bytes[copied..]);
        Ok(())
    }
}
