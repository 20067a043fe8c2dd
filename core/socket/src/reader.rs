//! Reads from a socket into a buffer that exists only while the peer is active.

use std::fmt;
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::time::Instant;

use super::error::Error;
use super::limits::{BUFFER_RETENTION, SMALL_FRAME_BYTES};
use super::timer::{Timer, alarm};

/// The least buffer space for a socket read.
const MIN_READ_BYTES: usize = 1024;
/// The size of the first read after an idle period, which uses the stack.
const FIRST_READ_BYTES: usize = 8 * 1024;

/// The read half of a byte stream.
pub type ReadHalf = Box<dyn AsyncRead + Send + Sync + Unpin>;

/// How long a peer may stay silent.
#[derive(Clone, Copy, Debug)]
pub enum IdleTimeout {
    /// The maximum time without any input.
    Bytes(Duration),
    /// The maximum time without a complete frame. See [`Reader::end_frame`].
    Frames(Duration),
}

/// The read half of a connection, with the input that has not been decoded yet.
pub struct Reader {
    stream: ReadHalf,
    buffer: BytesMut,
    /// The buffer space for the next read, which adapts to the size of the previous read. Zero
    /// while no buffer is allocated.
    read_bytes: usize,
    idle_timeout: Option<IdleTimeout>,
    last_read: Instant,
    last_frame: Instant,
    /// Whether a frame has ended since the driver last checked.
    has_ended_frame: bool,
    timer: Timer,
}

/// The reason why [`Reader::poll_read`] has completed.
#[derive(Debug)]
pub enum ReadEvent {
    /// This many bytes have been appended to the buffer.
    Bytes(usize),
    /// The peer is idle, so the reader has freed its empty buffer.
    BufferFreed,
    /// The caller's deadline has passed.
    DeadlineMissed,
}

impl Reader {
    /// Creates a reader without an idle timeout.
    #[must_use]
    pub fn new(stream: ReadHalf) -> Self {
        let now = Instant::now();
        Self {
            stream,
            buffer: BytesMut::new(),
            read_bytes: 0,
            idle_timeout: None,
            last_read: now,
            last_frame: now,
            has_ended_frame: false,
            timer: Timer::default(),
        }
    }

    /// Sets and restarts the idle timeout.
    pub fn set_idle_timeout(&mut self, timeout: Option<IdleTimeout>) {
        self.idle_timeout = timeout;
        self.restart_idle_timeout();
    }

    /// Returns the input. The caller splits complete frames off its front, which copies nothing.
    pub fn buffer(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Records that the caller has taken a complete frame from the buffer, which restarts the
    /// timeouts that apply per frame.
    pub fn end_frame(&mut self) {
        self.last_frame = self.last_read;
        self.has_ended_frame = true;
    }

    /// Appends more input to the buffer, without any memory accounting. Use it in a client or
    /// during a handshake, and the broker's connection driver otherwise.
    ///
    /// This method is cancel safe. Cancelling it does not restart the idle timeout.
    ///
    /// # Errors
    /// Fails at the end of the stream, on an I/O error and after the idle timeout.
    pub async fn read(&mut self) -> Result<(), Error> {
        while !matches!(
            poll_fn(|cx| self.poll_read(cx, usize::MAX, None)).await?,
            ReadEvent::Bytes(_)
        ) {}
        Ok(())
    }

    /// Discards input until the stream ends. Closing a socket with unread input resets it, and the
    /// peer could then miss the last frames. This method is cancel safe.
    pub async fn discard(&mut self) {
        self.free_buffer();
        let _ = tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await;
    }

    /// Returns whether a frame has ended since the previous call.
    pub fn take_ended_frame(&mut self) -> bool {
        std::mem::take(&mut self.has_ended_frame)
    }

    /// Restarts the idle timeout, for a caller that has kept the peer waiting.
    pub fn restart_idle_timeout(&mut self) {
        self.last_read = Instant::now();
        self.last_frame = self.last_read;
    }

    /// Drops the buffered input.
    pub fn free_buffer(&mut self) {
        self.buffer = BytesMut::new();
        self.read_bytes = 0;
    }

    /// Reads at most `max_bytes`. Waiting input takes precedence over every timeout.
    pub fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        max_bytes: usize,
        deadline: Option<Instant>,
    ) -> Poll<Result<ReadEvent, Error>> {
        let Poll::Ready(count) = self.poll_socket(cx, max_bytes).map_err(Error::Read)? else {
            return self.poll_timeouts(cx, deadline);
        };
        if count == 0 {
            return Poll::Ready(Err(if self.buffer.is_empty() {
                Error::Closed
            } else {
                Error::Truncated
            }));
        }
        // The size is capped because a large message body is a slice that keeps the whole
        // allocation alive.
        self.read_bytes = count
            .saturating_mul(2)
            .clamp(MIN_READ_BYTES, SMALL_FRAME_BYTES);
        self.last_read = Instant::now();
        Poll::Ready(Ok(ReadEvent::Bytes(count)))
    }

    fn poll_socket(&mut self, cx: &mut Context<'_>, max_bytes: usize) -> Poll<io::Result<usize>> {
        if self.read_bytes == 0 {
            return self.poll_first_read(cx);
        }
        self.buffer.reserve(self.read_bytes);
        let mut space = (&mut self.buffer).limit(max_bytes);
        pin!(self.stream.read_buf(&mut space)).poll(cx)
    }

    fn poll_first_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut space = [MaybeUninit::uninit(); FIRST_READ_BYTES];
        let mut space = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut space))?;
        self.buffer.extend_from_slice(space.filled());
        Poll::Ready(Ok(space.filled().len()))
    }

    fn poll_timeouts(
        &mut self,
        cx: &mut Context<'_>,
        deadline: Option<Instant>,
    ) -> Poll<Result<ReadEvent, Error>> {
        let inactive = match self.idle_timeout {
            Some(IdleTimeout::Bytes(limit)) => {
                alarm(self.last_read, limit, Err(Error::Inactive(limit)))
            }
            Some(IdleTimeout::Frames(limit)) => {
                alarm(self.last_frame, limit, Err(Error::Inactive(limit)))
            }
            None => None,
        };
        let late = deadline.map(|at| (at, Ok(ReadEvent::DeadlineMissed)));
        let unused = if self.read_bytes > 0 && self.buffer.is_empty() {
            alarm(self.last_read, BUFFER_RETENTION, Ok(ReadEvent::BufferFreed))
        } else {
            None
        };
        let event = ready!(self.timer.poll_earliest(cx, [inactive, late, unused]));
        if matches!(event, Ok(ReadEvent::BufferFreed)) {
            self.free_buffer();
        }
        Poll::Ready(event)
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader")
            .field("buffered", &self.buffer.len())
            .finish_non_exhaustive()
    }
}
