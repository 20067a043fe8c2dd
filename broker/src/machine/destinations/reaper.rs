//! Frees the messages of deleted queues incrementally.
//!
//! A deleted queue disappears immediately from the broker and its statistics. The queue's messages are then
//! freed in small batches, so that a large backlog does not stall the broker.

use std::collections::VecDeque;
use std::time::Duration;

use corriere_core::Timestamp;

use crate::machine::budget::{MESSAGE_COST, WorkBudget};
use crate::machine::cache::MessageCache;
use crate::machine::ids::QueueKey;
use crate::machine::queue::Backlog;
use crate::machine::timers::{Timer, Timers};

const MESSAGES_PER_BATCH: usize = 1_024;
const BATCH_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(crate) struct Reaper {
    backlogs: VecDeque<(QueueKey, Backlog)>,
}

impl Reaper {
    /// Schedules a deleted queue's messages to be freed. Returns `true` if the reaper was idle; the caller
    /// must then call [`Reaper::run`].
    pub(crate) fn add(&mut self, queue: QueueKey, backlog: Backlog) -> bool {
        self.backlogs.push_back((queue, backlog));
        self.backlogs.len() == 1
    }

    /// Frees up to `MESSAGES_PER_BATCH` messages of deleted queues. If that limit is reached, schedules a
    /// timer to free the next batch. Does the same if `budget` runs out, which happens if one step deletes many
    /// small queues.
    pub(crate) fn run(
        &mut self,
        cache: &mut MessageCache,
        timers: &mut Timers,
        budget: &mut WorkBudget,
        now: Timestamp,
    ) {
        let mut freed = 0;
        while let Some((queue, backlog)) = self.backlogs.front_mut() {
            while let Some((position, entry)) = backlog.pop() {
                entry.cancel_timers(queue.at(position), timers, now);
                entry.release(cache);
                freed += 1;
                budget.charge(MESSAGE_COST);
                if freed == MESSAGES_PER_BATCH || budget.is_spent() {
                    return timers.insert(now.saturating_add(BATCH_INTERVAL), Timer::Reap);
                }
            }
            self.backlogs.pop_front();
        }
    }
}
