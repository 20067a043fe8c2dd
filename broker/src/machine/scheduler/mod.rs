//! Delayed and repeated delivery.
//!
//! A scheduled message is wrapped as a *job* and sent to an internal job queue, one per
//! destination. Transactions, flow control, paging and recovery therefore treat jobs like any other
//! message. A job's expiration is set to its delivery time, so the expiry index finds due jobs even
//! if they are not in memory.
//!
//! When a job is due, it *fires*: one store batch appends the message to its destination, and
//! either removes the job or records its next delivery time. A crash can therefore neither repeat
//! nor lose a delivery. A recurring job stays in its job queue while it fires, so it can always be
//! listed and cancelled.

mod calendar;
mod firing;
pub(crate) mod job;
mod pages;
mod search;
mod suspended;

use std::sync::Arc;

use corriere_broker_store::StoredId;
use corriere_core::internal::{MessageInternals, ScheduleInternals};
use corriere_core::provider::ProviderError;
use corriere_core::schedule::ORIGINAL_JOB_ID;
use corriere_core::{Message, Schedule, Timestamp};

use self::calendar::Calendar;
pub(crate) use self::calendar::time_zone;
pub(crate) use self::firing::{DueJob, SchedulerRequest};
pub(crate) use self::search::{JobCandidate, find_jobs};
use self::suspended::SuspendedJobs;
use super::context::StepContext;
use super::continuation::OnStored;
use super::destinations::Destinations;
use super::ids::QueueKey;
use super::paging::Pager;
use super::store_writes::StoreWrites;
use super::tasks::Tasks;
use super::timers::Timers;
use crate::config::BrokerConfig;
use crate::reserved_names;

/// The scheduler, with the parts of the machine that it borrows for one call.
///
/// # Calling protocol
///
/// 1. Call [`Self::wake`] when the expiry or the timer of a job fires. That puts its queue on the
///    work list.
/// 2. Instead of dispatching that queue, call [`Self::poll`] and do what it asks.
/// 3. Answer a [`DueJob`] with [`Self::fire`] if its message is admitted, and with [`Self::defer`]
///    otherwise.
/// 4. Call [`Self::on_stored`] when the write of a firing has completed.
pub(crate) struct SchedulerStep<'a> {
    pub(crate) scheduler: &'a mut Scheduler,
    pub(crate) context: &'a mut StepContext,
    pub(crate) timers: &'a mut Timers,
    pub(crate) tasks: &'a mut Tasks,
    pub(crate) destinations: &'a mut Destinations,
    pub(crate) pager: &'a mut Pager,
    pub(crate) writes: &'a mut StoreWrites<OnStored>,
}

#[derive(Debug)]
pub(crate) struct Scheduler {
    calendar: Calendar,
    /// The highest message id and the highest queue key at the end of recovery. They identify the
    /// scheduled messages and subscriptions that existed before the restart.
    recovered: (StoredId, QueueKey),
    suspended: SuspendedJobs,
}

impl Scheduler {
    pub(crate) fn new(config: &BrokerConfig) -> Self {
        let calendar = Calendar::new(&config.scheduler_time_zone);
        Self {
            calendar,
            recovered: (StoredId(0), QueueKey(0)),
            suspended: SuspendedJobs::default(),
        }
    }

    /// Turns `message` into a job if it is scheduled for later delivery, and returns whether it is.
    /// `last_queue` is the newest queue or subscription.
    #[inline]
    pub(crate) fn divert(
        &self,
        message: &mut Arc<Message>,
        now: Timestamp,
        last_queue: QueueKey,
    ) -> Result<bool, ProviderError> {
        let (Some(schedule), Some(target)) =
            (Schedule::of(message)?, &message.headers().destination)
        else {
            return Ok(false);
        };

        if !schedule.has_elapsed(now) {
            let queue = reserved_names::job_queue(target)?;
            let due = self.calendar.first(&schedule, now)?;
            job::wrap(
                Arc::make_mut(message),
                queue,
                due,
                schedule.is_delivery_time().then_some(last_queue),
            );
            return Ok(true);
        }

        if job::original_id(message).is_some() {
            // A consumer that schedules the message again must get a job id of its own.
            Arc::make_mut(message)
                .properties_mut_unchecked()
                .remove(ORIGINAL_JOB_ID);
        }
        Ok(false)
    }

    /// Fails if [`Self::divert`] would.
    pub(crate) fn check(&self, message: &Message, now: Timestamp) -> Result<(), ProviderError> {
        if let (Some(schedule), Some(target)) =
            (Schedule::of(message)?, &message.headers().destination)
            && !schedule.has_elapsed(now)
        {
            reserved_names::job_queue(target)?;
            self.calendar.first(&schedule, now)?;
        }
        Ok(())
    }

    pub(crate) fn end_recovery(&mut self, last_id: StoredId, last_key: QueueKey) {
        self.recovered = (last_id, last_key);
    }

    /// Returns the key of the newest subscription that existed when the scheduled message `job` was
    /// sent. Later subscriptions do not receive the message. Returns `None` if `job` has no JMS
    /// delivery time.
    ///
    /// Queue keys do not survive a restart, so a recovered job is delivered to every recovered
    /// subscription.
    fn newest_subscription(&self, id: StoredId, job: &Message) -> Option<QueueKey> {
        job::newest_subscription(job).map(|key| {
            if id <= self.recovered.0 {
                self.recovered.1
            } else {
                key
            }
        })
    }
}
