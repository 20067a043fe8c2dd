//! Decides when an accepted connection may read, and when it must be closed.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use corriere_core::Clock;
use corriere_core::internal::ClockInternals;
use corriere_core::provider::Receipt;
use corriere_socket::{
    Error, ReadEvent, Reader, SMALL_FRAME_BYTES, UNMETERED_BYTES, WriteEvent, Writer, metered,
};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::{coop, yield_now};
use tokio::time::{Instant, timeout};

use super::budget::Budget;
use super::deadline::TransferDeadline;
use super::limits::Limits;
use super::meter::{MIN_BYTES_PER_SEC, Meter};
use super::pending::{Cost, Outcome, Pending};

/// The largest frame whose buffer an active connection keeps for the next frame.
const MAX_RETAINED_BYTES: usize = 2 * 1024 * 1024;

/// The input that counts as one operation in tokio's cooperative scheduling, which allows a task
/// 128 operations per turn. If a read counted only once, a client could keep a worker busy with
/// 8 MiB of small frames.
const BYTES_PER_OPERATION: usize = 2 * 1024;

/// How long a connection may handle frames before the other tasks of its worker thread get a turn.
const MAX_TURN: Duration = Duration::from_millis(20);

/// The state of an accepted connection that does not depend on its protocol: pending commands,
/// backpressure, memory accounting and stall detection. `T` tells the protocol what to do when a
/// command completes.
///
/// # Calling protocol
///
/// 1. **Handshake.** Create a [`Reader`] and a [`Writer`], and use [`Reader::read`] and
///    [`Writer::flush`] under a timeout. Reject frames of more than [`SMALL_FRAME_BYTES`] until the
///    client has authenticated.
/// 2. **Login.** Pass [`Client::budget`](crate::Client::budget) to [`Driver::charge_to`] and
///    [`Writer::charge_to`]. Set the idle timeout and the heartbeat interval.
/// 3. **Event loop.** Repeat these steps:
///    - Take the complete frames from [`Reader::buffer`], and call [`Reader::end_frame`] for each.
///      Submit their commands, and pass each receipt to [`Driver::track`] with the *decoded* size
///      of its message. Await [`Driver::pace`] after each frame.
///    - Encode deliveries while the output is small, calling [`Writer::try_reserve`] before each.
///    - Await [`Driver::next`] in a `select!` with the provider's deliveries, the listener's
///      shutdown and the client's eviction. Nothing else may wait for long, because only `next`
///      performs I/O and frees memory.
/// 4. **Shutdown.** Call [`Driver::stop_reading`]. Closing the provider connection discards blocked
///    sends, so first drain [`Driver::next_completed`], for as long as necessary if
///    [`Driver::reserve_orphaned_sends`] succeeds. Poll [`Writer::drain`] meanwhile. Append the
///    last frame to the output and call [`close`].
///
/// The driver stops reading while the connection exceeds its [`Limits`] or its user's [`Budget`] is
/// full, so that TCP slows the client. If only the client's unread acks could end that state,
/// `next` fails after [`Limits::stall_timeout`].
///
/// # Example
///
/// The event loop of a protocol in which each line is a command:
///
/// ```
/// use corriere_broker_net::driver::{
///     Cost, Demand, Driver, Error, Event, Output, Reader, Writer,
/// };
/// use corriere_core::provider::Receipt;
///
/// async fn serve(
///     driver: &mut Driver<()>,
///     reader: &mut Reader,
///     writer: &mut Writer,
///     submit: impl Fn(&[u8]) -> Receipt,
/// ) -> Result<(), Error> {
///     let mut output = Vec::new();
///     loop {
///         while let Some(end) = reader.buffer().iter().position(|byte| *byte == b'\n') {
///             let line = reader.buffer().split_to(end + 1);
///             reader.end_frame();
///             driver.track(
///                 (),
///                 submit(&line),
///                 Cost {
///                     bytes: line.len(),
///                     ..Cost::default()
///                 },
///             );
///             driver.pace().await;
///         }
///         let (demand, has_unacked) = (Demand::Input { assembled: 0 }, || false);
///         match driver
///             .next(
///                 reader,
///                 demand,
///                 Output::Writer(writer, &mut output),
///                 has_unacked,
///             )
///             .await?
///         {
///             Event::Completed((), Ok(_)) => output.extend_from_slice(b"OK\n"),
///             Event::Completed((), Err(_)) => output.extend_from_slice(b"ERROR\n"),
///             Event::HeartbeatDue => output.push(b'\n'),
///             Event::Input | Event::Writable | Event::Idle => {}
///         }
///     }
/// }
/// ```
#[derive(Debug)]
pub struct Driver<T> {
    pending: Pending<T>,
    limits: Limits,
    /// `None` until the client has authenticated.
    meter: Option<Meter>,
    /// The size of the pending commands when the driver last admitted input.
    admitted_bytes: usize,
    frame_deadline: TransferDeadline,
    is_paused: bool,
    ignores_backlog: bool,
    stall: Option<Stall>,
    /// When the connection began to handle frames. `None` if it has waited since.
    turn_started: Option<Instant>,
    clock: Clock,
}

/// What the protocol needs before it can handle its next frame.
#[derive(Clone, Copy, Debug)]
pub enum Demand {
    /// More input, because the read buffer holds no complete frame.
    Input {
        /// The bytes of incomplete messages that the protocol has moved out of the read buffer.
        assembled: usize,
    },
    /// Permission to go on with input that it already has, and to use this many bytes in total for
    /// expanding it. Raise the amount in steps while inflating a message. Use zero to continue with
    /// buffered frames.
    Memory(usize),
    /// The completion of a pending command. The driver reads nothing meanwhile, and the protocol
    /// holds a decoded frame of this many bytes.
    Completion(usize),
}

/// The output of a connection.
#[derive(Debug)]
pub enum Output<'a> {
    /// The driver writes the buffer.
    Writer(&'a mut Writer, &'a mut Vec<u8>),
    /// Another task owns the [`Writer`], and this many bytes of responses are queued for it. See
    /// [`Driver::depends_on_queue`].
    Queued(usize),
}

/// The reason why [`Driver::next`] has returned.
#[derive(Debug)]
pub enum Event<T> {
    /// The [`Demand`] has been met. The protocol must handle at least one frame, if a frame is
    /// complete.
    Input,
    /// The provider has completed a command.
    Completed(T, Outcome),
    /// The protocol may be able to encode more deliveries. It should also try that after every
    /// other event.
    Writable,
    /// The protocol must append a heartbeat to its output.
    HeartbeatDue,
    /// The peer has gone quiet, so the protocol should free any spare buffers of its own.
    Idle,
}

/// The reason why a connection does not read.
#[derive(Clone, Copy, Debug)]
enum Pause {
    Commands,
    Responses,
    Budget,
}

/// The timer of a paused connection. It uses the broker's clock, like the timeouts of the blocked
/// sends.
struct Stall {
    timer: Pin<Box<dyn Future<Output = ()> + Send + Sync>>,
    write_count: Option<u64>,
}

impl<T> Driver<T> {
    /// Creates a driver. `clock` is the provider's clock.
    #[must_use]
    pub fn new(pending: Pending<T>, limits: Limits, clock: Clock) -> Self {
        Self {
            pending,
            limits,
            meter: None,
            admitted_bytes: 0,
            frame_deadline: TransferDeadline::default(),
            is_paused: false,
            ignores_backlog: false,
            stall: None,
            turn_started: None,
            clock,
        }
    }

    /// Charges the connection's input to `budget` from now on.
    pub fn charge_to(&mut self, budget: &Budget) {
        self.meter = Some(budget.input_meter());
    }

    /// Returns the limits of this connection.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Tracks a submitted command until it completes.
    pub fn track(&mut self, operation: T, receipt: Receipt, cost: Cost) {
        self.pending.push(operation, receipt, cost);
    }

    /// Yields to other tasks if the connection has been handling frames for 20 ms. The broker runs
    /// a command on the caller's thread, so a buffer of expensive commands would otherwise hold up
    /// other clients. This method is cancel safe.
    pub async fn pace(&mut self) {
        let now = Instant::now();
        if now.duration_since(*self.turn_started.get_or_insert(now)) >= MAX_TURN {
            yield_now().await;
            self.turn_started = Some(Instant::now());
        }
    }

    /// Returns whether any command has not been reported as completed.
    #[must_use]
    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns whether the protocol may handle another buffered frame before it calls
    /// [`Driver::next`]. Only a protocol whose frames can be much smaller than their messages needs
    /// to ask.
    #[must_use]
    pub fn may_continue(&self, queued_bytes: usize) -> bool {
        self.pending.bytes() <= self.admitted_bytes + UNMETERED_BYTES
            && self.exceeded_limit(queued_bytes).is_none()
    }

    /// Returns whether an [`Output::Queued`] of this size affects the driver. If so, the protocol
    /// must call [`Driver::next`] again when the queue shrinks.
    #[must_use]
    pub fn depends_on_queue(&self, queued_bytes: usize) -> bool {
        queued_bytes > self.limits.max_output_bytes.min(UNMETERED_BYTES)
    }

    /// Writes `output`, reads into `reader` unless backpressure applies, and returns the next
    /// event. This method is cancel safe.
    ///
    /// `has_unacked` returns whether the client has messages to acknowledge. It is called only
    /// under backpressure.
    ///
    /// # Errors
    /// Every error except [`Error::Write`] is fatal to the connection.
    pub async fn next(
        &mut self,
        reader: &mut Reader,
        demand: Demand,
        mut output: Output<'_>,
        has_unacked: impl Fn() -> bool,
    ) -> Result<Event<T>, Error> {
        poll_fn(|cx| self.poll_next(cx, reader, demand, &mut output, &has_unacked)).await
    }

    /// Returns a command that has already completed.
    pub fn try_next_completed(&mut self) -> Option<(T, Outcome)> {
        let completed = self.pending.try_next()?;
        self.stall = None;
        Some(completed)
    }

    /// Waits for a command to complete, without any I/O. Returns `None` if no command is pending.
    /// This method is cancel safe.
    pub async fn next_completed(&mut self) -> Option<(T, Outcome)> {
        self.charge(0);
        poll_fn(|cx| self.pending.poll_next(cx)).await
    }

    /// Reads on however many commands are pending, so that a closing connection can find the acks
    /// behind its blocked sends. The protocol must not submit further sends.
    pub fn ignore_backlog(&mut self) {
        self.ignores_backlog = true;
    }

    /// Drops the unhandled input and frees its memory.
    pub fn stop_reading(&mut self, reader: &mut Reader) {
        reader.free_buffer();
        self.charge(0);
        if let Some(meter) = &mut self.meter {
            meter.release();
        }
    }

    /// Reserves memory so that the pending commands can keep waiting after the socket has closed.
    /// Returns `None` if the user would exceed
    /// [`max_orphaned_send_bytes`](crate::NetworkOptions::max_orphaned_send_bytes).
    #[must_use]
    pub fn reserve_orphaned_sends(&self) -> Option<OwnedSemaphorePermit> {
        self.meter
            .as_ref()?
            .budget()
            .reserve_orphaned_sends(self.pending.bytes())
    }

    fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        reader: &mut Reader,
        demand: Demand,
        output: &mut Output<'_>,
        has_unacked: &impl Fn() -> bool,
    ) -> Poll<Result<Event<T>, Error>> {
        let (written, queued_bytes, write_count) = match output {
            Output::Writer(writer, buffer) => {
                let written = writer.poll_next(cx, buffer)?;
                (written, buffer.len(), Some(writer.write_count()))
            }
            Output::Queued(bytes) => (Poll::Pending, *bytes, None),
        };
        if written == Poll::Ready(WriteEvent::HeartbeatDue) {
            return Poll::Ready(Ok(Event::HeartbeatDue));
        }
        if let Poll::Ready(Some((operation, outcome))) = self.pending.poll_next(cx) {
            self.stall = None;
            return Poll::Ready(Ok(Event::Completed(operation, outcome)));
        }

        let needed_bytes = demand.needed_bytes(reader);
        // The pending commands must be charged before their frames are released.
        self.charge(queued_bytes);
        self.release_frames(reader, needed_bytes);
        let admitted = match demand {
            Demand::Completion(_) => Err(Pause::Commands),
            _ => self.admit(cx, needed_bytes, queued_bytes, has_unacked),
        };
        let input = match admitted {
            Ok(()) => self.poll_input(cx, reader, demand),
            Err(pause) => self
                .poll_stall(cx, pause, write_count, has_unacked)
                .map(Err),
        };

        // Input comes first, so that a socket which is always writable cannot starve the acks.
        if input.is_pending() && written.is_ready() {
            return Poll::Ready(Ok(Event::Writable));
        }
        if input.is_pending() {
            self.turn_started = None;
        }
        input
    }

    fn charge(&mut self, queued_bytes: usize) {
        if let Some(meter) = &mut self.meter {
            meter.set_buffered(metered(self.pending.bytes()) + metered(queued_bytes));
        }
    }

    /// Frees the memory of the frames that the protocol has handled.
    fn release_frames(&mut self, reader: &mut Reader, needed_bytes: usize) {
        // Small frames that are interleaved with a large message do not restart its deadline.
        if reader.take_ended_frame() && needed_bytes == 0 {
            self.frame_deadline.clear();
        }
        if let Some(meter) = &mut self.meter {
            if needed_bytes == 0 && meter.reserved() > MAX_RETAINED_BYTES {
                *reader.buffer() = BytesMut::from(&reader.buffer()[..]);
            }
            meter.shrink_to(needed_bytes);
        }
    }

    fn holds_frame(&self) -> bool {
        self.meter
            .as_ref()
            .is_some_and(|meter| meter.reserved() > 0)
    }

    fn exceeded_limit(&self, queued_bytes: usize) -> Option<Pause> {
        // Other connections may be waiting for the memory of a large frame, so it should be
        // completed.
        let factor = if self.holds_frame() { 2 } else { 1 };
        let Limits {
            max_async_send_bytes,
            max_request_bytes,
            max_output_bytes,
            ..
        } = self.limits;
        if self.ignores_backlog {
            None
        } else if self.pending.async_send_bytes() / factor > max_async_send_bytes
            || self.pending.request_bytes() / factor > max_request_bytes
        {
            Some(Pause::Commands)
        } else if queued_bytes / factor > max_output_bytes {
            Some(Pause::Responses)
        } else {
            None
        }
    }

    /// Checks the limits, and reserves `needed_bytes`.
    fn admit(
        &mut self,
        cx: &Context<'_>,
        needed_bytes: usize,
        queued_bytes: usize,
        has_unacked: &impl Fn() -> bool,
    ) -> Result<(), Pause> {
        let exceeded = self.exceeded_limit(queued_bytes);
        if let Some(meter) = &mut self.meter {
            let uses_budget = needed_bytes > 0 || (meter.buffered() > 0 && !self.ignores_backlog);
            if exceeded.is_some() || !uses_budget {
                meter.stop_waiting();
            } else if meter.poll_reserve(cx, needed_bytes, false).is_pending()
                && !(has_unacked() && meter.poll_reserve(cx, needed_bytes, true).is_ready())
            {
                return Err(Pause::Budget);
            }
        }
        exceeded.map_or(Ok(()), Err)
    }

    fn poll_input(
        &mut self,
        cx: &mut Context<'_>,
        reader: &mut Reader,
        demand: Demand,
    ) -> Poll<Result<Event<T>, Error>> {
        self.admitted_bytes = self.pending.bytes();
        if std::mem::take(&mut self.is_paused) {
            // The time in which the broker did not read does not count against the peer.
            self.stall = None;
            self.frame_deadline.clear();
            reader.restart_idle_timeout();
        }
        let Demand::Input { assembled } = demand else {
            return Poll::Ready(Ok(Event::Input));
        };

        let received = reader.buffer().len() + assembled;
        let deadline = if received > 0 {
            Some(self.frame_deadline.get())
        } else {
            self.frame_deadline.clear();
            None
        };
        let rate = self
            .meter
            .as_ref()
            .map_or(MIN_BYTES_PER_SEC, Meter::min_rate);
        Poll::Ready(
            match ready!(reader.poll_read(cx, SMALL_FRAME_BYTES, deadline))? {
                ReadEvent::Bytes(count) => {
                    self.frame_deadline.extend(count, rate);
                    shorten_turn(cx, count);
                    Ok(Event::Input)
                }
                ReadEvent::BufferFreed => {
                    self.pending.shrink_to_fit();
                    Ok(Event::Idle)
                }
                ReadEvent::DeadlineMissed => Err(Error::SlowFrame { received, rate }),
            },
        )
    }

    /// Completes if the connection has been paused for the stall timeout and waiting longer would
    /// not help.
    fn poll_stall(
        &mut self,
        cx: &mut Context<'_>,
        pause: Pause,
        write_count: Option<u64>,
        has_unacked: &impl Fn() -> bool,
    ) -> Poll<Error> {
        self.is_paused = true;
        let (limit, holds_frame) = (self.limits.stall_timeout, self.holds_frame());
        loop {
            let stall = self.stall.get_or_insert_with(|| {
                let (clock, until) = (
                    self.clock.clone(),
                    self.clock.steady().saturating_add(limit),
                );
                Stall {
                    timer: Box::pin(async move { clock.sleep_until_steady(until).await }),
                    write_count,
                }
            });
            ready!(stall.timer.as_mut().poll(cx));
            let has_written = stall.write_count != write_count;
            self.stall = None;
            match (pause, &self.meter) {
                // Commands with a timeout end by themselves, and reading then resumes.
                (Pause::Commands, _)
                    if self.pending.may_block_indefinitely() && (holds_frame || has_unacked()) =>
                {
                    return Poll::Ready(Error::Deadlock(limit));
                }
                (Pause::Responses, _) if !has_written && (holds_frame || write_count.is_some()) => {
                    return Poll::Ready(Error::ResponsesNotRead(limit));
                }
                (Pause::Budget, Some(meter))
                    if has_unacked() && meter.is_full(SMALL_FRAME_BYTES, true) =>
                {
                    return Poll::Ready(Error::BudgetFull(meter.limit()));
                }
                _ => {}
            }
        }
    }
}

/// Charges `bytes` of input to the task's cooperative budget, so that other connections get their
/// turn.
fn shorten_turn(cx: &mut Context<'_>, bytes: usize) {
    for _ in 0..bytes / BYTES_PER_OPERATION {
        if coop::has_budget_remaining()
            && let Poll::Ready(operation) = coop::poll_proceed(cx)
        {
            operation.made_progress();
        }
    }
}

impl Demand {
    /// Returns the memory to reserve, which includes the next read.
    fn needed_bytes(self, reader: &mut Reader) -> usize {
        match self {
            Self::Input { assembled } => match reader.buffer().len() + assembled {
                ..SMALL_FRAME_BYTES => 0,
                received => received + SMALL_FRAME_BYTES,
            },
            Self::Memory(bytes) => bytes,
            Self::Completion(bytes) => metered(bytes),
        }
    }
}

impl fmt::Debug for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stall").finish_non_exhaustive()
    }
}

/// Writes `output` and closes the socket as soon as the peer has closed its side, so that the peer
/// can read the last frames. Takes at most `linger`, and ignores errors. Cancelling this call
/// closes the socket immediately.
pub async fn close(mut reader: Reader, mut writer: Writer, mut output: Vec<u8>, linger: Duration) {
    let discard = async {
        reader.discard().await;
        Ok(())
    };
    let _ = timeout(linger, async {
        tokio::try_join!(writer.shutdown(&mut output), discard)
    })
    .await;
}
