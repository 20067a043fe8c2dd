//! Writes commands to a socket.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::{LinkError, Outbox};
use crate::codec::structures::KeepAliveInfo;
use crate::codec::{EncodeError, Structure, WireFormat};

/// The buffer is flushed once it reaches this size.
const FLUSH_THRESHOLD_BYTES: usize = 64 * 1024;

/// The write half of a connection.
#[derive(Debug)]
pub(crate) struct CommandWriter<W> {
    stream: W,
    format: WireFormat,
    /// Encoded frames waiting to be flushed.
    bytes: Vec<u8>,
}

impl<W: AsyncWrite + Unpin> CommandWriter<W> {
    /// Creates a writer that uses the initial wire format, which applies until negotiation completes.
    pub(crate) fn new(stream: W) -> Self {
        Self { stream, format: WireFormat::default(), bytes: Vec::new() }
    }

    pub(crate) fn set_format(&mut self, format: WireFormat) {
        self.format = format;
    }

    /// Encodes a structure into the write buffer.
    ///
    /// # Errors
    /// Fails if the structure cannot be encoded or is too large. The writer remains usable.
    pub(crate) fn put(&mut self, structure: &Structure) -> Result<(), EncodeError> {
        self.format.encode(structure, &mut self.bytes)
    }

    /// Writes the buffer to the socket. Not cancel safe: a partial write corrupts the stream.
    pub(crate) async fn flush(&mut self) -> Result<(), LinkError> {
        self.stream.write_all(&self.bytes).await?;
        self.bytes.clear();
        // A full batch exceeds the threshold, so a tighter limit would reallocate for every batch.
        self.bytes.shrink_to(4 * FLUSH_THRESHOLD_BYTES);
        self.stream.flush().await?;
        Ok(())
    }

    /// Shuts down the write half of the socket.
    pub(crate) async fn shutdown(&mut self) -> Result<(), LinkError> {
        Ok(self.stream.shutdown().await?)
    }
}

/// Writes the items in `outbox` to the socket until the outbox is closed and empty. The `put` callback
/// encodes each item. Sends a keep-alive whenever no item has been queued for the `keep_alive` interval.
///
/// # Errors
/// Returns the first error from `put` or the socket.
pub(crate) async fn drain_outbox<T, W: AsyncWrite + Unpin>(
    outbox: &Outbox<T>,
    writer: &mut CommandWriter<W>,
    keep_alive: Option<Duration>,
    mut put: impl FnMut(T, &mut CommandWriter<W>) -> Result<(), LinkError>,
) -> Result<(), LinkError> {
    let mut batch = VecDeque::new();
    loop {
        let has_items = match keep_alive {
            Some(interval) => timeout(interval, outbox.take(&mut batch)).await.ok(),
            None => Some(outbox.take(&mut batch).await),
        };
        match has_items {
            Some(true) => {}
            Some(false) => return Ok(()),
            None => writer.put(&KeepAliveInfo::default().into())?,
        }
        while let Some(item) = batch.pop_front() {
            put(item, writer)?;
            if writer.bytes.len() >= FLUSH_THRESHOLD_BYTES {
                writer.flush().await?;
            }
        }
        writer.flush().await?;
    }
}
