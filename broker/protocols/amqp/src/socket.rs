//! Adapts the connection driver to AMQP's framing.

use std::io;
use std::time::Duration;

use corriere_broker_net::Stream;
use corriere_broker_net::driver::{self, IdleTimeout, Reader, Writer};

use crate::codec::{Frame, FrameKind, Output};
use crate::error::{Condition, Error};
use crate::options::AmqpOptions;

/// The longest interval between heartbeats, which applies even if the client requests none. While
/// flow control suspends reading, a failed write is the only sign that the client has disconnected.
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

impl From<driver::Error> for Disconnect {
    fn from(error: driver::Error) -> Self {
        match error {
            driver::Error::Closed => Self::Io(io::ErrorKind::UnexpectedEof.into()),
            driver::Error::Read(error) | driver::Error::Write(error) => Self::Io(error),
            driver::Error::Truncated => Condition::FRAMING_ERROR
                .error("the last frame is truncated")
                .into(),
            driver::Error::Inactive(_) => Condition::RESOURCE_LIMIT_EXCEEDED
                .error("no complete frame arrived within the idle timeout (wireFormat.idleTimeout)")
                .into(),
            error => Condition::RESOURCE_LIMIT_EXCEEDED.error(error).into(),
        }
    }
}

pub(crate) struct Socket {
    pub(crate) reader: Reader,
    pub(crate) writer: Writer,
}

impl Socket {
    pub(crate) fn new(stream: Stream, options: &AmqpOptions) -> Self {
        // The connection batches its writes, so Nagle's algorithm would only add latency.
        let _ = stream.set_nodelay(true);
        let (read, write) = stream.into_split();
        let mut socket = Self {
            reader: Reader::new(read),
            writer: Writer::new(write),
        };
        socket
            .reader
            .set_idle_timeout(options.idle_timeout.map(IdleTimeout::Frames));
        socket.set_heartbeat_interval(MAX_HEARTBEAT_INTERVAL);
        socket
    }

    pub(crate) fn set_heartbeat_interval(&mut self, interval: Duration) {
        self.writer
            .set_heartbeat_interval(Some(interval.min(MAX_HEARTBEAT_INTERVAL)));
    }

    /// Returns the next frame that has already been read, skipping heartbeats.
    pub(crate) fn buffered_frame(&mut self, kind: FrameKind) -> Result<Option<Frame>, Error> {
        while let Some(frame) = Frame::split(self.reader.buffer(), kind)? {
            self.reader.end_frame();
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
                None => self.reader.read().await?,
            }
        }
    }

    /// Reads a protocol header. Returns `None` if it requests an unsupported protocol or version.
    pub(crate) async fn protocol_header(&mut self) -> Result<Option<FrameKind>, Disconnect> {
        let length = FrameKind::Amqp.protocol_header().len();
        while self.reader.buffer().len() < length {
            self.reader.read().await?;
        }
        let header = self.reader.buffer().split_to(length);
        Ok([FrameKind::Amqp, FrameKind::Sasl]
            .into_iter()
            .find(|kind| header[..] == kind.protocol_header()[..]))
    }

    pub(crate) async fn flush(&mut self, output: &mut Output) -> Result<(), Disconnect> {
        Ok(self.writer.flush(output.buffer()).await?)
    }

    /// Writes the remaining output and closes the socket.
    pub(crate) async fn close(self, output: &mut Output, linger: Duration) {
        driver::close(
            self.reader,
            self.writer,
            std::mem::take(output.buffer()),
            linger,
        )
        .await;
    }
}
