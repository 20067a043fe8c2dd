//! Writes encoded frames to a socket in batches.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use std::{fmt, io, mem};

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;

use super::budget::{OutputBudget, OutputMeter};
use super::error::Error;
use super::limits::{BUFFER_RETENTION, UNMETERED_BYTES, metered};
use super::timer::{Timer, alarm};

/// The capacity that a buffer keeps between batches. A tighter limit would reallocate for every
/// full batch.
const MAX_RETAINED_BYTES: usize = 256 * 1024;
/// The smallest batch that shows that the peer accepts messages. Heartbeats and flow control frames
/// are smaller.
const MIN_PROGRESS_BYTES: usize = 256;

/// The write half of a byte stream. Written bytes may stay buffered until the caller flushes them.
pub type WriteHalf = Box<dyn AsyncWrite + Send + Sync + Unpin>;

/// The write half of a connection.
///
/// The protocol appends frames to its own `Vec<u8>`, called `output`, and passes it to each call.
/// When the previous batch has been written, the writer takes all of `output` as the next batch by
/// swapping buffers.
pub struct Writer {
    stream: WriteHalf,
    batch: Vec<u8>,
    /// The number of bytes of `batch` that the socket has accepted.
    written: usize,
    has_failed: bool,
    heartbeat_interval: Option<Duration>,
    last_batch: Instant,
    write_count: u64,
    /// Boxed and created on demand, because most connections never write a large message.
    memory: Option<Box<Memory>>,
    budget: Option<(Box<dyn OutputBudget>, Duration)>,
    timer: Timer,
}

/// The memory of the large messages that are being written.
struct Memory {
    meter: Box<dyn OutputMeter>,
    stall_timeout: Duration,
    /// The size of the messages that the protocol has been allowed to encode since the last poll.
    claimed: usize,
    /// The size of the message for which the protocol is waiting, or zero.
    wanted: usize,
    /// See [`Writer::set_held_bytes`].
    held: usize,
    last_progress: Instant,
}

/// The reason why [`Writer::next`] has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteEvent {
    /// A batch has been written, or [`Writer::try_reserve`] is worth calling again.
    Writable,
    /// Nothing has been written for the heartbeat interval. The protocol must append a heartbeat to
    /// its output.
    HeartbeatDue,
}

enum Alarm {
    Heartbeat,
    FreeBuffers,
    Stall,
}

impl Writer {
    /// Creates a writer without heartbeats or memory accounting.
    #[must_use]
    pub fn new(stream: WriteHalf) -> Self {
        Self {
            stream,
            batch: Vec::new(),
            written: 0,
            has_failed: false,
            heartbeat_interval: None,
            last_batch: Instant::now(),
            write_count: 0,
            memory: None,
            budget: None,
            timer: Timer::default(),
        }
    }

    /// Sets the time without output after which a heartbeat is due.
    pub fn set_heartbeat_interval(&mut self, interval: Option<Duration>) {
        self.heartbeat_interval = interval;
    }

    /// Charges large messages to `budget` from now on. The writer fails if the peer reads nothing
    /// for `stall_timeout` while other connections wait for that memory.
    pub fn charge_to(&mut self, budget: impl OutputBudget + 'static, stall_timeout: Duration) {
        self.budget = Some((Box::new(budget), stall_timeout));
        self.memory = None;
    }

    /// Returns whether all earlier batches have been written successfully.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.batch.is_empty() && !self.has_failed
    }

    /// Returns the number of socket writes so far, by which the caller detects progress.
    #[must_use]
    pub fn write_count(&self) -> u64 {
        self.write_count
    }

    /// Asks for the memory to encode a message of `bytes` bytes. Small messages always get it.
    /// After `false`, the protocol must hold the message back and ask again after the next event.
    ///
    /// Without this, a user could multiply a large message by the number of consumers that never
    /// read it.
    pub fn try_reserve(&mut self, bytes: usize) -> bool {
        if bytes <= UNMETERED_BYTES {
            return true;
        }
        let Some((budget, stall_timeout)) = &self.budget else {
            return true;
        };

        let memory = self.memory.get_or_insert_with(|| {
            Box::new(Memory {
                meter: budget.meter(),
                stall_timeout: *stall_timeout,
                claimed: 0,
                wanted: 0,
                held: 0,
                last_progress: Instant::now(),
            })
        });
        let total = memory.claimed + bytes;

        // The next poll replaces this waker.
        let cx = Context::from_waker(Waker::noop());
        if total > memory.meter.reserved() && memory.meter.poll_reserve(&cx, total).is_pending() {
            memory.wanted = bytes;
            return false;
        }

        memory.meter.stop_waiting();
        memory.claimed = total;
        memory.wanted = 0;
        true
    }

    /// Returns whether [`Writer::try_reserve`] has failed and the memory has not arrived yet.
    #[must_use]
    pub fn is_waiting_for_memory(&self) -> bool {
        self.memory.as_ref().is_some_and(|memory| memory.wanted > 0)
    }

    /// Reports the size of the encoded messages that the protocol keeps outside its output, such as
    /// those that wait for a flow control window. `bytes` is called only while large messages are
    /// being written.
    pub fn set_held_bytes(&mut self, bytes: impl FnOnce() -> usize) {
        if let Some(memory) = &mut self.memory
            && memory.claimed + memory.held > 0
        {
            memory.held = bytes();
        }
    }

    /// Writes `output` and waits for the next event. This method is cancel safe.
    ///
    /// # Errors
    /// Returns [`Error::Write`] once, or [`Error::MessageNotRead`].
    pub async fn next(&mut self, output: &mut Vec<u8>) -> Result<WriteEvent, Error> {
        poll_fn(|cx| self.poll_next(cx, output)).await
    }

    /// Writes as much as the socket accepts without waiting. Returns whether a batch was completed.
    ///
    /// # Errors
    /// See [`Writer::next`].
    pub fn try_write(&mut self, output: &mut Vec<u8>) -> Result<bool, Error> {
        self.start_batch(output);
        Ok(self
            .poll_batch(&mut Context::from_waker(Waker::noop()), output)?
            .is_ready())
    }

    /// Writes all of `output`. This method is cancel safe.
    ///
    /// # Errors
    /// Fails if this or an earlier write has failed. See also [`Writer::next`].
    pub async fn flush(&mut self, output: &mut Vec<u8>) -> Result<(), Error> {
        while !self.has_failed {
            if self.batch.is_empty() && output.is_empty() {
                return Ok(());
            }
            self.next(output).await?;
        }
        Err(Error::Write(io::ErrorKind::BrokenPipe.into()))
    }

    /// Writes all of `output` and shuts down the write half of the socket. This method is cancel
    /// safe.
    ///
    /// # Errors
    /// See [`Writer::flush`].
    pub async fn shutdown(&mut self, output: &mut Vec<u8>) -> Result<(), Error> {
        self.flush(output).await?;
        self.stream.shutdown().await.map_err(Error::Write)
    }

    /// Keeps writing `output` while a closing connection waits for its blocked sends, and discards
    /// it after an error. A writer that is not polled would keep memory from the consumers that
    /// could unblock those sends.
    ///
    /// This method never completes, and is cancel safe.
    pub async fn drain(&mut self, output: &mut Vec<u8>) -> Infallible {
        self.heartbeat_interval = None;
        if let Some(memory) = &mut self.memory {
            memory.wanted = 0;
            memory.held = 0;
            memory.meter.stop_waiting();
        }
        while self.next(output).await.is_ok() {}
        self.batch = Vec::new();
        *output = Vec::new();
        self.memory = None;
        self.written = 0;
        self.has_failed = true;
        pending().await
    }

    /// Polls for the event that [`Writer::next`] waits for.
    pub fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        output: &mut Vec<u8>,
    ) -> Poll<Result<WriteEvent, Error>> {
        self.start_batch(output);
        let is_written = self.poll_batch(cx, output)?.is_ready();
        let has_memory = match &mut self.memory {
            Some(memory) => memory
                .poll_wanted(cx, self.batch.len() + output.len())
                .is_ready(),
            None => false,
        };
        if is_written || has_memory {
            return Poll::Ready(Ok(WriteEvent::Writable));
        }
        self.poll_alarms(cx, output)
    }

    /// Takes `output` as the next batch, unless a batch is still being written. The other methods
    /// do this too. Call it if [`Writer::is_idle`] must account for the output before one of them
    /// has been polled.
    pub fn start_batch(&mut self, output: &mut Vec<u8>) {
        if self.has_failed {
            output.clear();
        } else if self.batch.is_empty() && !output.is_empty() {
            mem::swap(&mut self.batch, output);
        }
    }

    /// Completes when the batch has been written. Never completes if there is none.
    fn poll_batch(
        &mut self,
        cx: &mut Context<'_>,
        output: &mut Vec<u8>,
    ) -> Poll<Result<(), Error>> {
        if self.batch.is_empty() {
            return Poll::Pending;
        }
        let result = ready!(self.poll_socket(cx));
        self.batch.clear();
        self.batch.shrink_to(MAX_RETAINED_BYTES);
        // Handing the allocation back means that a connection which keeps up needs only one buffer.
        if output.is_empty() {
            mem::swap(&mut self.batch, output);
        }
        self.written = 0;
        self.last_batch = Instant::now();
        self.has_failed = result.is_err();
        Poll::Ready(result.map_err(Error::Write))
    }

    fn poll_socket(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.batch.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.batch[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
            self.write_count += 1;
            if let Some(memory) = &mut self.memory
                && self.batch.len() >= MIN_PROGRESS_BYTES
            {
                memory.last_progress = Instant::now();
            }
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_alarms(
        &mut self,
        cx: &mut Context<'_>,
        output: &mut Vec<u8>,
    ) -> Poll<Result<WriteEvent, Error>> {
        loop {
            let heartbeat = match self.heartbeat_interval {
                Some(interval) if self.is_idle() => {
                    alarm(self.last_batch, interval, Alarm::Heartbeat)
                }
                _ => None,
            };
            let unused = if self.batch.is_empty() && self.batch.capacity() + output.capacity() > 0 {
                alarm(self.last_batch, BUFFER_RETENTION, Alarm::FreeBuffers)
            } else {
                None
            };
            let stall = match &self.memory {
                Some(memory) if memory.meter.buffered() > 0 => {
                    alarm(memory.last_progress, memory.stall_timeout, Alarm::Stall)
                }
                _ => None,
            };
            match ready!(self.timer.poll_earliest(cx, [heartbeat, unused, stall])) {
                Alarm::Heartbeat => return Poll::Ready(Ok(WriteEvent::HeartbeatDue)),
                Alarm::FreeBuffers => (self.batch, *output) = (Vec::new(), Vec::new()),
                Alarm::Stall => {
                    if let Some(memory) = &mut self.memory {
                        // A consumer may read as slowly as it likes while nobody else needs the
                        // memory.
                        if memory.meter.is_contended() {
                            return Poll::Ready(Err(Error::MessageNotRead(memory.stall_timeout)));
                        }
                        memory.last_progress = Instant::now();
                    }
                }
            }
        }
    }
}

impl Memory {
    /// Replaces the reservations by the real size of the output. Completes when the memory for
    /// which the protocol is waiting has been reserved, and keeps that reservation until the next
    /// poll.
    fn poll_wanted(&mut self, cx: &Context<'_>, output_bytes: usize) -> Poll<()> {
        let bytes = metered(output_bytes + self.held);
        if self.meter.buffered() == 0 && bytes > 0 {
            self.last_progress = Instant::now();
        }
        self.meter.settle(bytes);
        self.claimed = 0;
        if self.wanted == 0 {
            return Poll::Pending;
        }
        ready!(self.meter.poll_reserve(cx, self.wanted));
        self.wanted = 0;
        Poll::Ready(())
    }
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer")
            .field("unwritten", &(self.batch.len() - self.written))
            .finish_non_exhaustive()
    }
}
