//! Removes the WebSocket framing (RFC 6455, section 5) from a client's input, using tungstenite's
//! frame headers.
//!
//! Tungstenite's message API buffers a whole message, even for a client that has not authenticated.
//! This decoder passes payload bytes on as they arrive, and holds at most a header and a control
//! frame.

use std::io::Cursor;

use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Control, Data, OpCode};

const MAX_CONTROL_PAYLOAD_BYTES: u64 = 125;

/// The reason why no more payload follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The client has sent a close frame.
    Closed,
    Invalid(&'static str),
}

/// Extracts the payload from frames. Message boundaries have no meaning for the protocols.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Decoder {
    /// The payload of the latest ping that has not been answered.
    pub(super) ping: Option<Vec<u8>>,
    pub(super) end: Option<End>,
    /// The part of the next header that has arrived.
    header: Vec<u8>,
    /// The number of payload bytes of the current frame that have not arrived yet.
    remaining: u64,
    /// The current frame, if it is a control frame.
    control: Option<(Control, Vec<u8>)>,
    /// The mask, rotated so that its first byte applies to the next payload byte.
    mask: [u8; 4],
    is_fragmented: bool,
}

impl Decoder {
    /// Consumes `bytes`, moves the payload of its data frames to its front, and returns the length
    /// of that payload.
    pub(super) fn decode(&mut self, bytes: &mut [u8]) -> usize {
        let (mut read, mut written) = (0, 0);
        while read < bytes.len() && self.end.is_none() {
            if self.remaining == 0 {
                self.header.push(bytes[read]);
                read += 1;
                self.end = self.parse_header().err().map(End::Invalid);
            } else {
                let count =
                    (bytes.len() - read).min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
                self.unmask(&mut bytes[read..read + count]);
                if let Some((_, payload)) = &mut self.control {
                    payload.extend_from_slice(&bytes[read..read + count]);
                } else {
                    bytes.copy_within(read..read + count, written);
                    written += count;
                }
                read += count;
                self.remaining -= count as u64;
            }
            if self.remaining == 0 {
                match self.control.take() {
                    Some((Control::Ping, payload)) => self.ping = Some(payload),
                    Some((Control::Close, _)) => self.end = Some(End::Closed),
                    _ => {}
                }
            }
        }
        written
    }

    fn unmask(&mut self, payload: &mut [u8]) {
        for (index, byte) in payload.iter_mut().enumerate() {
            *byte ^= self.mask[index % 4];
        }
        self.mask.rotate_left(payload.len() % 4);
    }

    /// Starts the next frame if its header is complete.
    fn parse_header(&mut self) -> Result<(), &'static str> {
        let parsed =
            FrameHeader::parse(&mut Cursor::new(&self.header)).map_err(|_| "unknown opcode")?;
        let Some((header, length)) = parsed else {
            return Ok(());
        };

        self.header.clear();
        self.mask = header.mask.ok_or("the frame is not masked")?;
        if header.rsv1 || header.rsv2 || header.rsv3 {
            return Err("a reserved bit is set");
        }

        match header.opcode {
            OpCode::Control(_) if !header.is_final || length > MAX_CONTROL_PAYLOAD_BYTES => {
                return Err("a control frame is fragmented or too long");
            }
            OpCode::Control(control) => self.control = Some((control, Vec::new())),
            OpCode::Data(data) if (data == Data::Continue) != self.is_fragmented => {
                return Err("fragments are out of order");
            }
            OpCode::Data(_) => self.is_fragmented = !header.is_final,
        }
        self.remaining = length;
        Ok(())
    }
}

/// Fuzzes the decoder that extracts the payload from WebSocket frames. The first byte selects the
/// read size.
///
/// # Panics
/// Panics if the result depends on how the input is split into reads.
pub fn fuzz_websocket(data: &[u8]) {
    let Some((&choice, input)) = data.split_first() else {
        return;
    };
    let decode = |read_bytes: usize| {
        let (mut decoder, mut payload) = (Decoder::default(), Vec::new());
        for chunk in input.to_vec().chunks_mut(read_bytes) {
            let length = decoder.decode(chunk);
            payload.extend_from_slice(&chunk[..length]);
        }
        (decoder, payload)
    };
    assert_eq!(decode(usize::MAX), decode(usize::from(choice) + 1));
}
