//! Pending timers, ordered by due time, and the work that is waiting for a later step's budget.

use std::collections::{BTreeSet, VecDeque};

use corriere_core::Timestamp;

use super::ids::{ConsumerKey, EntryKey, QueueKey, TopicKey};

/// A timed event. Timers with the same due time fire in variant order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// Times out a blocked send, identified by its arrival sequence number.
    SendTimeout(u64),
    Expiry(EntryKey),
    /// Checks the queue for expired messages whose entries are not in memory.
    PageExpiry(QueueKey),
    /// A message's redelivery delay ends, or a recurring scheduled message is due again.
    Redelivery(EntryKey),
    /// Retries moving messages to a dead-letter queue after the store rejected the earlier write.
    RetryDeadLetters,
    /// Resumes spilling messages to temporary storage after a failed write.
    RetrySpill,
    /// Frees the next batch of messages from deleted queues.
    Reap,
    /// Checks for slow consumers. This timer is scheduled only while an advisory topic has subscribers.
    CheckSlowConsumers,
    /// Resumes a queue's dispatch scan after the scan yielded to other work.
    ResumeDispatch(QueueKey),
    /// Resumes a browser's scan after the scan yielded to other work.
    ResumeBrowse(ConsumerKey),
    /// Resumes offering a topic's messages to its non-durable subscriptions.
    ResumePublish(TopicKey),
    /// Resumes choosing the subscribers of uncommitted messages, so that they can leave memory.
    ResumeBinding,
    /// Removes idle destinations and durable subscriptions that have been offline for too long.
    Cleanup,
    /// Forgets the duplicate ids that are older than `duplicate_id_window`.
    ExpireDuplicateIds,
    /// Continues the search for suspended schedules that can be resumed.
    ReviewSuspendedJobs,
}

#[derive(Debug, Default)]
pub(crate) struct Timers {
    timed: BTreeSet<(Timestamp, Timer)>,
    /// The postponed work in first-in, first-out order, so that expensive work cannot starve the rest.
    postponed: VecDeque<Timer>,
    /// The elements of `postponed`.
    is_postponed: BTreeSet<Timer>,
}

impl Timers {
    pub(crate) fn insert(&mut self, due: Timestamp, timer: Timer) {
        self.timed.insert((due, timer));
    }

    pub(crate) fn remove(&mut self, due: Timestamp, timer: Timer) {
        self.timed.remove(&(due, timer));
    }

    pub(crate) fn next_due(&self) -> Option<Timestamp> {
        self.timed.first().map(|(due, _)| *due)
    }

    pub(crate) fn pop_due(&mut self, now: Timestamp) -> Option<Timer> {
        if self.next_due()? > now {
            return None;
        }
        self.timed.pop_first().map(|(_, timer)| timer)
    }

    /// Fires `timer` in a later step, after the work that was postponed earlier.
    pub(crate) fn postpone(&mut self, timer: Timer) {
        if self.is_postponed.insert(timer) {
            self.postponed.push_back(timer);
        }
    }

    pub(crate) fn is_postponed(&self, timer: Timer) -> bool {
        self.is_postponed.contains(&timer)
    }

    pub(crate) fn postponed_count(&self) -> usize {
        self.postponed.len()
    }

    pub(crate) fn pop_postponed(&mut self) -> Option<Timer> {
        let timer = self.postponed.pop_front()?;
        self.is_postponed.remove(&timer);
        Some(timer)
    }
}
