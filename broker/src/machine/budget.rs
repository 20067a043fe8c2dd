//! Limits how long one step holds the broker lock. The aim is that, at default quotas, no user
//! delays another by more than about a second.
//!
//! - A command takes effect in one step, however many messages it acknowledges, returns or commits.
//!   Plain limits bound its size: the quotas, `unsettled.rs` and `handlers/complexity.rs`.
//! - The work that follows from commands and timers, such as dispatch and expiry, has no such
//!   bound. It is charged to the [`WorkBudget`], and continues as a `Task` when that is spent.
//!
//! Work is counted in the units of `Selector::cost`, roughly nanoseconds.

/// The most that routing one message may cost, because that cannot be interrupted.
pub(crate) const MAX_ATOMIC_COST: u64 = 8_000_000;

/// The cost of visiting a subscription or a dispatch lane, without its selector.
pub(crate) const VISIT_COST: u64 = 16;
/// The cost of enqueuing, dispatching or freeing a message.
pub(crate) const MESSAGE_COST: u64 = 128;
/// The cost of firing a message's timer and changing the message's state.
pub(crate) const TIMER_COST: u64 = 500;
/// The cost of deleting a subscription.
pub(crate) const CLOSE_COST: u64 = 4_000;
/// The cost of comparing a name with a wildcard.
pub(crate) const NAME_COST: u64 = 250;
/// The cost of making and storing a copy of a message.
pub(crate) const COPY_COST: u64 = 1_000;
/// The cost of checking a send against the limits of one destination, and of applying its full
/// policy.
pub(crate) const ADMISSION_COST: u64 = 1_000;
/// The cost of finding the next time that matches a cron expression.
pub(crate) const CRON_COST: u64 = 50_000;

/// The sizes at which the machine divides its work. Tests shrink them, so that short histories
/// reach the rare paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepLimits {
    /// The work after which a step leaves the rest to a task, in roughly nanoseconds. At least 2.
    /// Default: 2,000,000.
    pub work: u64,
    /// The number of independent store operations that share a batch. At least 1. Default: 4,096.
    pub batch_operations: usize,
    /// The number of messages that a queue or a browser skips, for example because they do not
    /// match a selector, before it yields to other work. At least 1. Default: 4,096.
    pub skips: usize,
    /// The number of messages that a queue reads ahead at a time. At least 1. Default: 256.
    pub loads: usize,
    /// The number of topics whose retained messages are replayed in one batch. At least 1.
    /// Default: 512.
    pub replay_topics: usize,
    /// The number of delivery states that one input stores at once. The rest follow batch by batch.
    /// Default: 32,768.
    pub delivery_states: usize,
}

impl Default for StepLimits {
    fn default() -> Self {
        Self {
            work: 2_000_000,
            batch_operations: 4_096,
            skips: 4_096,
            loads: 256,
            replay_topics: 512,
            delivery_states: 32_768,
        }
    }
}

/// The work that has been done. A handler checks the budget before each piece of work and charges
/// it afterwards, so a fresh budget always allows one piece.
#[derive(Debug)]
pub(crate) struct WorkBudget {
    limit: u64,
    spent: u64,
}

impl Default for WorkBudget {
    fn default() -> Self {
        Self::new(StepLimits::default().work)
    }
}

impl WorkBudget {
    pub(crate) fn new(limit: u64) -> Self {
        Self { limit, spent: 0 }
    }

    pub(crate) fn renewed(&self) -> Self {
        Self::new(self.limit)
    }

    pub(crate) fn charge(&mut self, cost: u64) {
        self.spent += cost;
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.spent >= self.limit
    }

    /// Returns whether `1 / divisor` of the budget is spent.
    pub(crate) fn is_part_spent(&self, divisor: u64) -> bool {
        self.spent >= self.limit.div_ceil(divisor)
    }

    /// Forgets the work beyond `1 / divisor` of the budget.
    pub(crate) fn cap_at_part(&mut self, divisor: u64) {
        self.spent = self.spent.min(self.limit.div_ceil(divisor));
    }

    pub(crate) fn spent(&self) -> u64 {
        self.spent
    }
}
