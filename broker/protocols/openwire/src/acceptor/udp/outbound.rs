//! Splits the acceptor's output into numbered datagrams, and keeps them until the client has them.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};
use corriere_activemq::structures::{ExceptionResponse, JavaException, Throwable};

use super::datagram::{self, DATAGRAM_BYTES, FRAGMENT_HEADER_BYTES, WIRE_FORMAT_INFO};
use super::encode;

/// The number of unconfirmed datagrams. They must fit in the client's default socket buffer.
pub(super) const WINDOW: usize = 16;

/// What the start of the pending output is.
#[derive(Clone, Copy, Debug)]
enum Position {
    FrameStart,
    /// This many bytes remain to be sent as fragments.
    Fragmenting(usize),
    /// This many bytes belong to a frame that has been replaced.
    Skipping(usize),
}

/// The broker's half of a connection.
#[derive(Debug)]
pub(super) struct Outbound {
    /// The output that is not yet in a datagram.
    pub(super) pending: BytesMut,
    /// The acceptor's `WireFormatInfo`, which has no sequence number.
    pub(super) wire_format: Option<Bytes>,
    /// The sequence number of the first datagram that the client has not confirmed.
    pub(super) oldest: u32,
    pub(super) unconfirmed: VecDeque<Bytes>,
    position: Position,
}

impl Outbound {
    pub(super) fn new() -> Self {
        Self {
            pending: BytesMut::new(),
            wire_format: None,
            oldest: 1,
            unconfirmed: VecDeque::new(),
            position: Position::FrameStart,
        }
    }

    pub(super) fn next_id(&self) -> u32 {
        self.oldest + self.unconfirmed.len() as u32
    }

    /// Forgets the datagrams before `expected`, which must be between `oldest` and the next id.
    pub(super) fn confirm(&mut self, expected: u32) {
        self.unconfirmed.drain(..(expected - self.oldest) as usize);
        self.oldest = expected;
    }

    /// Numbers a frame that fits in a datagram, and sends it even if the window is full.
    pub(super) fn send(&mut self, frame: Vec<u8>, transmit: &mut Vec<Bytes>) {
        let bytes = Bytes::from(datagram::numbered(frame, self.next_id()));
        transmit.push(bytes.clone());
        self.unconfirmed.push_back(bytes);
    }

    /// Sends as much pending output as the window allows.
    pub(super) fn fill_window(&mut self, transmit: &mut Vec<Bytes>) {
        while self.unconfirmed.len() < WINDOW && !self.pending.is_empty() {
            match self.position {
                Position::FrameStart => {
                    let Some(size) = datagram::frame_bytes(&self.pending) else {
                        return;
                    };
                    if self.pending.len() < size.min(DATAGRAM_BYTES) {
                        return;
                    }
                    self.start_frame(size, transmit);
                }
                Position::Fragmenting(rest) => {
                    let count = rest.min(DATAGRAM_BYTES - FRAGMENT_HEADER_BYTES);
                    let Some(data) = self.pending.get(..count) else {
                        return;
                    };
                    let fragment = datagram::fragment(0, data, count == rest);
                    self.pending.advance(count);
                    self.send(fragment, transmit);
                    self.position = if count == rest {
                        Position::FrameStart
                    } else {
                        Position::Fragmenting(rest - count)
                    };
                }
                Position::Skipping(rest) => {
                    let count = rest.min(self.pending.len());
                    self.pending.advance(count);
                    self.position = if count == rest {
                        Position::FrameStart
                    } else {
                        Position::Skipping(rest - count)
                    };
                }
            }
        }
    }

    fn start_frame(&mut self, size: usize, transmit: &mut Vec<Bytes>) {
        if size <= DATAGRAM_BYTES {
            let frame = self.pending[..size].to_vec();
            self.pending.advance(size);
            if frame.get(4) == Some(&WIRE_FORMAT_INFO) {
                self.wire_format = Some(frame.into());
            } else {
                self.send(frame, transmit);
            }
        } else if datagram::is_response(&self.pending) {
            // The client matches responses to requests before it joins fragments, so it would wait
            // forever.
            let reason = format!(
                "the response of {size} bytes does not fit in a UDP datagram; use `tcp://`"
            );
            let error = ExceptionResponse {
                correlation_id: datagram::number_at(&self.pending, 10).unwrap_or_default() as i32,
                exception: Some(Throwable::new(JavaException::Jms, reason)),
                ..ExceptionResponse::default()
            };
            self.send(encode(error), transmit);
            self.position = Position::Skipping(size);
        } else {
            self.position = Position::Fragmenting(size);
        }
    }
}
