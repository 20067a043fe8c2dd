//! Pending timers, ordered by due time.

use std::collections::BTreeSet;

use corriere_core::Timestamp;
use corriere_core::time::Moment;

use super::ids::{EntryKey, QueueKey};

/// A timed event. Timers with the same due time fire in variant order.
///
/// `Expiry`, `PageExpiry` and `Job` are due at a wall-clock time, and the others at a steady time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Timer {
    /// Times out a blocked send, identified by its arrival sequence number.
    SendTimeout(u64),
    /// Lets reviews check the blocked send with this arrival number again.
    RecheckSend(u64),
    Expiry(EntryKey),
    /// Checks the queue for expired messages whose entries are not in memory.
    PageExpiry(QueueKey),
    /// A message's redelivery delay ends.
    Redelivery(EntryKey),
    /// A scheduled message may be due again.
    Job(EntryKey),
    /// Retries moving messages to a dead-letter queue after the store rejected the earlier write.
    RetryDeadLetters,
    /// Resumes spilling messages to temporary storage after a failed write.
    RetrySpill,
    /// Checks for slow consumers. This timer is scheduled only while an advisory topic has
    /// subscribers.
    CheckSlowConsumers,
    /// Dispatches a queue of scheduled messages that had to wait.
    RetryDispatch(QueueKey),
    /// Removes idle destinations and durable subscriptions that have been offline for too long.
    Cleanup,
    /// Forgets the duplicate ids that are older than `duplicate_id_window`.
    ExpireDuplicateIds,
    /// Continues to add retained messages to a subscription that had no room for them.
    RetryReplay(QueueKey),
    /// Writes the changed settings of a durable subscription again after the store rejected them.
    StoreChange(QueueKey),
    Mailbox(MailboxTimer),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum MailboxTimer {
    /// Publishes the will with this number.
    Will(u64),
    /// Deletes the mailbox with this number.
    Expiry(u64),
    /// Deletes the shared subscription of a group of mailboxes, unless it has members.
    GroupExpiry(QueueKey),
}

/// The timers that follow one clock.
#[derive(Debug, Default)]
struct Timeline {
    timed: BTreeSet<(Timestamp, Timer)>,
    /// The timers of single messages. Any number of them can be due at once, so they are kept apart
    /// from the other timers, which must not wait for them.
    message_timers: BTreeSet<(Timestamp, Timer)>,
}

impl Timeline {
    fn first(&self, skips_messages: bool) -> Option<(Timestamp, Timer)> {
        let message_timer = if skips_messages {
            None
        } else {
            self.message_timers.first()
        };
        self.timed
            .first()
            .into_iter()
            .chain(message_timer)
            .min()
            .copied()
    }

    #[inline]
    fn next_due(&self) -> Option<Timestamp> {
        earliest(
            self.timed.first().map(|(due, _)| *due),
            self.message_timers.first().map(|(due, _)| *due),
        )
    }

    fn has_due_message_timer(&self, time: Timestamp) -> bool {
        self.message_timers
            .first()
            .is_some_and(|(due, _)| *due <= time)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Timers {
    steady: Timeline,
    wall: Timeline,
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
            | Timer::RetryReplay(_)
            | Timer::Mailbox(_) => &mut self.steady.message_timers,
            _ => &mut self.steady.timed,
        }
    }

    /// Makes every job timer due by the wall-clock time `now`, so that its job checks its delivery
    /// time again.
    pub(crate) fn bring_jobs_forward(&mut self, now: Timestamp) {
        let timers = &mut self.wall.message_timers;
        let jobs: Vec<_> = timers
            .extract_if(.., |(_, timer)| matches!(timer, Timer::Job(_)))
            .collect();
        timers.extend(jobs.into_iter().map(|(due, timer)| (due.min(now), timer)));
    }

    /// Returns the steady time at which the next timer is due.
    #[inline]
    pub(crate) fn next_due(&self, now: Moment) -> Option<Timestamp> {
        earliest(
            self.steady.next_due(),
            self.wall.next_due().map(|due| now.to_steady(due)),
        )
    }

    fn first(&self, now: Moment, skips_messages: bool) -> Option<(Timestamp, Timer)> {
        let wall = self
            .wall
            .first(skips_messages)
            .map(|(due, timer)| (now.to_steady(due), timer));
        self.steady
            .first(skips_messages)
            .into_iter()
            .chain(wall)
            .min()
    }

    /// Takes the earliest timer that is due. With `skips_messages`, leaves the timers of single
    /// messages.
    pub(crate) fn pop_due(&mut self, now: Moment, skips_messages: bool) -> Option<Timer> {
        let (due, timer) = self.first(now, skips_messages)?;
        if due > now.steady {
            return None;
        }
        self.set_of(timer).pop_first();
        Some(timer)
    }

    pub(crate) fn has_due_message_timer(&self, now: Moment) -> bool {
        self.steady.has_due_message_timer(now.steady) || self.wall.has_due_message_timer(now.wall())
    }

    /// Returns whether an expiry or a job that was due at or before the wall-clock `time` has not
    /// fired yet.
    pub(crate) fn is_holding_back(&self, time: Timestamp) -> bool {
        self.wall.has_due_message_timer(time)
    }
}

fn earliest(this: Option<Timestamp>, that: Option<Timestamp>) -> Option<Timestamp> {
    match (this, that) {
        (Some(this), Some(that)) => Some(this.min(that)),
        _ => this.or(that),
    }
}
