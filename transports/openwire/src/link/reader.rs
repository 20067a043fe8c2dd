//! Reads commands from a socket.

use std::time::Duration;

use bytes::BufMut;
use corriere_net::{FrameBudget, FrameReservation, SMALL_FRAME_BYTES};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{Instant, timeout_at};

use super::LinkError;
use crate::codec::{FrameDecoder, Structure, WireFormat};

/// The buffer space reserved for the first socket read. It is small so that idle connections are cheap.
const MIN_READ_BYTES: usize = 1024;
/// Maximum buffer space reserved for one socket read. The size is capped because large message bodies are
/// slices of the read buffer, and a single slice keeps the whole allocation alive.
const MAX_READ_BYTES: usize = 64 * 1024;

/// The read half of a connection.
#[derive(Debug)]
pub(crate) struct CommandReader<R> {
    stream: R,
    frames: FrameDecoder,
    format: WireFormat,
    inactivity_timeout: Option<Duration>,
    last_read: Instant,
    /// Number of bytes of buffer space to reserve for the next socket read. The value adapts to the size of
    /// the previous read.
    read_bytes: usize,
    /// The memory reserved for the frame being read, or `None` if this reader has no shared memory budget.
    reservation: Option<FrameReservation>,
}

impl<R: AsyncRead + Unpin> CommandReader<R> {
    /// Creates a reader that uses the initial wire format and accepts frames of up to `maximum` bytes.
    pub(crate) fn new(stream: R, maximum: usize) -> Self {
        Self {
            stream,
            frames: FrameDecoder::new(maximum),
            format: WireFormat::default(),
            inactivity_timeout: None,
            last_read: Instant::now(),
            read_bytes: MIN_READ_BYTES,
            reservation: None,
        }
    }

    /// Sets a shared memory budget for large frames. Reading pauses while the budget is exhausted.
    pub(crate) fn with_budget(self, budget: FrameBudget) -> Self {
        Self { reservation: Some(FrameReservation::new(budget)), ..self }
    }

    /// Switches to the negotiated format and inactivity timeout.
    pub(crate) fn set_format(&mut self, format: WireFormat, inactivity_timeout: Option<Duration>) {
        self.frames.set_maximum(format.maximum_frame_size);
        self.format = format;
        self.inactivity_timeout = inactivity_timeout;
        self.last_read = Instant::now();
    }

    /// Sets the frame size limit, capped at the negotiated maximum.
    pub(crate) fn set_max_frame_size(&mut self, maximum: usize) {
        self.frames.set_maximum(maximum.min(self.format.maximum_frame_size));
    }

    /// Returns whether a large frame is partially read. If so, the caller should finish reading the frame to
    /// free the reserved memory.
    pub(crate) fn is_reading_large_frame(&self) -> bool {
        self.reservation.as_ref().is_some_and(FrameReservation::is_active)
    }

    /// Reads the next structure from the socket.
    ///
    /// This method is cancel safe. Cancelling it does not reset the inactivity timer.
    ///
    /// # Errors
    /// Returns [`LinkError::Closed`] at the end of the stream. Every error is fatal to the connection.
    pub(crate) async fn next(&mut self) -> Result<Structure, LinkError> {
        loop {
            if let Some(structure) = self.next_buffered()? {
                return Ok(structure);
            }
            if let Some(reservation) = &mut self.reservation
                && let Some((size, received)) = self.frames.partial_frame()
                && received >= SMALL_FRAME_BYTES
                && reservation.reserve(size, received).await
            {
                // Time spent waiting for budget does not count as peer inactivity.
                self.last_read = Instant::now();
            }
            let deadline = self.deadline();
            let received = self.frames.partial_frame().map_or(0, |(_, received)| received);
            let max_bytes = self
                .reservation
                .as_ref()
                .map_or(usize::MAX, |reservation| reservation.readable_bytes(received));
            self.frames.reserve(self.read_bytes);
            let mut buffer = self.frames.buffer_mut().limit(max_bytes);
            let read = self.stream.read_buf(&mut buffer);
            let count = match deadline {
                Some((at, error)) => timeout_at(at, read).await.map_err(|_| error)??,
                None => read.await?,
            };
            if count == 0 {
                let is_truncated = self.frames.has_partial_frame();
                return Err(if is_truncated { LinkError::Truncated } else { LinkError::Closed });
            }
            self.read_bytes = count.saturating_mul(2).clamp(MIN_READ_BYTES, MAX_READ_BYTES);
            self.last_read = Instant::now();
        }
    }

    /// Returns the inactivity deadline or the current frame's transfer deadline, whichever is earlier,
    /// together with the error to report if that deadline is missed.
    fn deadline(&self) -> Option<(Instant, LinkError)> {
        let inactive = self.inactivity_timeout.and_then(|limit| {
            Some((self.last_read.checked_add(limit)?, LinkError::InactivityTimeout { limit }))
        });
        let slow = self.reservation.as_ref().and_then(|reservation| {
            let (size, received) = self.frames.partial_frame()?;
            Some((
                reservation.deadline(received)?,
                LinkError::SlowFrame { received, size, rate: reservation.min_rate() },
            ))
        });
        inactive.into_iter().chain(slow).min_by_key(|(at, _)| *at)
    }

    /// Reads and discards input until the end of the stream. Call this before closing the socket: closing
    /// with unread input triggers a TCP reset, which can prevent the peer from reading an error that was just
    /// sent.
    pub(crate) async fn discard(&mut self) {
        self.reservation = None;
        let mut scratch = [0; 4_096];
        while matches!(self.stream.read(&mut scratch).await, Ok(1..)) {}
    }

    /// Returns the buffered bytes that have not been decoded.
    pub(crate) fn buffered(&mut self) -> &[u8] {
        self.frames.buffer_mut()
    }

    #[cfg(test)]
    pub(super) fn buffer_capacity(&mut self) -> usize {
        self.frames.buffer_mut().capacity()
    }

    /// Returns the next structure if it is already buffered, without reading from the socket.
    ///
    /// # Errors
    /// See [`CommandReader::next`].
    pub(crate) fn next_buffered(&mut self) -> Result<Option<Structure>, LinkError> {
        while let Some(frame) = self.frames.next_frame()? {
            if let Some(reservation) = &mut self.reservation {
                reservation.release();
            }
            // Skip null commands.
            if let Some(structure) = self.format.decode(&frame)? {
                return Ok(Some(structure));
            }
        }
        Ok(None)
    }
}
