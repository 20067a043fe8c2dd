//! Encodes commands into a socket's write buffer.

use std::collections::VecDeque;
use std::time::Duration;

use corriere_socket::{WriteEvent, WriteHalf, Writer};

use super::{LinkError, Outbox};
use crate::codec::structures::KeepAliveInfo;
use crate::codec::{EncodeError, Structure, WireFormat};

/// The buffer is flushed once it reaches this size.
const FLUSH_THRESHOLD_BYTES: usize = 64 * 1024;

/// The write half of a connection.
#[derive(Debug)]
pub struct CommandWriter {
    pub socket: Writer,
    /// Encoded frames waiting to be flushed.
    pub output: Vec<u8>,
    format: WireFormat,
}

/// An item that [`drain_outbox`] can write.
pub trait OutboxItem {
    /// Returns the size of the message that the item delivers to a consumer, or zero. The writer
    /// reserves this much memory before it encodes the item.
    fn message_bytes(&self) -> usize {
        0
    }
}

impl OutboxItem for Structure {}

impl CommandWriter {
    /// Creates a writer that uses the initial wire format, which applies until negotiation
    /// completes.
    pub fn new(stream: WriteHalf) -> Self {
        Self {
            socket: Writer::new(stream),
            output: Vec::new(),
            format: WireFormat::default(),
        }
    }

    pub fn format(&self) -> WireFormat {
        self.format
    }

    pub(crate) fn set_format(&mut self, format: WireFormat) {
        self.format = format;
    }

    /// Encodes a structure into the write buffer.
    ///
    /// # Errors
    /// Fails if the structure cannot be encoded or is too large. The writer remains usable.
    pub fn put(&mut self, structure: &Structure) -> Result<(), EncodeError> {
        self.format.encode(structure, &mut self.output)
    }

    /// Writes the buffer to the socket.
    pub async fn flush(&mut self) -> Result<(), LinkError> {
        Ok(self.socket.flush(&mut self.output).await?)
    }

    /// Writes the buffer and shuts down the write half of the socket.
    pub async fn shutdown(&mut self) -> Result<(), LinkError> {
        Ok(self.socket.shutdown(&mut self.output).await?)
    }

    /// Waits for the next event of the socket, and encodes a keep-alive if one is due. This method
    /// is cancel safe.
    async fn advance(&mut self) -> Result<(), LinkError> {
        if self.socket.next(&mut self.output).await? == WriteEvent::HeartbeatDue {
            self.put(&KeepAliveInfo::default().into())?;
        }
        Ok(())
    }
}

/// Writes the items in `outbox` to the socket until the outbox is closed and empty. The `put`
/// callback encodes each item. Sends a keep-alive whenever nothing has been written for the
/// `keep_alive` interval.
///
/// # Errors
/// Returns the first error from `put` or the socket.
pub async fn drain_outbox<T: OutboxItem>(
    outbox: &Outbox<T>,
    writer: &mut CommandWriter,
    keep_alive: Option<Duration>,
    mut put: impl FnMut(T, &mut CommandWriter) -> Result<(), LinkError>,
) -> Result<(), LinkError> {
    writer.socket.set_heartbeat_interval(keep_alive);
    let mut batch = VecDeque::new();
    loop {
        tokio::select! {
            biased;
            has_items = outbox.take(&mut batch) => if !has_items {
                return Ok(());
            },
            result = writer.advance() => result?,
        }
        let has_deliveries = batch.iter().any(|item| item.message_bytes() > 0);
        while let Some(item) = batch.pop_front() {
            while !writer.socket.try_reserve(item.message_bytes()) {
                writer.advance().await?;
            }
            put(item, writer)?;
            if writer.output.len() >= FLUSH_THRESHOLD_BYTES {
                writer.flush().await?;
            }
        }
        writer.flush().await?;
        // Let the other ready connections add their messages. Each would otherwise hand its thread
        // to this task, which would then make a system call for every message.
        if has_deliveries {
            tokio::task::yield_now().await;
        }
    }
}
