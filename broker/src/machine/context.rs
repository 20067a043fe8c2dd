//! The context of one state machine step: the current time, the effects produced so far, and the
//! queues and consumers that are scheduled for dispatch.

use std::collections::VecDeque;

use corriere_core::Timestamp;
use corriere_core::time::Moment;

use super::budget::{StepLimits, WorkBudget};
use super::ids::{ConsumerKey, QueueKey};
use super::io::Effects;
use super::queue::Queue;

#[derive(Debug, Default)]
pub(crate) struct StepContext {
    now: Moment,
    effects: Box<Effects>,
    /// Whether the previous input of this step was a store result, whose messages have not been
    /// dispatched yet.
    pub(crate) follows_completion: bool,
    limits: StepLimits,
    budget: WorkBudget,
    /// Queues scheduled for dispatch because a message or consumer credit became available.
    due_queues: VecDeque<QueueKey>,
    /// The consumers and browsers that are scheduled for dispatch. A consumer is scheduled when one
    /// of its redeliveries may be due. A browser is scheduled when it can continue scanning its
    /// queue.
    due_consumers: VecDeque<ConsumerKey>,
    /// The consumers of several queues that have demand again, and whose waiting queues must get
    /// their turns.
    due_turns: VecDeque<ConsumerKey>,
    /// The number of times that a queue has been scheduled for dispatch.
    dispatch_passes: u64,
}

impl StepContext {
    /// Returns the steady time, in which the machine measures durations. It must be converted
    /// before it is stored or shown.
    pub(crate) fn now(&self) -> Timestamp {
        self.now.steady
    }

    /// Returns the wall-clock time, for message headers, expiry and schedules. It can move
    /// backwards.
    pub(crate) fn wall(&self) -> Timestamp {
        self.now.wall()
    }

    pub(crate) fn moment(&self) -> Moment {
        self.now
    }

    /// Sets the current time. The steady time never moves backwards.
    pub(crate) fn advance_to(&mut self, now: Moment) {
        self.now = Moment {
            steady: self.now.steady.max(now.steady),
            ..now
        };
    }

    pub(crate) fn effects(&mut self) -> &mut Effects {
        &mut self.effects
    }

    pub(crate) fn replace_effects(&mut self, empty: Box<Effects>) -> Box<Effects> {
        std::mem::replace(&mut self.effects, empty)
    }

    pub(crate) fn limits(&self) -> &StepLimits {
        &self.limits
    }

    pub(crate) fn set_limits(&mut self, limits: StepLimits) {
        self.limits = limits;
        self.budget = WorkBudget::new(limits.work);
    }

    pub(crate) fn budget(&mut self) -> &mut WorkBudget {
        &mut self.budget
    }

    pub(crate) fn renew_budget(&mut self) {
        self.budget = self.budget.renewed();
    }

    /// Schedules a queue for dispatch, unless it is already scheduled.
    pub(crate) fn schedule_queue(&mut self, queue: &mut Queue) {
        if queue.dispatcher_mut().mark_scheduled() {
            self.due_queues.push_back(queue.key());
            self.dispatch_passes += 1;
        }
    }

    pub(crate) fn dispatch_passes(&self) -> u64 {
        self.dispatch_passes
    }

    pub(crate) fn schedule_consumer(&mut self, key: ConsumerKey) {
        if self.due_consumers.back() != Some(&key) {
            self.due_consumers.push_back(key);
        }
    }

    pub(crate) fn schedule_turn(&mut self, key: ConsumerKey) {
        if self.due_turns.back() != Some(&key) {
            self.due_turns.push_back(key);
        }
    }

    pub(crate) fn pop_due_turn(&mut self) -> Option<ConsumerKey> {
        self.due_turns.pop_front()
    }

    pub(crate) fn pop_due_queue(&mut self) -> Option<QueueKey> {
        self.due_queues.pop_front()
    }

    pub(crate) fn pop_due_consumer(&mut self) -> Option<ConsumerKey> {
        self.due_consumers.pop_front()
    }

    pub(crate) fn has_due_work(&self) -> bool {
        self.has_due_consumers() || !self.due_queues.is_empty() || !self.due_turns.is_empty()
    }

    pub(crate) fn has_due_consumers(&self) -> bool {
        !self.due_consumers.is_empty()
    }
}
