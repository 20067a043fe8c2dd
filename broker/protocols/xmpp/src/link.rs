//! The I/O state that the handshake passes on to the event loop.

use corriere_broker_net::driver::{Reader, Writer};

use crate::decoder::{Decoder, Frame};
use crate::encoder::Encoder;
use crate::error::Result;

/// A client's socket and its codec.
pub(crate) struct Link {
    pub(crate) reader: Reader,
    pub(crate) decoder: Decoder,
    pub(crate) writer: Writer,
    pub(crate) encoder: Encoder,
}

impl Link {
    /// Returns the next frame if it has been read completely.
    pub(crate) fn next_buffered(&mut self) -> Result<Option<Frame>> {
        let frame = self.decoder.next_frame(self.reader.buffer())?;
        if frame.is_some() {
            self.reader.end_frame();
        }
        Ok(frame)
    }
}
