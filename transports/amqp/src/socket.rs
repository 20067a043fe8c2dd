//! Reads frames from a socket and writes the output buffer to it.

use std::io;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use corriere_net::{
    CLOSE_LINGER, FrameBudget, FrameReservation, ReadHalf, SMALL_FRAME_BYTES, Stream, WriteHalf,
};
use futures_util::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::codec::{Frame, FrameKind, MAX_FRAME_BYTES, Output};
use crate::error::{Condition, Error};
use crate::options::AmqpOptions;

/// The initial and minimum buffer space for a socket read. It is small so that idle connections use little
/// memory.
const MIN_READ_BYTES: usize = 1024;
/// The longest interval between heartbeats, which applies even if the client requests none. While flow
/// control suspends reading, a failed write is the only sign that the client has disconnected.
const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

/// The reason why a connection ends without a `close` frame from the client.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Disconnect {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The broker closes the connection and reports this error to the client.
    #[error(transparent)]
    Amqp(#[from] Error),
}

pub(crate) struct Socket {
    pub(crate) reader: SocketReader,
    pub(crate) writer: SocketWriter,
}

impl Socket {
    pub(crate) fn new(stream: Stream, budget: FrameBudget, options: &AmqpOptions) -> Self {
        // The connection batches its writes, so Nagle's algorithm would only add latency.
        let _ = stream.set_nodelay(true);
        let (read, write) = stream.into_split();
        Self {
            reader: SocketReader {
                stream: read,
                input: BytesMut::new(),
                read_bytes: MIN_READ_BYTES,
                options: options.clone(),
                idle_since: None,
                reservation: FrameReservation::new(budget),
            },
            writer: SocketWriter {
                stream: write,
                needs_flush: false,
                last_write: Instant::now(),
                heartbeat_interval: MAX_HEARTBEAT_INTERVAL,
            },
        }
    }

    /// Writes the remaining output and closes the socket.
    pub(crate) async fn close(mut self, output: &mut Output) {
        let write = async {
            self.writer.write_all(output).await?;
            self.writer.stream.shutdown().await
        };
        // Closing with unread input causes a TCP reset, which can prevent the client from reading the error.
        let discard = async { tokio::io::copy(&mut self.reader.stream, &mut tokio::io::sink()).await };
        let _ = timeout(CLOSE_LINGER, async { tokio::try_join!(write, discard) }).await;
    }
}

pub(crate) struct SocketReader {
    stream: ReadHalf,
    input: BytesMut,
    /// The buffer space to reserve for the next read, which adapts to the size of the previous read.
    read_bytes: usize,
    options: AmqpOptions,
    /// The time at which the reader began to wait for the next frame.
    idle_since: Option<Instant>,
    /// The memory reserved for this connection's partially received messages. It comes from a budget that all
    /// connections share.
    reservation: FrameReservation,
}

impl SocketReader {
    /// Reads more input. `incomplete_bytes` is the size of the messages whose last frame has not arrived yet.
    /// This method is cancel safe.
    pub(crate) async fn read(&mut self, incomplete_bytes: usize) -> Result<(), Disconnect> {
        if incomplete_bytes >= SMALL_FRAME_BYTES
            && self.reservation.reserve(self.options.max_message_bytes, incomplete_bytes).await
        {
            self.reset_idle_timer();
        }
        let idle_since = *self.idle_since.get_or_insert_with(Instant::now);
        let idle = self.options.idle_timeout.and_then(|limit| idle_since.checked_add(limit));
        let idle =
            idle.map(|at| (at, "no complete frame arrived within the idle timeout (wireFormat.idleTimeout)"));
        let slow = self
            .reservation
            .deadline(incomplete_bytes)
            .map(|at| (at, "a large message is arriving too slowly"));

        self.input.reserve(self.read_bytes);
        let mut buffer = (&mut self.input).limit(MAX_FRAME_BYTES);
        let read = self.stream.read_buf(&mut buffer);
        let count = match idle.into_iter().chain(slow).min() {
            Some((at, reason)) => {
                timeout_at(at, read).await.map_err(|_| Condition::RESOURCE_LIMIT_EXCEEDED.error(reason))??
            }
            None => read.await?,
        };
        self.read_bytes = (count * 2).clamp(MIN_READ_BYTES, MAX_FRAME_BYTES);
        match count {
            0 if self.input.is_empty() => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            0 => Err(Condition::FRAMING_ERROR.error("the last frame is truncated").into()),
            _ => Ok(()),
        }
    }

    /// Returns the next frame that has already been read, skipping heartbeats.
    pub(crate) fn buffered_frame(&mut self, kind: FrameKind) -> Result<Option<Frame>, Error> {
        while let Some(frame) = Frame::split(&mut self.input, kind)? {
            self.reset_idle_timer();
            if !frame.body.is_empty() {
                return Ok(Some(frame));
            }
        }
        Ok(None)
    }

    pub(crate) async fn frame(&mut self, kind: FrameKind) -> Result<Frame, Disconnect> {
        loop {
            match self.buffered_frame(kind)? {
                Some(frame) => return Ok(frame),
                None => self.read(0).await?,
            }
        }
    }

    /// Reads a protocol header. Returns `None` if it requests an unsupported protocol or version.
    pub(crate) async fn protocol_header(&mut self) -> Result<Option<FrameKind>, Disconnect> {
        let length = FrameKind::Amqp.protocol_header().len();
        while self.input.len() < length {
            self.read(0).await?;
        }
        let header = self.input.split_to(length);
        Ok([FrameKind::Amqp, FrameKind::Sasl]
            .into_iter()
            .find(|kind| header[..] == kind.protocol_header()[..]))
    }

    pub(crate) fn reset_idle_timer(&mut self) {
        self.idle_since = None;
    }

    pub(crate) fn holds_budget(&self) -> bool {
        self.reservation.is_active()
    }

    pub(crate) fn release_budget(&mut self) {
        self.reservation.release();
    }
}

pub(crate) struct SocketWriter {
    stream: WriteHalf,
    needs_flush: bool,
    last_write: Instant,
    heartbeat_interval: Duration,
}

impl SocketWriter {
    pub(crate) fn set_heartbeat_interval(&mut self, interval: Duration) {
        self.heartbeat_interval = interval.min(MAX_HEARTBEAT_INTERVAL);
    }

    /// Writes part of `output`. If there is nothing to write, waits until a heartbeat is due and appends the
    /// heartbeat to `output`. This method is cancel safe.
    pub(crate) async fn write(&mut self, output: &mut Output) -> io::Result<()> {
        if !output.unwritten().is_empty() {
            match self.stream.write(output.unwritten()).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => output.advance(count),
            }
            (self.needs_flush, self.last_write) = (true, Instant::now());
            return Ok(());
        }
        if self.needs_flush {
            self.stream.flush().await?;
            self.needs_flush = false;
        }
        sleep_until(self.last_write + self.heartbeat_interval).await;
        output.heartbeat();
        Ok(())
    }

    /// Writes part of `output` without waiting. Returns `false` if the socket is not ready.
    pub(crate) fn try_write(&mut self, output: &mut Output) -> io::Result<bool> {
        Ok(self.write(output).now_or_never().transpose()?.is_some())
    }

    pub(crate) async fn write_all(&mut self, output: &mut Output) -> io::Result<()> {
        while !output.unwritten().is_empty() {
            self.write(output).await?;
        }
        self.stream.flush().await
    }
}
