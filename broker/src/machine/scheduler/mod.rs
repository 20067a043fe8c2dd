//! The state of the scheduler. See `handlers/schedule.rs` for how scheduled messages are stored and delivered.

mod calendar;
pub(crate) mod job;
mod suspended;

use corriere_core::{Destination, Message, Timestamp};

pub(crate) use self::calendar::{Calendar, time_zone};
use corriere_store::{RecoveredMessage, ScanRange, StoredId};

use self::suspended::SuspendedJobs;
use super::cache::RoutedMessage;
use super::ids::{EntryKey, Location, QueueKey};
use super::queue::BrowsedMessage;
use super::usage::UsageToken;
use crate::config::BrokerConfig;
use crate::status::MessageState;

/// A job whose id has the hash that a search asked for. The caller must compare the id itself.
#[derive(Debug)]
pub(crate) enum JobCandidate {
    Resident(BrowsedMessage),
    /// The job's queue entry is not in memory. A store scan of the range returns only this job.
    Unloaded(ScanRange, UnloadedJob),
}

#[derive(Debug)]
pub(crate) struct UnloadedJob {
    pub(in crate::machine) at: EntryKey,
    pub(in crate::machine) target: Destination,
}

impl UnloadedJob {
    /// Describes the job, given the metadata that the store has listed.
    pub(crate) fn browsed(&self, job: &RecoveredMessage) -> BrowsedMessage {
        BrowsedMessage {
            location: Location { at: self.at, stored: job.stored, store_sequence: job.sequence },
            body: None,
            size: job.size,
            state: MessageState::Delayed,
            failed_deliveries: job.state.failed_deliveries,
            job: Some((self.target.clone(), job.state.not_before.or(job.expiration).unwrap_or_default())),
        }
    }
}

/// One delivery of a scheduled message to its destination. The delivery is waiting for its store write to
/// complete.
#[derive(Debug)]
pub(crate) struct Firing {
    pub(crate) job: EntryKey,
    /// The message to enqueue, or `None` if it was scheduled for a temporary destination that no longer
    /// exists.
    pub(crate) routed: Option<RoutedMessage>,
    /// The time of the scheduled message's next delivery, or `None` if this delivery is the last.
    pub(crate) next: Option<Timestamp>,
    /// The key of the newest subscription that may receive the message, or `None` for all subscriptions.
    pub(crate) newest_subscription: Option<QueueKey>,
    /// A guard that counts this delivery as a consumer of the queue of scheduled jobs. The scheduler uses
    /// that queue's consumer count to limit the number of deliveries in progress.
    pub(crate) _usage: UsageToken,
}

#[derive(Debug)]
pub(crate) struct Scheduler {
    calendar: Calendar,
    /// The highest message id and the highest queue key at the end of recovery. They identify the scheduled
    /// messages and subscriptions that existed before the restart.
    recovered: (StoredId, QueueKey),
    suspended: SuspendedJobs,
}

impl Scheduler {
    pub(crate) fn new(config: &BrokerConfig) -> Self {
        let calendar = Calendar::new(&config.scheduler_time_zone);
        Self { calendar, recovered: (StoredId(0), QueueKey(0)), suspended: SuspendedJobs::default() }
    }

    pub(crate) fn calendar(&self) -> &Calendar {
        &self.calendar
    }

    pub(crate) fn suspended(&mut self) -> &mut SuspendedJobs {
        &mut self.suspended
    }

    pub(crate) fn end_recovery(&mut self, last_id: StoredId, last_key: QueueKey) {
        self.recovered = (last_id, last_key);
    }

    /// Returns the key of the newest subscription that existed when the scheduled message `job` was sent.
    /// Later subscriptions do not receive the message. Returns `None` if `job` has no JMS delivery time.
    ///
    /// Queue keys do not survive a restart, so a recovered job is delivered to every recovered subscription.
    pub(crate) fn newest_subscription(&self, id: StoredId, job: &Message) -> Option<QueueKey> {
        job::newest_subscription(job).map(|key| if id <= self.recovered.0 { self.recovered.1 } else { key })
    }
}
