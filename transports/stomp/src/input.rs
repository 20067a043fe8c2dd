//! Takes STOMP frames from a socket's read buffer, with or without WebSocket framing.

use bytes::BytesMut;
use corriere_net::ReadHalf;
use corriere_net::driver::{self, Demand, Reader, SMALL_FRAME_BYTES};

use crate::codec::websocket::PayloadDecoder;
use crate::codec::{FrameDecoder, Framing, RawFrame};
use crate::error::{Error, Result};

pub(crate) struct Input {
    pub(crate) reader: Reader,
    pub(crate) frames: FrameDecoder,
    websocket: Option<PayloadDecoder>,
    /// The WebSocket payload that has not been returned as a frame yet.
    payload: BytesMut,
}

impl Input {
    /// Creates an input that accepts only small frames until the client has authenticated.
    pub(crate) fn new(stream: ReadHalf, framing: Framing) -> Self {
        Self {
            reader: Reader::new(stream),
            frames: FrameDecoder::new(SMALL_FRAME_BYTES),
            websocket: (framing == Framing::WebSocket).then(PayloadDecoder::default),
            payload: BytesMut::new(),
        }
    }

    /// Returns the next frame if it has been read completely.
    pub(crate) fn next_buffered(&mut self) -> Result<Option<RawFrame>> {
        let frame = match &mut self.websocket {
            Some(websocket) => {
                websocket.decode(self.reader.buffer(), &mut self.payload)?;
                self.frames.next_frame(&mut self.payload)?
            }
            None => self.frames.next_frame(self.reader.buffer())?,
        };
        if frame.is_some() {
            self.reader.end_frame();
        }
        Ok(frame)
    }

    /// Reads the first frame. Returns `None` if the client disconnects without sending one.
    pub(crate) async fn first_frame(&mut self) -> Result<Option<RawFrame>> {
        loop {
            if let Some(frame) = self.next_buffered()? {
                return Ok(Some(frame));
            }
            let read = if self.is_closed() { Err(driver::Error::Closed) } else { self.reader.read().await };
            if let Err(error) = read {
                return self.check_disconnect(&error).map(|()| None);
            }
        }
    }

    pub(crate) fn demand(&self) -> Demand {
        Demand::Input { assembled: self.payload.len() }
    }

    pub(crate) fn take_ping(&mut self) -> Option<Vec<u8>> {
        self.websocket.as_mut()?.ping.take()
    }

    /// Returns whether the client has sent a WebSocket close frame.
    pub(crate) fn is_closed(&self) -> bool {
        self.websocket.as_ref().is_some_and(|websocket| websocket.is_closed)
    }

    pub(crate) fn free_spare_memory(&mut self) {
        if self.payload.is_empty() {
            self.payload = BytesMut::new();
        }
    }

    /// Drops the incomplete frame of a connection that is closing.
    pub(crate) fn discard_frames(&mut self) {
        self.payload = BytesMut::new();
    }

    /// Returns the error to report to the client, unless the client has disconnected between two frames.
    pub(crate) fn check_disconnect(&mut self, error: &driver::Error) -> Result {
        let partial = if self.websocket.is_some() { &mut self.payload } else { self.reader.buffer() };
        match error {
            // A reset connection is treated like a closed connection.
            driver::Error::Closed | driver::Error::Truncated | driver::Error::Read(_) => {
                if partial.is_empty() {
                    return Ok(());
                }
                Err(Error::new("the connection ended in the middle of a frame"))
            }
            driver::Error::Inactive(_) => Err(Error::new("the client missed its heart-beat")),
            error => Err(Error::new(error.to_string())),
        }
    }
}
