//! Decodes the commands in a socket's read buffer.

use std::time::Duration;

use corriere_socket::{IdleTimeout, ReadHalf, Reader};

use super::LinkError;
use crate::codec::{Structure, WireFormat, complete_frame_size, split_frame};

/// The read half of a connection.
#[derive(Debug)]
pub struct CommandReader {
    pub socket: Reader,
    format: WireFormat,
    max_frame_bytes: usize,
    last_frame_bytes: usize,
}

impl CommandReader {
    /// Creates a reader that uses the initial wire format and accepts frames of up to
    /// `max_frame_bytes`.
    pub fn new(stream: ReadHalf, max_frame_bytes: usize) -> Self {
        Self {
            socket: Reader::new(stream),
            format: WireFormat::default(),
            max_frame_bytes,
            last_frame_bytes: 0,
        }
    }

    /// Switches to the negotiated format and inactivity timeout.
    pub(crate) fn set_format(&mut self, format: WireFormat, inactivity_timeout: Option<Duration>) {
        self.format = format;
        self.max_frame_bytes = format.maximum_frame_size;
        self.socket
            .set_idle_timeout(inactivity_timeout.map(IdleTimeout::Bytes));
    }

    /// Sets the frame size limit, capped at the negotiated maximum.
    pub fn set_max_frame_size(&mut self, maximum: usize) {
        self.max_frame_bytes = maximum.min(self.format.maximum_frame_size);
    }

    /// Returns the encoded size of the structure that was returned last.
    pub fn last_frame_bytes(&self) -> usize {
        self.last_frame_bytes
    }

    /// Returns whether [`CommandReader::next_buffered`] has no frame to process.
    pub fn needs_input(&mut self) -> bool {
        complete_frame_size(self.socket.buffer(), self.max_frame_bytes) == Ok(None)
    }

    /// Reads the next structure from the socket, without backpressure.
    ///
    /// This method is cancel safe. Cancelling it does not reset the inactivity timer.
    ///
    /// # Errors
    /// Returns [`LinkError::Closed`] at the end of the stream. Every error is fatal to the
    /// connection.
    pub async fn next(&mut self) -> Result<Structure, LinkError> {
        loop {
            if let Some(structure) = self.next_buffered()? {
                return Ok(structure);
            }
            self.socket.read().await?;
        }
    }

    /// Returns the next structure if it is already buffered, without reading from the socket.
    ///
    /// # Errors
    /// See [`CommandReader::next`].
    pub fn next_buffered(&mut self) -> Result<Option<Structure>, LinkError> {
        while let Some(frame) = split_frame(self.socket.buffer(), self.max_frame_bytes)? {
            self.socket.end_frame();
            self.last_frame_bytes = frame.len();
            // Skip null commands.
            if let Some(structure) = self.format.decode(&frame)? {
                return Ok(Some(structure));
            }
        }
        Ok(None)
    }
}
