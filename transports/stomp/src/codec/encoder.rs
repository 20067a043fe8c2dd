//! Encodes the broker's frames into an output buffer.

use std::fmt::{self, Display, Write};

use super::frame::Version;
use super::websocket::{self, Control, Data, OpCode};
use crate::error::Error;

/// The way in which STOMP frames are carried on the socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Framing {
    Plain,
    /// The broker sends each STOMP frame as one WebSocket message.
    WebSocket,
}

#[derive(Debug)]
pub(crate) struct Encoder {
    pub(crate) buffer: Vec<u8>,
    /// The STOMP version, which determines how headers are escaped. It stays at 1.0 (no escaping) until the
    /// `CONNECTED` frame has been encoded, because that frame's headers must not be escaped.
    pub(crate) version: Version,
    framing: Framing,
}

impl Encoder {
    pub(crate) fn new(framing: Framing) -> Self {
        Self { buffer: Vec::new(), version: Version::V1_0, framing }
    }

    /// Starts a frame, which the caller must complete with [`FrameBuilder::finish`].
    pub(crate) fn frame(&mut self, command: &str) -> FrameBuilder<'_> {
        let start = self.buffer.len();
        self.buffer.extend_from_slice(command.as_bytes());
        self.buffer.push(b'\n');
        FrameBuilder { encoder: self, start }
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
        self.end_message(self.buffer.len() - 1);
    }

    /// Appends a WebSocket control frame. Does nothing on a plain connection.
    pub(crate) fn control(&mut self, control: Control, payload: &[u8]) {
        if self.framing == Framing::WebSocket {
            let start = self.buffer.len();
            self.buffer.extend_from_slice(payload);
            websocket::insert_header(&mut self.buffer, start, OpCode::Control(control));
        }
    }

    fn end_message(&mut self, start: usize) {
        if self.framing == Framing::WebSocket {
            // Browsers close the connection if a text message is not valid UTF-8.
            let data = if str::from_utf8(&self.buffer[start..]).is_ok() { Data::Text } else { Data::Binary };
            websocket::insert_header(&mut self.buffer, start, OpCode::Data(data));
        }
    }
}

#[must_use = "a frame must be completed with `finish`"]
pub(crate) struct FrameBuilder<'a> {
    encoder: &'a mut Encoder,
    start: usize,
}

impl FrameBuilder<'_> {
    pub(crate) fn header(self, name: &str, value: impl Display) -> Self {
        let Encoder { buffer, version, .. } = self.encoder;
        // Writing to a vector cannot fail.
        let _ = Escaper { buffer, version: *version, is_name: true }.write_str(name);
        buffer.push(b':');
        let _ = write!(Escaper { buffer, version: *version, is_name: false }, "{value}");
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
        buffer.reserve(body.len() + 3 + websocket::MAX_HEADER_BYTES);
        buffer.push(b'\n');
        buffer.extend_from_slice(body);
        buffer.push(0);
        // STOMP allows line feeds between frames, and clients that were written for ActiveMQ wait for one.
        if self.encoder.framing == Framing::Plain {
            buffer.push(b'\n');
        }
        self.encoder.end_message(self.start);
    }
}

/// Escapes a header name or value. Line feeds and NUL bytes are replaced even if the STOMP version defines no
/// escape for them. Otherwise a producer could inject headers or frames into a consumer's connection.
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
