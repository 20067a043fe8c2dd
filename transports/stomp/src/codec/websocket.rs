//! WebSocket framing (RFC 6455, section 5), based on tungstenite's frame headers.
//!
//! Tungstenite's message API buffers a whole message, even for a client that has not authenticated. This
//! module passes payload bytes on as they arrive, so the limits of plain STOMP also apply to WebSocket.

use std::io::Cursor;

use bytes::{Buf, BytesMut};
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
pub(crate) use tokio_tungstenite::tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use crate::error::{Error, Result};

/// The maximum size of the header of an unmasked frame.
pub(super) const MAX_HEADER_BYTES: usize = 10;
const MAX_CONTROL_PAYLOAD_BYTES: u64 = 125;
/// The payload of a close frame that reports a normal closure.
pub(crate) const NORMAL_CLOSURE: [u8; 2] = 1000_u16.to_be_bytes();

/// Turns the bytes from `start` to the end of `buffer` into one WebSocket frame.
pub(super) fn insert_header(buffer: &mut Vec<u8>, start: usize, opcode: OpCode) {
    let (header, length) = (FrameHeader { opcode, ..FrameHeader::default() }, (buffer.len() - start) as u64);
    // Writing to a vector cannot fail.
    let _ = header.format(length, buffer);
    buffer[start..].rotate_right(header.len(length));
}

/// Extracts the payload from a client's WebSocket frames. Message boundaries have no meaning for STOMP.
#[derive(Debug, Default)]
pub(crate) struct PayloadDecoder {
    /// The payload of the latest ping that has not been answered.
    pub(crate) ping: Option<Vec<u8>>,
    pub(crate) is_closed: bool,
    /// The number of payload bytes of the current data frame that have not arrived yet.
    remaining: u64,
    /// The mask, rotated so that its first byte applies to the next payload byte.
    mask: [u8; 4],
    is_fragmented: bool,
}

impl PayloadDecoder {
    /// Moves all available payload from `input` to `output`.
    pub(crate) fn decode(&mut self, input: &mut BytesMut, output: &mut BytesMut) -> Result {
        while !input.is_empty() && !self.is_closed {
            if self.remaining > 0 {
                let payload = self.take_payload(input);
                output.extend_from_slice(&payload);
            } else if !self.start_frame(input)? {
                break;
            }
        }
        Ok(())
    }

    fn take_payload(&mut self, input: &mut BytesMut) -> BytesMut {
        let count = input.len().min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        let mut payload = input.split_to(count);
        payload.iter_mut().enumerate().for_each(|(index, byte)| *byte ^= self.mask[index % 4]);
        self.mask.rotate_left(count % 4);
        self.remaining -= count as u64;
        payload
    }

    /// Consumes the header of a data frame, or a whole control frame. Returns `false` if more input is needed.
    fn start_frame(&mut self, input: &mut BytesMut) -> Result<bool> {
        let invalid = |reason: &str| Error::new(format!("invalid WebSocket frame: {reason}"));
        let mut cursor = Cursor::new(&input[..]);
        let parsed = FrameHeader::parse(&mut cursor).map_err(|error| invalid(&error.to_string()))?;
        let Some((header, length)) = parsed else { return Ok(false) };
        let available = cursor.remaining();
        self.mask = header.mask.ok_or_else(|| invalid("the frame is not masked"))?;
        match header.opcode {
            _ if header.rsv1 || header.rsv2 || header.rsv3 => return Err(invalid("a reserved bit is set")),
            OpCode::Control(_) if !header.is_final || length > MAX_CONTROL_PAYLOAD_BYTES => {
                return Err(invalid("a control frame is fragmented or too long"));
            }
            OpCode::Control(_) if (available as u64) < length => return Ok(false),
            OpCode::Control(_) => {}
            OpCode::Data(data) if (data == Data::Continue) != self.is_fragmented => {
                return Err(invalid("fragments are out of order"));
            }
            OpCode::Data(_) => self.is_fragmented = !header.is_final,
        }
        input.advance(input.len() - available);
        self.remaining = length;
        if let OpCode::Control(control) = header.opcode {
            let payload = self.take_payload(input);
            self.is_closed = control == Control::Close;
            if control == Control::Ping {
                self.ping = Some(payload.to_vec());
            }
        }
        Ok(true)
    }
}
