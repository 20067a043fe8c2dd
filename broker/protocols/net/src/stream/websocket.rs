//! Presents a WebSocket connection as a byte stream.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use super::websocket_decoder::{Decoder, End};
use super::{Stream, WebSocketMessage};

/// The most payload that is copied for one socket write. A large message stays in the protocol's
/// output, where it is charged to its user.
const MAX_STAGED_BYTES: usize = 32 * 1024;
const NORMAL_CLOSURE: u16 = 1000;
const PROTOCOL_ERROR: u16 = 1002;

/// A connection whose handshake is complete. Reading answers pings and ends at the client's close
/// frame. Shutting down sends a close frame.
#[derive(Debug)]
pub(crate) struct Framed {
    stream: Stream,
    peer: SocketAddr,
    decoder: Decoder,
    first_message: fn(&[u8]) -> WebSocketMessage,
    /// The frames that the socket has not accepted yet.
    staged: Vec<u8>,
    /// The number of payload bytes of the current message that the protocol has yet to write.
    remaining: usize,
    /// Whether the protocol has written and not flushed. The writer then sends the pongs, and keeps
    /// the socket's waker.
    is_writing: bool,
    has_reported_error: bool,
    has_staged_close: bool,
}

impl Framed {
    pub(crate) fn new(
        stream: Stream,
        peer: SocketAddr,
        first_message: fn(&[u8]) -> WebSocketMessage,
    ) -> Self {
        Self {
            stream,
            peer,
            decoder: Decoder::default(),
            first_message,
            staged: Vec::new(),
            remaining: 0,
            is_writing: false,
            has_reported_error: false,
            has_staged_close: false,
        }
    }

    pub(crate) fn inner(&self) -> &Stream {
        &self.stream
    }

    fn stage_header(&mut self, opcode: OpCode, length: usize) {
        // Writing to a vector cannot fail.
        let _ = FrameHeader {
            opcode,
            ..FrameHeader::default()
        }
        .format(length as u64, &mut self.staged);
    }

    fn stage_control(&mut self, control: Control, payload: &[u8]) {
        self.stage_header(OpCode::Control(control), payload.len());
        self.staged.extend_from_slice(payload);
    }

    fn may_start_frame(&self) -> bool {
        self.remaining == 0 && !self.has_staged_close
    }

    /// Answers the latest ping. Call it only when nothing is staged, so that pongs cannot pile up.
    fn stage_pong(&mut self) {
        if self.may_start_frame()
            && let Some(payload) = self.decoder.ping.take()
        {
            self.stage_control(Control::Pong, &payload);
        }
    }

    fn poll_staged(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.staged.is_empty() {
            let count = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.staged))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.staged.drain(..count);
        }
        Poll::Ready(Ok(()))
    }

    /// Writes the staged frames and the pong, and flushes the socket.
    fn poll_output(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_staged(cx))?;
        self.stage_pong();
        ready!(self.poll_staged(cx))?;
        // An idle connection holds no buffer.
        self.staged = Vec::new();
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_writing = true;
        if self.may_start_frame() {
            let (code, reason) = match self.decoder.end {
                Some(End::Invalid(reason)) => (PROTOCOL_ERROR, reason),
                Some(End::Closed) | None => (NORMAL_CLOSURE, ""),
            };
            self.stage_control(
                Control::Close,
                &[&code.to_be_bytes()[..], reason.as_bytes()].concat(),
            );
            self.has_staged_close = true;
        }
        ready!(self.poll_staged(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl AsyncRead for Framed {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        match this.decoder.end {
            Some(End::Closed) => return Poll::Ready(Ok(())),
            Some(End::Invalid(reason)) if !this.has_reported_error => {
                this.has_reported_error = true;
                tracing::warn!(peer = %this.peer, "closing connection: invalid WebSocket frame: {reason}");
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, reason)));
            }
            _ => {}
        }

        let start = buffer.filled().len();
        let read = Pin::new(&mut this.stream).poll_read(cx, buffer)?;
        let input = &mut buffer.filled_mut()[start..];
        let is_at_end = read.is_ready() && input.is_empty();
        // A closing connection reads only to discard its input.
        let length = if this.has_staged_close {
            0
        } else {
            this.decoder.decode(input)
        };
        buffer.set_filled(start + length);
        if !this.is_writing {
            // A write error also fails the protocol's next write.
            let _ = this.poll_output(cx);
        }
        if length > 0 || is_at_end {
            return Poll::Ready(Ok(()));
        }

        if read.is_ready() {
            // Yielding instead of reading on keeps a flood of empty frames from evading the
            // reader's timeouts.
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl AsyncWrite for Framed {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.is_writing = true;
        ready!(this.poll_staged(cx))?;
        this.stage_pong();
        let (total, mut taken) = (bytes.len().min(MAX_STAGED_BYTES), 0);
        while taken < total {
            if this.remaining == 0 {
                let (data, length) = match (this.first_message)(&bytes[taken..]) {
                    WebSocketMessage::Text(length) => (Data::Text, length),
                    WebSocketMessage::Binary(length) => (Data::Binary, length),
                };
                this.remaining = length.clamp(1, bytes.len() - taken);
                this.stage_header(OpCode::Data(data), this.remaining);
            }
            let count = this.remaining.min(total - taken);
            this.staged.extend_from_slice(&bytes[taken..taken + count]);
            this.remaining -= count;
            taken += count;
        }
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_output(cx))?;
        this.is_writing = false;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_close(cx)
    }
}

impl Drop for Framed {
    fn drop(&mut self) {
        // A protocol may just drop the stream when its input ends, but the client still expects a
        // close frame.
        if self.decoder.end.is_some() && !self.has_staged_close {
            let _ = self.poll_close(&mut Context::from_waker(Waker::noop()));
        }
    }
}
