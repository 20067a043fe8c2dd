//! The totals that the meters of one budget share, and the rule that grants their requests.

use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};

use corriere_core::quota::{Charge, RESERVE_DIVISOR, Resource};
use parking_lot::Mutex;

use super::share::{GUARANTEED_BYTES, Share};

/// A user's input may take the budget divided by this number. The rest is headroom: buffers double
/// as they grow, and the message in the overflow slot exists twice while it is decoded.
const INPUT_DIVISOR: usize = 4;
/// The size below which [`INPUT_DIVISOR`] does not reduce the limit of a user's input.
const MIN_INPUT_BYTES: usize = 64 * 1024 * 1024;

#[derive(Clone, Copy, Debug)]
pub(super) enum Direction {
    Input,
    Output,
}

/// The totals of a budget's meters in one direction.
#[derive(Debug)]
pub(super) struct Pool(pub(super) Mutex<State>);

impl Pool {
    pub(super) fn for_user(
        limit: usize,
        charge: Charge,
        share: Share,
        direction: Direction,
    ) -> Self {
        let needs_headroom = matches!(direction, Direction::Input);
        Self(Mutex::new(State {
            limit,
            needs_headroom,
            charge: Some(charge),
            share,
            ..State::default()
        }))
    }

    pub(super) fn with_shares(limit: usize) -> Self {
        Self(Mutex::new(State {
            limit,
            has_shares: true,
            ..State::default()
        }))
    }

    pub(super) fn set_limit(&self, limit: usize) {
        let mut state = self.0.lock();
        if state.limit != limit {
            state.limit = limit;
            state.wake_waiters();
        }
    }

    pub(super) fn used_bytes(&self) -> usize {
        let state = self.0.lock();
        state.buffered + state.reserved
    }
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) limit: usize,
    /// Whether each meter may hold an equal share of the limit, whatever the others hold. Earlier
    /// meters keep their larger shares, so the total can exceed the limit, by a factor that is
    /// logarithmic in their number.
    has_shares: bool,
    /// Whether [`INPUT_DIVISOR`] applies, and a large message needs the turn. Output never does,
    /// because a consumer that reads slowly could then stop the deliveries to other users.
    needs_headroom: bool,
    pub(super) buffered: usize,
    pub(super) reserved: usize,
    /// Mirrors the totals in the user's quota account.
    charge: Option<Charge>,
    /// The bytes of the user's objects and of the pool for the other direction, when the account
    /// was last read. Freeing them wakes no waiter. A waiter always waits for memory in this pool
    /// too, whose release wakes it.
    held_elsewhere: usize,
    pub(super) share: Share,
    /// The large holdings of other users. They are read together with `held_elsewhere`, and wake no
    /// waiter either.
    held_by_others: usize,
    /// The reserved bytes of the message that waits for the turn. They do not count towards the
    /// limit, so that the user's smaller messages do not wait for other users too.
    parked: Option<usize>,
    /// The number of meters that hold memory.
    pub(super) holders: usize,
    pub(super) is_overflow_slot_taken: bool,
    pub(super) waiters: BTreeMap<u64, (Request, Waker)>,
    last_ticket: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    /// The bytes that the meter holds if the request is granted.
    pub(super) total: usize,
    pub(super) growth: usize,
    pub(super) is_consumer: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Grant,
    Overflow,
    Wait,
}

impl State {
    /// Decides on a request, assuming that `promised` bytes go to earlier waiters.
    pub(super) fn decide(&self, request: Request, promised: usize) -> Decision {
        if self.has_shares && request.total < self.limit / (self.holders + 1) {
            return Decision::Grant;
        }
        let mut limit = self
            .limit
            .saturating_sub(self.held_elsewhere)
            .max(self.limit / RESERVE_DIVISOR as usize);
        if self.needs_headroom {
            limit = limit.min(MIN_INPUT_BYTES.max(self.limit / INPUT_DIVISOR));
        }

        limit = limit
            .saturating_sub(self.held_by_others)
            .max(limit.min(GUARANTEED_BYTES));
        let reserved = self.reserved.saturating_sub(self.parked.unwrap_or(0));
        let max_buffered = if request.is_consumer {
            limit.saturating_mul(2)
        } else {
            limit
        };
        if self.buffered > max_buffered {
            Decision::Wait
        } else if request.growth == 0
            || self.buffered + reserved + promised + request.growth <= limit
        {
            Decision::Grant
        } else if self.is_overflow_slot_taken {
            Decision::Wait
        } else {
            Decision::Overflow
        }
    }

    /// Completes when the message in the overflow slot, which has `reserved` bytes, may grow by
    /// `growth`.
    pub(super) fn poll_turn(
        &mut self,
        cx: &Context<'_>,
        reserved: usize,
        growth: usize,
    ) -> Poll<()> {
        let needs_turn = self.needs_headroom && growth > 0 && reserved + growth > GUARANTEED_BYTES;
        // At the default limits, the blocked sends of one user are not enough to withhold the turn.
        let max_buffered = self.limit.max(MIN_INPUT_BYTES * INPUT_DIVISOR);
        if !needs_turn || self.share.poll_turn(cx, max_buffered).is_ready() {
            self.stop_waiting_for_turn();
            return Poll::Ready(());
        }
        if self.parked.replace(reserved).is_none() {
            self.wake_waiters();
        }
        Poll::Pending
    }

    pub(super) fn stop_waiting_for_turn(&mut self) {
        self.parked = None;
        self.share.stop_waiting();
    }

    pub(super) fn read_account(&mut self) {
        if let Some(charge) = &self.charge {
            let bytes = charge
                .account()
                .used(Resource::BufferedBytes)
                .saturating_sub(charge.amount());
            self.held_elsewhere = usize::try_from(bytes).unwrap_or(usize::MAX);
            self.held_by_others = self.share.held_by_others();
        }
    }

    pub(super) fn report_usage(&mut self) {
        if let Some(charge) = &mut self.charge {
            charge.set((self.buffered + self.reserved) as u64);
            self.share.report(self.buffered, self.reserved);
        }
    }

    pub(super) fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    /// Returns the earliest waiter that needs the overflow slot and may take it now.
    pub(super) fn next_for_overflow_slot(&self) -> Option<(u64, &Waker)> {
        if self.is_overflow_slot_taken {
            return None;
        }
        let mut waiters = self.waiters.iter();
        let (ticket, (_, waker)) =
            waiters.find(|(_, (request, _))| self.decide(*request, 0) == Decision::Overflow)?;
        Some((*ticket, waker))
    }

    /// Wakes only as many waiters as can proceed. Each of them calls this again when it leaves the
    /// queue.
    pub(super) fn wake_waiters(&self) {
        let (mut promised, mut is_slot_promised) = (0, false);
        for (request, waker) in self.waiters.values() {
            match self.decide(*request, promised) {
                Decision::Grant => promised += request.growth,
                Decision::Overflow if !is_slot_promised => is_slot_promised = true,
                Decision::Overflow | Decision::Wait => continue,
            }
            waker.wake_by_ref();
        }
    }
}
