//! Reads STOMP frames from a socket, enforcing memory limits and timeouts.

use std::time::Duration;

use bytes::BufMut;
use corriere_net::{FrameBudget, FrameReservation, ReadHalf, SMALL_FRAME_BYTES};
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, timeout_at};

use crate::codec::websocket::PayloadDecoder;
use crate::codec::{FrameDecoder, Framing, RawFrame};
use crate::error::{Error, Result};

/// The smallest read buffer. It is small so that idle connections are cheap.
const MIN_READ_BYTES: usize = 1024;
/// The time that a client has to finish sending a small frame. `FrameReservation` sets the deadline for a
/// large frame.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Reader {
    stream: ReadHalf,
    websocket: Option<PayloadDecoder>,
    frames: FrameDecoder,
    reservation: FrameReservation,
    /// The buffer space to reserve for the next read, which adapts to the size of the previous read.
    read_bytes: usize,
    inactivity_timeout: Option<Duration>,
    last_read: Instant,
    frame_started: Instant,
}

impl Reader {
    /// Creates a reader that accepts only small frames until the client has authenticated.
    pub(crate) fn new(stream: ReadHalf, framing: Framing, budget: FrameBudget) -> Self {
        Self {
            stream,
            websocket: (framing == Framing::WebSocket).then(PayloadDecoder::default),
            frames: FrameDecoder::new(SMALL_FRAME_BYTES),
            reservation: FrameReservation::new(budget),
            read_bytes: MIN_READ_BYTES,
            inactivity_timeout: None,
            last_read: Instant::now(),
            frame_started: Instant::now(),
        }
    }

    pub(crate) fn set_limits(&mut self, max_frame_bytes: usize, inactivity_timeout: Option<Duration>) {
        self.frames.max_frame_bytes = max_frame_bytes;
        self.inactivity_timeout = inactivity_timeout;
        self.restart_timers();
    }

    /// Restarts the read timeouts, so that the client does not time out because the broker paused reading to
    /// apply backpressure.
    pub(crate) fn restart_timers(&mut self) {
        (self.last_read, self.frame_started) = (Instant::now(), Instant::now());
    }

    /// Returns whether a partly read frame has reserved memory from the shared `FrameBudget`. If so, the
    /// caller must keep reading even under backpressure, so that the memory is released.
    pub(crate) fn is_reading_large_frame(&self) -> bool {
        self.reservation.is_active()
    }

    pub(crate) fn take_ping(&mut self) -> Option<Vec<u8>> {
        self.websocket.as_mut()?.ping.take()
    }

    /// Returns the next frame if it has been read completely.
    pub(crate) fn next_buffered(&mut self) -> Result<Option<RawFrame>> {
        Ok(self.frames.next_frame()?.inspect(|_| {
            self.reservation.release();
            self.frame_started = self.last_read;
        }))
    }

    /// Reads more input after `next_buffered` has returned `None`. Returns `false` if the client has
    /// disconnected. This method is cancel safe.
    pub(crate) async fn fill(&mut self) -> Result<bool> {
        let received = self.frames.buffer.len();
        if received >= SMALL_FRAME_BYTES
            && self.reservation.reserve(self.frames.max_frame_bytes, received).await
        {
            self.last_read = Instant::now();
        }
        let count = match self.deadline() {
            Some((at, reason)) => timeout_at(at, self.read()).await.map_err(|_| Error::new(reason))?,
            None => self.read().await,
        };
        if count == 0 && received > 0 {
            return Err(Error::new("the connection ended in the middle of a frame"));
        }
        self.read_bytes = (count * 2).clamp(MIN_READ_BYTES, SMALL_FRAME_BYTES);
        self.last_read = Instant::now();
        if received == 0 {
            self.frame_started = self.last_read;
        }
        if let Some(websocket) = &mut self.websocket {
            websocket.decode(&mut self.frames.buffer)?;
        }
        Ok(count > 0)
    }

    async fn read(&mut self) -> usize {
        let buffer = match &mut self.websocket {
            Some(websocket) if websocket.is_closed => return 0,
            Some(websocket) => &mut websocket.buffer,
            None => &mut self.frames.buffer,
        };
        buffer.reserve(self.read_bytes);
        // A reset connection is treated like a closed connection.
        self.stream.read_buf(&mut buffer.limit(SMALL_FRAME_BYTES)).await.unwrap_or(0)
    }

    fn deadline(&self) -> Option<(Instant, &'static str)> {
        let received = self.frames.buffer.len();
        let frame = self.reservation.deadline(received).unwrap_or(self.frame_started + FRAME_TIMEOUT);
        let slow = (received > 0).then_some((frame, "the client sent a frame too slowly"));
        let inactive =
            self.inactivity_timeout.map(|limit| (self.last_read + limit, "the client missed its heart-beat"));
        slow.into_iter().chain(inactive).min()
    }

    /// Frees the buffers and the reserved memory, and returns the socket.
    pub(crate) fn into_stream(self) -> ReadHalf {
        self.stream
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slowly_sent_frame_times_out_regardless_of_its_size() {
        for initial_bytes in [0, 200_000] {
            let (mut client, server) = tokio::io::duplex(1 << 20);
            let mut reader = Reader::new(Box::new(server), Framing::Plain, FrameBudget::new(1 << 20));
            reader.set_limits(1 << 20, None);
            tokio::spawn(async move {
                client.write_all(format!("SEND\n\n{}", "x".repeat(initial_bytes)).as_bytes()).await.unwrap();
                for _ in 0..20 {
                    tokio::time::sleep(Duration::from_secs(7)).await;
                    let _ = client.write_all(b"x").await;
                }
            });
            let error = loop {
                assert_eq!(reader.next_buffered(), Ok(None));
                if let Err(error) = reader.fill().await {
                    break error;
                }
            };
            assert_eq!(error.message, "the client sent a frame too slowly");
            assert_eq!(reader.is_reading_large_frame(), initial_bytes > 0);
        }
    }
}
