//! Divides one memory limit between connections without deadlock.

use std::future::poll_fn;
use std::task::{Context, Poll};

use corriere_socket::{OutputBudget, OutputMeter};

use super::budget::Budget;
use super::pool::{Decision, Direction, Pool, Request};

/// The minimum rate at which a peer must send a frame, so that a slow peer cannot hold on to
/// memory.
pub(super) const MIN_BYTES_PER_SEC: usize = 8 * 1024;

/// The minimum rate for the frame in the overflow slot, while other large frames wait for it. At
/// this rate, a 100 MiB frame arrives within about four minutes.
const MIN_OVERFLOW_BYTES_PER_SEC: usize = 512 * 1024;
/// While other users wait for a frame's turn, its minimum rate doubles at this interval. Otherwise
/// a peer could keep the turn forever by interleaving other frames with a message that it never
/// completes.
const RATE_DOUBLING_SECS: u64 = 240;
const MAX_RATE_DOUBLINGS: u64 = 12;

/// The memory that one connection holds in a [`Budget`]. Dropping the meter frees it.
///
/// Memory is held in two ways:
/// - *Reserved* bytes belong to a message that is still growing. The holder asks before each step,
///   and may have to wait. A peer therefore gains nothing by declaring a large frame.
/// - *Buffered* bytes belong to complete messages. They already exist, so they are charged without
///   asking.
///
/// Growing messages could use up the limit so that none of them completes. One of them at a time
/// therefore gets the *overflow slot*, in order of arrival, and may grow without limit. Beyond
/// 16 MiB, the incoming messages in the slots of different users take turns.
///
/// While the buffered bytes exceed the limit, the budget is *full*, and nothing but the message in
/// the overflow slot proceeds. For a connection with unacknowledged messages it is full only at
/// twice the limit, because that connection may have to send a reply before it acknowledges and
/// thereby unblocks the other sends.
#[derive(Debug)]
pub struct Meter {
    budget: Budget,
    direction: Direction,
    buffered: usize,
    reserved: usize,
    has_overflow_slot: bool,
    /// The position in the queue of waiters.
    ticket: Option<u64>,
}

impl Budget {
    /// Creates a meter for the input of one connection or request.
    #[must_use]
    pub fn input_meter(&self) -> Meter {
        Meter::new(self.clone(), Direction::Input)
    }

    /// Creates a meter for the encoded messages of one response. Blocked sends do not make it wait.
    #[must_use]
    pub fn output_meter(&self) -> Meter {
        Meter::new(self.clone(), Direction::Output)
    }
}

impl Meter {
    pub(super) fn new(budget: Budget, direction: Direction) -> Self {
        Self {
            budget,
            direction,
            buffered: 0,
            reserved: 0,
            has_overflow_slot: false,
            ticket: None,
        }
    }

    /// Waits until `bytes` are reserved in total and the budget is not full. Returns whether it had
    /// to wait.
    ///
    /// This method is cancel safe. A cancelled call keeps its place in the queue until
    /// [`Meter::release`].
    pub async fn reserve(&mut self, bytes: usize) -> bool {
        let mut has_waited = false;
        poll_fn(|cx| {
            let poll = self.poll_reserve(cx, bytes, false);
            has_waited |= poll.is_pending();
            poll
        })
        .await;
        has_waited
    }

    /// Frees the reserved bytes and the overflow slot. Charge the complete message with
    /// [`Meter::set_buffered`] first, so that the next message is not admitted in between.
    pub fn release(&mut self) {
        self.stop_waiting();
        self.shrink_to(0);
    }

    /// Sets the size of the complete messages that the connection holds.
    pub fn set_buffered(&mut self, bytes: usize) {
        if bytes != self.buffered {
            self.update(bytes, self.reserved);
        }
    }

    /// Returns whether the budget's buffered bytes leave no room for a message of `bytes` bytes.
    #[must_use]
    pub fn is_full(&self, bytes: usize, is_consumer: bool) -> bool {
        let request = Request {
            total: self.buffered + self.reserved.max(bytes),
            growth: 0,
            is_consumer,
        };
        let mut state = self.pool().0.lock();
        state.read_account();
        state.decide(request, 0) == Decision::Wait || state.share.is_turn_withheld()
    }

    /// Returns the minimum rate at which the peer must send the growing message, in bytes per
    /// second.
    #[must_use]
    pub fn min_rate(&self) -> usize {
        if !self.has_overflow_slot {
            return MIN_BYTES_PER_SEC;
        }
        let contended_turn = self.pool().0.lock().share.contended_turn();
        match contended_turn {
            Some(held) => {
                MIN_OVERFLOW_BYTES_PER_SEC
                    << (held.as_secs() / RATE_DOUBLING_SECS).min(MAX_RATE_DOUBLINGS)
            }
            None if self.is_contended() => MIN_OVERFLOW_BYTES_PER_SEC,
            None => MIN_BYTES_PER_SEC,
        }
    }

    pub(super) fn budget(&self) -> &Budget {
        &self.budget
    }

    pub(super) fn buffered(&self) -> usize {
        self.buffered
    }

    pub(super) fn reserved(&self) -> usize {
        self.reserved
    }

    pub(super) fn limit(&self) -> usize {
        self.pool().0.lock().limit
    }

    /// Returns whether another connection is waiting for memory.
    pub(super) fn is_contended(&self) -> bool {
        self.pool().0.lock().waiters.len() > usize::from(self.ticket.is_some())
    }

    pub(super) fn poll_reserve(
        &mut self,
        cx: &Context<'_>,
        bytes: usize,
        is_consumer: bool,
    ) -> Poll<()> {
        let growth = bytes.saturating_sub(self.reserved);
        let held = self.buffered + self.reserved;
        let request = Request {
            total: held + growth,
            growth,
            is_consumer,
        };
        let mut state = self.budget.pool(self.direction).0.lock();
        state.read_account();
        let mut decision = if self.has_overflow_slot {
            Decision::Grant
        } else {
            state.decide(request, 0)
        };
        if decision != Decision::Grant {
            let ticket = *self.ticket.get_or_insert_with(|| state.next_ticket());
            state.waiters.insert(ticket, (request, cx.waker().clone()));
            match state.next_for_overflow_slot() {
                Some((first, _)) if first == ticket => {}
                Some((_, waker)) => {
                    waker.wake_by_ref();
                    decision = Decision::Wait;
                }
                None => {}
            }
        }

        match decision {
            Decision::Wait => return Poll::Pending,
            Decision::Overflow => {
                (state.is_overflow_slot_taken, self.has_overflow_slot) = (true, true);
            }
            Decision::Grant => {}
        }

        let poll = if self.has_overflow_slot {
            state.poll_turn(cx, self.reserved, growth)
        } else {
            Poll::Ready(())
        };
        if poll.is_ready() {
            state.holders += usize::from(held == 0 && growth > 0);
            state.reserved += growth;
            state.report_usage();
            self.reserved += growth;
        }

        if let Some(ticket) = self.ticket.take() {
            state.waiters.remove(&ticket);
            state.wake_waiters();
        }
        poll
    }

    /// Lowers the reservation to at most `bytes`. Zero also frees the overflow slot.
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        if bytes < self.reserved {
            self.update(self.buffered, bytes);
        }
    }

    /// Leaves the queue of waiters. A meter that is no longer polled must do so, or the overflow
    /// slot would wait for it.
    pub(super) fn stop_waiting(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            let mut state = self.pool().0.lock();
            state.waiters.remove(&ticket);
            state.wake_waiters();
        }
        if self.has_overflow_slot {
            self.pool().0.lock().stop_waiting_for_turn();
            // A meter that waited for the turn can have the slot without any reserved bytes.
            if self.reserved == 0 {
                self.update(self.buffered, 0);
            }
        }
    }

    fn update(&mut self, buffered: usize, reserved: usize) {
        let mut state = self.budget.pool(self.direction).0.lock();
        let frees_slot = self.has_overflow_slot && reserved == 0;
        let is_freeing = frees_slot || buffered < self.buffered || reserved < self.reserved;
        state.holders += usize::from(buffered + reserved > 0);
        state.holders -= usize::from(self.buffered + self.reserved > 0);
        state.buffered = state.buffered - self.buffered + buffered;
        state.reserved = state.reserved - self.reserved + reserved;
        state.report_usage();
        (self.buffered, self.reserved) = (buffered, reserved);
        if frees_slot {
            (state.is_overflow_slot_taken, self.has_overflow_slot) = (false, false);
            state.stop_waiting_for_turn();
            state.share.end_turn();
        }
        if is_freeing {
            state.read_account();
            state.wake_waiters();
        }
    }

    fn pool(&self) -> &Pool {
        self.budget.pool(self.direction)
    }
}

impl OutputBudget for Budget {
    fn meter(&self) -> Box<dyn OutputMeter> {
        Box::new(self.output_meter())
    }
}

impl OutputMeter for Meter {
    fn poll_reserve(&mut self, cx: &Context<'_>, bytes: usize) -> Poll<()> {
        Meter::poll_reserve(self, cx, bytes, false)
    }

    fn stop_waiting(&mut self) {
        Meter::stop_waiting(self);
    }

    fn settle(&mut self, bytes: usize) {
        self.set_buffered(bytes);
        self.shrink_to(0);
    }

    fn reserved(&self) -> usize {
        self.reserved
    }

    fn buffered(&self) -> usize {
        self.buffered
    }

    fn is_contended(&self) -> bool {
        Meter::is_contended(self)
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.release();
        self.set_buffered(0);
    }
}
