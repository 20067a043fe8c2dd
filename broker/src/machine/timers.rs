//! Pending timers, ordered by due time, and the work that is waiting for a later step's budget.

use std::collections::{BTreeSet, VecDeque};

use corriere_core::Timestamp;
use corriere_core::collections::LookupSet;
use corriere_core::time::Moment;

use super::ids::{ConnectionKey, ConsumerKey, EntryKey, QueueKey, TopicKey};

/// A timed event. Timers with the same due time fire in variant order.
///
/// `Expiry`, `PageExpiry` and `Job` are due at a wall-clock time, and the others at a steady time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Timer {
    /// Times out a blocked send, identified by its arrival sequence number.
    SendTimeout(u64),
    Expiry(EntryKey),
    /// Checks the queue for expired messages whose entries are not in memory.
    PageExpiry(QueueKey),
    /// A message's redelivery delay ends.
    Redelivery(EntryKey),
    /// A scheduled message may be due again.
    Job(EntryKey),
    /// Retries moving messages to a dead-letter queue after the store rejected the earlier write.
    RetryDeadLetters,
    /// Continues that retry after it yielded to other work.
    ResumeDeadLetters,
    /// Continues the search for overdue messages in a durable subscription whose replacement has failed.
    ResumeRestored(QueueKey),
    /// Resumes spilling messages to temporary storage after a failed write.
    RetrySpill,
    /// Frees the next batch of messages from deleted queues.
    Reap,
    /// Checks for slow consumers. This timer is scheduled only while an advisory topic has subscribers.
    CheckSlowConsumers,
    /// Resumes a queue's dispatch scan after the scan yielded to other work.
    ResumeDispatch(QueueKey),
    /// Resumes a browser's scan or a consumer's redeliveries after they yielded to other work.
    ResumeConsumer(ConsumerKey),
    /// Resumes allowing the bodies of a consumer's deliveries to leave memory.
    ResumeRelease(ConsumerKey),
    /// Continues a connection's unfinished operations, and then the inputs that wait for them.
    ResumeSettlement(ConnectionKey),
    /// Resumes offering a topic's messages to its non-durable subscriptions.
    ResumePublish(TopicKey),
    /// Resumes choosing the subscribers of uncommitted messages, so that they can leave memory.
    ResumeBinding,
    /// Resumes the search for blocked sends that now fit in memory.
    ResumeAdmission,
    /// Resumes the search for blocked sends that must wait for the store since it became full.
    ResumeStoreFull,
    /// Resumes releasing the blocked sends that no longer have to wait for the store.
    ResumeStoreSpace,
    /// Removes idle destinations and durable subscriptions that have been offline for too long.
    Cleanup,
    /// Forgets the duplicate ids that are older than `duplicate_id_window`.
    ExpireDuplicateIds,
    /// Continues the search for suspended schedules that can be resumed.
    ReviewSuspendedJobs,
    /// Publishes the will with this number.
    Will(u64),
    /// Deletes the mailbox with this number.
    MailboxExpiry(u64),
    /// Continues to add retained messages to the mailbox with this number.
    ReplayRetained(u64),
    /// Deletes the shared subscriptions of the groups of mailboxes that have no members.
    DeleteGroups,
}

/// The timers that follow one clock.
#[derive(Debug, Default)]
struct Timeline {
    timed: BTreeSet<(Timestamp, Timer)>,
    /// The timers of single messages. Any number of them can be due at once, so they are kept apart from the
    /// other timers, which must not wait for them.
    message_timers: BTreeSet<(Timestamp, Timer)>,
}

impl Timeline {
    /// Returns the earliest timer, ignoring the message timers if they are paused.
    fn first(&self, is_paused: bool) -> Option<(Timestamp, Timer)> {
        let message_timer = if is_paused { None } else { self.message_timers.first() };
        self.timed.first().into_iter().chain(message_timer).min().copied()
    }

    fn has_due_message_timer(&self, time: Timestamp) -> bool {
        self.message_timers.first().is_some_and(|(due, _)| *due <= time)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Timers {
    steady: Timeline,
    wall: Timeline,
    /// Whether message timers that are due are waiting for a later step's budget.
    is_paused: bool,
    /// The postponed work in first-in, first-out order, so that expensive work cannot starve the rest.
    postponed: VecDeque<Timer>,
    /// The elements of `postponed`.
    is_postponed: LookupSet<Timer>,
}

impl Timers {
    pub(crate) fn insert(&mut self, due: Timestamp, timer: Timer) {
        self.set_of(timer).insert((due, timer));
    }

    pub(crate) fn remove(&mut self, due: Timestamp, timer: Timer) {
        self.set_of(timer).remove(&(due, timer));
    }

    fn set_of(&mut self, timer: Timer) -> &mut BTreeSet<(Timestamp, Timer)> {
        match timer {
            Timer::Expiry(_) | Timer::Job(_) => &mut self.wall.message_timers,
            Timer::PageExpiry(_) => &mut self.wall.timed,
            Timer::SendTimeout(_)
            | Timer::Redelivery(_)
            | Timer::Will(_)
            | Timer::ReplayRetained(_)
            | Timer::MailboxExpiry(_) => &mut self.steady.message_timers,
            _ => &mut self.steady.timed,
        }
    }

    /// Makes every job timer due by the wall-clock time `now`, so that its job checks its delivery time again.
    pub(crate) fn bring_jobs_forward(&mut self, now: Timestamp) {
        let timers = &mut self.wall.message_timers;
        let jobs: Vec<_> = timers.extract_if(.., |(_, timer)| matches!(timer, Timer::Job(_))).collect();
        timers.extend(jobs.into_iter().map(|(due, timer)| (due.min(now), timer)));
    }

    /// Returns the steady time at which the machine needs its next tick.
    pub(crate) fn wake_at(&self, now: Moment) -> Option<Timestamp> {
        if self.is_paused || !self.postponed.is_empty() {
            return Some(now.steady);
        }
        self.first(now).map(|(due, _)| due)
    }

    /// Returns the earliest timer that is not paused, and the steady time at which it is due.
    fn first(&self, now: Moment) -> Option<(Timestamp, Timer)> {
        let wall = self.wall.first(self.is_paused).map(|(due, timer)| (now.to_steady(due), timer));
        self.steady.first(self.is_paused).into_iter().chain(wall).min()
    }

    pub(crate) fn pop_due(&mut self, now: Moment) -> Option<Timer> {
        let (due, timer) = self.first(now)?;
        if due > now.steady {
            return None;
        }
        self.set_of(timer).pop_first();
        Some(timer)
    }

    /// Holds back the message timers until [`Self::resume_message_timers`], if any of them is due.
    pub(crate) fn pause_message_timers(&mut self, now: Moment) {
        self.is_paused =
            self.steady.has_due_message_timer(now.steady) || self.wall.has_due_message_timer(now.wall());
    }

    pub(crate) fn resume_message_timers(&mut self) {
        self.is_paused = false;
    }

    /// Returns whether an expiry or a job that was due at or before the wall-clock `time` is being held back.
    pub(crate) fn is_holding_back(&self, time: Timestamp) -> bool {
        self.is_paused && self.wall.has_due_message_timer(time)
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
