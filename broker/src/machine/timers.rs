//! Pending timers, ordered by due time.

use std::collections::BTreeSet;

use corriere_core::Timestamp;

use super::ids::{ConsumerKey, EntryKey, QueueKey};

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
    /// Removes idle destinations and durable subscriptions that have been offline for too long.
    Cleanup,
    /// Forgets the duplicate ids that are older than `duplicate_id_window`.
    ExpireDuplicateIds,
    /// Continues the search for suspended schedules that can be resumed.
    ReviewSuspendedJobs,
}

#[derive(Debug, Default)]
pub(crate) struct Timers(BTreeSet<(Timestamp, Timer)>);

impl Timers {
    pub(crate) fn insert(&mut self, due: Timestamp, timer: Timer) {
        self.0.insert((due, timer));
    }

    pub(crate) fn remove(&mut self, due: Timestamp, timer: Timer) {
        self.0.remove(&(due, timer));
    }

    pub(crate) fn next_due(&self) -> Option<Timestamp> {
        self.0.first().map(|(due, _)| *due)
    }

    pub(crate) fn pop_due(&mut self, now: Timestamp) -> Option<Timer> {
        if self.next_due()? > now {
            return None;
        }
        self.0.pop_first().map(|(_, timer)| timer)
    }
}
