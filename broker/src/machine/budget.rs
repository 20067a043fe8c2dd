//! Limits how long one step holds the broker lock.
//!
//! Work is counted in the units of `Selector::cost`, roughly nanoseconds. Two rules apply:
//!
//! - Work that can be interrupted is charged to the step's [`WorkBudget`]. When the budget is spent, the handler
//!   calls `Timers::postpone`, and a later step continues. This covers dispatch, browsing, publishing to
//!   non-durable subscriptions, admitting blocked sends, retrying dead letters, and scheduled deliveries. Expiry, send
//!   timeouts, the end of redelivery delays and freeing deleted queues are charged too, and continue from their own
//!   timers.
//! - Work that cannot be interrupted may cost at most [`MAX_ATOMIC_COST`]. A request that needs more is rejected
//!   before it has any effect. See `handlers/complexity.rs`.
//!
//! Acknowledgements, closes, prepares, commits and rollbacks are interrupted too, but later commands must see their
//! whole effect. Those commands therefore wait for them, as they do for a wildcard consumer that searches its queues,
//! the deletion of a temporary destination and an XA `Recover`. See `settlements.rs`. "Remaining risks" in `SECURITY.md`
//! lists the work that follows neither rule.

/// The work after which a step postpones what it can.
const STEP_COST: u64 = 2_000_000;
/// The same for blocked sends. It is smaller, because every client's commands can restart their review.
const ADMISSION_STEP_COST: u64 = STEP_COST / 8;
/// The most that an operation may cost if it cannot be interrupted.
pub(crate) const MAX_ATOMIC_COST: u64 = 8_000_000;

/// The most queues that are handled together when a consumer closes or returns messages.
pub(crate) const MAX_ATOMIC_QUEUES: usize = 1_024;

/// The cost of visiting a subscription or a dispatch lane, without its selector.
pub(crate) const VISIT_COST: u64 = 16;
/// The cost of recording that a delivery has reached the network or the application.
pub(crate) const MARK_COST: u64 = 64;
/// The cost of enqueuing, dispatching or freeing a message.
pub(crate) const MESSAGE_COST: u64 = 128;
/// The cost of firing a message's timer and changing the message's state.
pub(crate) const TIMER_COST: u64 = 500;
/// The cost of acknowledging or requeuing a message.
pub(crate) const SETTLE_COST: u64 = 500;
/// The cost of closing one part of a connection, such as a session, a consumer or a temporary destination.
pub(crate) const CLOSE_COST: u64 = 4_000;
/// The cost of attaching a consumer to one of its queues or detaching it, with the dispatch pass that follows.
pub(crate) const ATTACH_COST: u64 = 1_000;
/// The cost of comparing the name of a queue with a wildcard.
pub(crate) const NAME_COST: u64 = 250;
/// The cost of handling an input that has waited for a settlement.
pub(crate) const INPUT_COST: u64 = 4_000;
/// The cost of making and storing a copy of a message.
pub(crate) const COPY_COST: u64 = 1_000;
/// The cost of checking a send against the limits of one destination, and of applying its full policy.
pub(crate) const ADMISSION_COST: u64 = 1_000;
/// The cost of finding the next time that matches a cron expression.
pub(crate) const CRON_COST: u64 = 50_000;

/// The work that has been done. A handler checks the budget before each piece of work and charges it afterwards,
/// so every step makes progress.
#[derive(Debug, Default)]
pub(crate) struct WorkBudget {
    spent: u64,
    /// The work of checking sends against their limits. Every change repeats the review of the blocked sends, so it
    /// would otherwise take the whole budget each time that postponed work is resumed.
    spent_on_admission: u64,
    /// The work of settling messages. It is counted separately, so that it leaves the budget for the dispatch that it
    /// makes possible.
    spent_on_settlement: u64,
    /// The work of recording the progress of deliveries and releasing their bodies. It is counted separately, so that
    /// it leaves the budget for settling them.
    spent_on_marking: u64,
}

impl WorkBudget {
    pub(crate) fn charge(&mut self, cost: u64) {
        self.spent += cost;
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.spent >= STEP_COST
    }

    pub(crate) fn charge_admission(&mut self, cost: u64) {
        self.spent_on_admission += cost;
    }

    /// Returns whether the remaining blocked sends must wait for a later step.
    pub(crate) fn is_spent_for_admission(&self) -> bool {
        self.is_spent() || self.spent_on_admission >= ADMISSION_STEP_COST
    }

    pub(crate) fn charge_settlement(&mut self, cost: u64) {
        self.spent_on_settlement += cost;
    }

    pub(crate) fn is_spent_for_settlement(&self) -> bool {
        self.spent_on_settlement >= STEP_COST
    }

    pub(crate) fn charge_marking(&mut self, cost: u64) {
        self.spent_on_marking += cost;
    }

    /// Returns how many more deliveries this step can mark or release, if each costs `cost`.
    pub(crate) fn affordable_marks(&self, cost: u64) -> u64 {
        STEP_COST.saturating_sub(self.spent_on_marking) / cost
    }

    pub(crate) fn spent(&self) -> u64 {
        self.spent
    }
}
