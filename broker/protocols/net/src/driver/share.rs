//! Bounds the large holdings of all users together.
//!
//! What a user holds beyond [`GUARANTEED_BYTES`] is a *large holding*. It lowers the limit of every
//! other user, but never below that size. Each user also has an overflow slot, so an incoming
//! message that outgrows the same size in that slot needs the broker's one *turn*.
//!
//! This cannot deadlock: a message gets its user's slot before the turn, and then waits for no more
//! memory. Only one message of each user can wait for the turn, so users alternate however many
//! connections they have.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The memory that a user may hold in each direction, whatever other users hold.
pub(super) const GUARANTEED_BYTES: usize = 16 * 1024 * 1024;

/// The large holdings of all users in one direction.
#[derive(Debug, Default)]
pub(super) struct Totals {
    held: usize,
    /// Like `held`, but counts only complete messages. Growing ones may be waiting for the turn, so
    /// they must not withhold it.
    buffered: usize,
    is_turn_taken: bool,
    /// The highest value of `buffered` at which each waiter may take the turn, in order of arrival.
    waiters: BTreeMap<u64, (usize, Waker)>,
    last_ticket: u64,
}

impl Totals {
    /// Returns the waiter that may take the turn now.
    fn next_waiter(&self) -> Option<(u64, &Waker)> {
        if self.is_turn_taken {
            return None;
        }
        let mut waiters = self.waiters.iter();
        let (ticket, (_, waker)) =
            waiters.find(|(_, (max_buffered, _))| self.buffered <= *max_buffered)?;
        Some((*ticket, waker))
    }

    fn wake_next(&self) {
        if let Some((_, waker)) = self.next_waiter() {
            waker.wake_by_ref();
        }
    }
}

/// One user's part of the [`Totals`]. Their lock is always taken after that of the user's pool.
#[derive(Debug, Default)]
pub(super) struct Share {
    totals: Arc<Mutex<Totals>>,
    held: usize,
    buffered: usize,
    /// The position in the queue for the turn.
    ticket: Option<u64>,
    /// When the user took the turn that it holds.
    turn_start: Option<Instant>,
}

impl Share {
    pub(super) fn new(totals: &Arc<Mutex<Totals>>) -> Self {
        Self {
            totals: Arc::clone(totals),
            ..Self::default()
        }
    }

    /// Records everything that the user holds.
    pub(super) fn report(&mut self, buffered: usize, reserved: usize) {
        let held = (buffered + reserved).saturating_sub(GUARANTEED_BYTES);
        let buffered = buffered.saturating_sub(GUARANTEED_BYTES);
        if (held, buffered) == (self.held, self.buffered) {
            return;
        }
        let mut totals = self.totals.lock();
        totals.held = totals.held - self.held + held;
        totals.buffered = totals.buffered - self.buffered + buffered;
        (self.held, self.buffered) = (held, buffered);
        totals.wake_next();
    }

    /// Returns the large holdings of the other users.
    pub(super) fn held_by_others(&self) -> usize {
        self.totals.lock().held - self.held
    }

    /// Completes when the user has the turn. It is withheld while the large holdings of complete
    /// messages exceed `max_buffered`.
    pub(super) fn poll_turn(&mut self, cx: &Context<'_>, max_buffered: usize) -> Poll<()> {
        if self.turn_start.is_some() {
            return Poll::Ready(());
        }
        let mut totals = self.totals.lock();
        let ticket = *self.ticket.get_or_insert_with(|| {
            totals.last_ticket += 1;
            totals.last_ticket
        });
        totals
            .waiters
            .insert(ticket, (max_buffered, cx.waker().clone()));
        if totals.next_waiter().is_none_or(|(next, _)| next != ticket) {
            totals.wake_next();
            return Poll::Pending;
        }
        totals.waiters.remove(&ticket);
        totals.is_turn_taken = true;
        (self.ticket, self.turn_start) = (None, Some(Instant::now()));
        Poll::Ready(())
    }

    /// Leaves the queue for the turn.
    pub(super) fn stop_waiting(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            let mut totals = self.totals.lock();
            totals.waiters.remove(&ticket);
            totals.wake_next();
        }
    }

    /// Passes the turn on, if the user has it.
    pub(super) fn end_turn(&mut self) {
        if self.turn_start.take().is_some() {
            let mut totals = self.totals.lock();
            totals.is_turn_taken = false;
            totals.wake_next();
        }
    }

    /// Returns whether the user waits for a turn that is withheld because of complete messages.
    pub(super) fn is_turn_withheld(&self) -> bool {
        let Some(ticket) = self.ticket else {
            return false;
        };
        let totals = self.totals.lock();
        totals
            .waiters
            .get(&ticket)
            .is_some_and(|(max_buffered, _)| totals.buffered > *max_buffered)
    }

    /// Returns how long the user has had the turn, if another user waits for it.
    pub(super) fn contended_turn(&self) -> Option<Duration> {
        let start = self.turn_start?;
        if self.totals.lock().waiters.is_empty() {
            return None;
        }
        Some(start.elapsed())
    }
}
