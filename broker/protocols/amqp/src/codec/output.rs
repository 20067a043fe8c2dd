//! The buffer of encoded frames that are waiting to be written to the socket.

use serde::Serialize;

use super::frame::{ACCEPTED, DISPOSITION, FrameKind, HEADER_BYTES, MAX_FRAME_BYTES, TRANSFER};
use super::writer::Writer;
use crate::error::{Condition, Result};

/// An upper bound for the size of a transfer frame without its payload.
const TRANSFER_OVERHEAD_BYTES: usize = 48;

#[derive(Debug)]
pub(crate) struct Output {
    buffer: Vec<u8>,
    max_frame_bytes: usize,
    /// A run of consecutive deliveries that the broker has accepted. A single `disposition` frame
    /// confirms them all.
    accepted: Option<AcceptedRange>,
}

#[derive(Debug)]
struct AcceptedRange {
    channel: u16,
    first: u32,
    last: u32,
}

impl Output {
    pub(crate) fn new() -> Self {
        Self {
            buffer: Vec::new(),
            max_frame_bytes: MAX_FRAME_BYTES,
            accepted: None,
        }
    }

    /// Applies the client's frame size limit, which must be at least `MIN_FRAME_BYTES`.
    pub(crate) fn limit_frame_size(&mut self, bytes: usize) {
        self.max_frame_bytes = bytes.min(MAX_FRAME_BYTES);
    }

    /// Returns the number of bytes that wait behind the write in progress.
    pub(crate) fn backlog(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the encoded frames, for the socket's writer to take.
    pub(crate) fn buffer(&mut self) -> &mut Vec<u8> {
        self.encode_accepted();
        &mut self.buffer
    }

    pub(crate) fn protocol_header(&mut self, kind: FrameKind) {
        self.buffer.extend_from_slice(kind.protocol_header());
    }

    pub(crate) fn heartbeat(&mut self) {
        self.frame(FrameKind::Amqp, 0, |_| ());
    }

    pub(crate) fn performative(
        &mut self,
        channel: u16,
        performative: &impl Serialize,
    ) -> Result<()> {
        self.serialize(FrameKind::Amqp, channel, performative)
    }

    pub(crate) fn sasl(&mut self, body: &impl Serialize) -> Result<()> {
        self.serialize(FrameKind::Sasl, 0, body)
    }

    /// Settles a delivery from the client with the `accepted` outcome.
    pub(crate) fn accept(&mut self, channel: u16, id: u32) {
        match &mut self.accepted {
            Some(range) if range.channel == channel && range.last.checked_add(1) == Some(id) => {
                range.last = id;
            }
            _ => {
                self.encode_accepted();
                self.accepted = Some(AcceptedRange {
                    channel,
                    first: id,
                    last: id,
                });
            }
        }
    }

    /// Appends one transfer frame, and returns the number of bytes of `payload` that fit in the
    /// frame.
    pub(crate) fn transfer(
        &mut self,
        channel: u16,
        handle: u32,
        id: u32,
        is_settled: bool,
        payload: &[u8],
    ) -> usize {
        let count = payload
            .len()
            .min(self.max_frame_bytes - TRANSFER_OVERHEAD_BYTES);
        self.frame(FrameKind::Amqp, channel, |buffer| {
            Writer::new(buffer).described(TRANSFER).list(|fields| {
                fields.uint(handle);
                fields.uint(id);
                fields.binary(&id.to_be_bytes()); // delivery-tag
                fields.uint(0); // message-format
                fields.boolean(is_settled);
                fields.boolean(count < payload.len()); // more
            });
            buffer.extend_from_slice(&payload[..count]);
        });
        count
    }

    fn encode_accepted(&mut self) {
        let Some(AcceptedRange {
            channel,
            first,
            last,
        }) = self.accepted.take()
        else {
            return;
        };
        self.frame(FrameKind::Amqp, channel, |buffer| {
            Writer::new(buffer).described(DISPOSITION).list(|fields| {
                fields.boolean(true); // role: receiver
                fields.uint(first);
                fields.uint(last);
                fields.boolean(true); // settled
                fields.described(ACCEPTED).list(|_| ());
            });
        });
    }

    fn serialize(&mut self, kind: FrameKind, channel: u16, body: &impl Serialize) -> Result<()> {
        let body =
            serde_amqp::to_vec(body).map_err(|error| Condition::INTERNAL_ERROR.error(error))?;
        let (size, limit) = (HEADER_BYTES + body.len(), self.max_frame_bytes);
        if size > limit {
            return Err(Condition::FRAME_SIZE_TOO_SMALL.error(format_args!(
                "response of {size} bytes exceeds the max-frame-size of {limit}"
            )));
        }
        self.encode_accepted();
        self.frame(kind, channel, |buffer| buffer.extend_from_slice(&body));
        Ok(())
    }

    fn frame(&mut self, kind: FrameKind, channel: u16, write_body: impl FnOnce(&mut Vec<u8>)) {
        let (start, [high, low]) = (self.buffer.len(), channel.to_be_bytes());
        self.buffer
            .extend_from_slice(&[0, 0, 0, 0, HEADER_BYTES as u8 / 4, kind as u8, high, low]);
        write_body(&mut self.buffer);
        let size = (self.buffer.len() - start) as u32;
        self.buffer[start..start + 4].copy_from_slice(&size.to_be_bytes());
    }
}
