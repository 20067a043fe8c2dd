//! Per-connection backpressure.
//!
//! Each connection has limits on its in-flight asynchronous sends, its other in-flight commands and its
//! queued responses. The acceptor stops reading from the socket while any limit is exceeded.
//!
//! Non-transacted asynchronous sends never time out, so they can pause reading indefinitely. This slows the
//! producer through TCP backpressure. It can also cause a deadlock, because the acks that would unblock the
//! sends may be waiting on the same socket.
//!
//! To break the deadlock, the acceptor closes a connection that has unacknowledged messages and makes no
//! progress for `stall_timeout`. Before closing, the acceptor processes the acks that the client has already
//! sent.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use corriere_net::SMALL_FRAME_BYTES;
use tokio::sync::Notify;

/// The maximum frame size that applies until the client's `ConnectionInfo` has been accepted. This is also
/// the lowest value allowed for the `wireFormat.maxFrameSize` option.
pub(super) const MAX_HANDSHAKE_FRAME_BYTES: usize = SMALL_FRAME_BYTES;

/// Per-connection limits on in-flight commands, queued responses and pulled messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// Maximum total size of in-flight asynchronous sends from a third-party client. Default: 1 MiB.
    pub max_async_send_bytes: usize,
    /// Maximum total size of in-flight commands, excluding the asynchronous sends that count towards
    /// `max_async_send_bytes`. Default: 16 MiB.
    pub max_request_bytes: usize,
    /// Maximum number of responses and advisories waiting to be written. Default: 4096.
    pub max_queued_responses: usize,
    /// Maximum total number of messages in flight to zero-prefetch consumers, even if they have requested
    /// more. Every consumer is allowed one message in flight regardless of this limit. Default: 512.
    pub max_pulled_messages: usize,
    /// How long the broker waits for blocked asynchronous sends to make progress before it closes the
    /// connection. Default: 30 s.
    ///
    /// The timeout applies only if the blocked sends prevent the broker from reading the client's
    /// acknowledgements.
    pub stall_timeout: Duration,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self {
            max_async_send_bytes: 1024 * 1024,
            max_request_bytes: 16 * 1024 * 1024,
            max_queued_responses: 4_096,
            max_pulled_messages: 512,
            stall_timeout: Duration::from_secs(30),
        }
    }
}

/// Memory held by the in-flight commands of one connection.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    async_send_bytes: usize,
    request_bytes: usize,
}

/// The number of bytes charged to the connection's memory limits for one in-flight command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemoryUsage {
    /// The bytes used by an asynchronous send, for which the client expects no response.
    AsyncSend(usize),
    /// The bytes used by any command other than an asynchronous send.
    Request(usize),
}

impl InFlight {
    pub(super) fn acquire(&mut self, usage: MemoryUsage) {
        match usage {
            MemoryUsage::AsyncSend(bytes) => self.async_send_bytes += bytes,
            MemoryUsage::Request(bytes) => self.request_bytes += bytes,
        }
    }

    pub(super) fn release(&mut self, usage: MemoryUsage) {
        match usage {
            MemoryUsage::AsyncSend(bytes) => self.async_send_bytes -= bytes,
            MemoryUsage::Request(bytes) => self.request_bytes -= bytes,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.async_send_bytes + self.request_bytes
    }

    fn is_over_async_limit(&self, limits: ConnectionLimits) -> bool {
        self.async_send_bytes > limits.max_async_send_bytes
    }

    /// Returns whether the in-flight commands are within `limits`, so that the connection may read more
    /// commands.
    pub(super) fn has_capacity(&self, limits: ConnectionLimits) -> bool {
        !self.is_over_async_limit(limits) && self.request_bytes <= limits.max_request_bytes
    }
}

/// The number of outbox items waiting for the writer task.
#[derive(Debug, Default)]
pub(super) struct WriteBacklog {
    count: AtomicUsize,
    written: Notify,
}

impl WriteBacklog {
    pub(super) fn add(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn remove(&self) {
        self.count.fetch_sub(1, Ordering::Relaxed);
        self.written.notify_one();
    }

    pub(super) fn has_capacity(&self, limits: ConnectionLimits) -> bool {
        self.count.load(Ordering::Relaxed) <= limits.max_queued_responses
    }

    /// Returns whether the backlog is so large that the client must have stopped reading.
    pub(super) fn is_overflowing(&self) -> bool {
        const MAX_ITEMS: usize = 65_536;
        self.count.load(Ordering::Relaxed) > MAX_ITEMS
    }

    /// Waits for the writer task to write an item. Returns immediately if an item has been written since the
    /// last call.
    pub(super) async fn changed(&self) {
        self.written.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acceptor_stops_reading_while_in_flight_commands_exceed_a_memory_limit() {
        let limits = ConnectionLimits {
            max_async_send_bytes: 100,
            max_request_bytes: 1_000,
            ..ConnectionLimits::default()
        };
        let mut in_flight = InFlight::default();
        in_flight.acquire(MemoryUsage::AsyncSend(100));
        assert!(in_flight.has_capacity(limits));
        in_flight.acquire(MemoryUsage::AsyncSend(1));
        assert!(!in_flight.has_capacity(limits) && in_flight.is_over_async_limit(limits));
        in_flight.release(MemoryUsage::AsyncSend(100));
        in_flight.acquire(MemoryUsage::Request(2_000));
        assert!(!in_flight.has_capacity(limits) && !in_flight.is_over_async_limit(limits));
        in_flight.release(MemoryUsage::Request(2_000));
        assert!(in_flight.has_capacity(limits));
    }
}
