//! Writes encoded frames in batches.

use std::io;
use std::time::Duration;

use corriere_net::{CLOSE_LINGER, ReadHalf, WriteHalf};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep_until, timeout};

use crate::codec::websocket::{Control, NORMAL_CLOSURE};
use crate::codec::{Encoder, Framing};

/// The maximum capacity that the write buffer keeps after a batch of frames has been written.
const MAX_RETAINED_BYTES: usize = 256 * 1024;

pub(crate) struct Writer {
    stream: WriteHalf,
    /// Encodes and buffers the frames for the next batch to be written.
    pub(crate) encoder: Encoder,
    /// The period without output after which a heartbeat is written.
    pub(crate) heartbeat: Option<Duration>,
    batch: Vec<u8>,
    written: usize,
    last_write: Instant,
    has_failed: bool,
}

impl Writer {
    pub(crate) fn new(stream: WriteHalf, framing: Framing) -> Self {
        let (encoder, last_write) = (Encoder::new(framing), Instant::now());
        Self {
            stream,
            encoder,
            heartbeat: None,
            batch: Vec::new(),
            written: 0,
            last_write,
            has_failed: false,
        }
    }

    /// Returns whether the previous batch has been written successfully.
    pub(crate) fn is_idle(&self) -> bool {
        self.batch.is_empty() && !self.has_failed
    }

    /// Moves the encoder's buffered frames into a new batch for `advance` to write. Does nothing if the
    /// previous batch is still being written.
    pub(crate) fn start_batch(&mut self) {
        if self.batch.is_empty() {
            std::mem::swap(&mut self.batch, &mut self.encoder.buffer);
        }
    }

    /// Writes the current batch. If there is no batch, waits until a heartbeat is due and encodes the
    /// heartbeat. This method is cancel safe.
    ///
    /// After a write has failed, all output is discarded. The connection stays open, because the client may
    /// have sent messages that the broker has not read yet.
    pub(crate) async fn advance(&mut self) {
        if self.batch.is_empty() {
            let Some(interval) = self.heartbeat else { return std::future::pending().await };
            sleep_until(self.last_write + interval).await;
            return self.encoder.heartbeat();
        }
        self.has_failed = self.has_failed || self.write_batch().await.is_err();
        self.batch.clear();
        self.batch.shrink_to(MAX_RETAINED_BYTES);
        (self.written, self.last_write) = (0, Instant::now());
    }

    async fn write_batch(&mut self) -> io::Result<()> {
        while self.written < self.batch.len() {
            match self.stream.write(&self.batch[self.written..]).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => self.written += count,
            }
        }
        self.stream.flush().await
    }

    /// Writes all encoded frames. This method is cancel safe.
    pub(crate) async fn flush(&mut self) {
        while !self.batch.is_empty() || !self.encoder.buffer.is_empty() {
            self.start_batch();
            self.advance().await;
        }
    }

    /// Writes all encoded frames and closes the socket. Gives up after [`CLOSE_LINGER`].
    pub(crate) async fn close(mut self, mut input: ReadHalf) {
        self.encoder.control(Control::Close, &NORMAL_CLOSURE);
        let close = async {
            self.flush().await;
            self.stream.shutdown().await?;
            // Closing a socket with unread input resets it, and the client could then miss the last frames.
            tokio::io::copy(&mut input, &mut tokio::io::sink()).await
        };
        let _ = timeout(CLOSE_LINGER, close).await;
    }
}
