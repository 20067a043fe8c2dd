//! Takes STOMP frames from a socket's read buffer.

use corriere_broker_net::ReadHalf;
use corriere_broker_net::driver::{self, Reader, SMALL_FRAME_BYTES};

use crate::codec::{FrameDecoder, RawFrame};
use crate::error::{Error, Result};

pub(crate) struct Input {
    pub(crate) reader: Reader,
    pub(crate) frames: FrameDecoder,
}

impl Input {
    /// Creates an input that accepts only small frames until the client has authenticated.
    pub(crate) fn new(stream: ReadHalf) -> Self {
        Self {
            reader: Reader::new(stream),
            frames: FrameDecoder::new(SMALL_FRAME_BYTES),
        }
    }

    /// Returns the next frame if it has been read completely.
    pub(crate) fn next_buffered(&mut self) -> Result<Option<RawFrame>> {
        let frame = self.frames.next_frame(self.reader.buffer())?;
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
            if let Err(error) = self.reader.read().await {
                return self.check_disconnect(&error).map(|()| None);
            }
        }
    }

    /// Returns the error to report to the client, unless the client has disconnected between two
    /// frames.
    pub(crate) fn check_disconnect(&mut self, error: &driver::Error) -> Result {
        match error {
            // A reset connection is treated like a closed connection.
            driver::Error::Closed | driver::Error::Truncated | driver::Error::Read(_) => {
                if self.reader.buffer().is_empty() {
                    return Ok(());
                }
                Err(Error::new("the connection ended in the middle of a frame"))
            }
            driver::Error::Inactive(_) => Err(Error::new("the client missed its heart-beat")),
            error => Err(Error::new(error.to_string())),
        }
    }
}
