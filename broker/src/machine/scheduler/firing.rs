//! Decides which job is delivered next, and what becomes of it afterwards.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker_store::{DeliveryState, EnqueueReason, RemoveReason, StoreOperation, StoredId};
use corriere_core::internal::MessageInternals;
use corriere_core::{Destination, Message, Schedule, Timestamp};

use super::{SchedulerStep, job};
use crate::machine::admission::{Demand, Limit, Origin};
use crate::machine::budget::{COPY_COST, CRON_COST};
use crate::machine::cache::RoutedMessage;
use crate::machine::continuation::{Firing, OnStored};
use crate::machine::errors::Expected;
use crate::machine::ids::{EntryKey, Position, QueueKey};
use crate::machine::queue::{EntryState, JobIds};
use crate::machine::tasks::Task;
use crate::machine::timers::Timer;

/// The maximum number of due scheduled messages that one job queue loads or delivers at a time.
const MAX_FIRINGS: usize = 256;
/// How often the broker retries a scheduled delivery that is waiting for free space, in
/// milliseconds.
const FULL_POLL_MILLIS: u64 = 50;
/// The delay before retrying a scheduled delivery whose store write failed, or that exceeds its
/// owner's share of the store.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What a job queue needs from the machine.
pub(crate) enum SchedulerRequest {
    ScanPage(EntryKey),
    LoadBodies(Vec<Position>),
    Deliver(Box<DueJob>),
}

/// A delivery that has not been admitted yet.
pub(crate) struct DueJob {
    pub(crate) at: EntryKey,
    pub(crate) message: Arc<Message>,
    pub(crate) demand: Demand,
    stored: StoredId,
    firings: u32,
    next: Option<Timestamp>,
    newest_subscription: Option<QueueKey>,
}

impl SchedulerStep<'_> {
    /// Marks the scheduled message (job) at `at` as due, provided that it is still in the state
    /// given by `waiting`. Returns `false` if the entry is not a job.
    pub(crate) fn wake(&mut self, at: EntryKey, waiting: EntryState) -> bool {
        let queue = self
            .destinations
            .queue_mut(at.queue)
            .filter(|it| it.policy().job_target.is_some());
        let Some(queue) = queue else { return false };
        if let Some(entry) = queue
            .backlog()
            .get(at.position)
            .filter(|entry| entry.state() == waiting)
        {
            let (due, firings) = (entry.job_time(), entry.firings());
            queue
                .backlog_mut()
                .update_job(at.position, EntryState::Due, due, firings);
            self.pager.mark_idle(at);
            self.context.schedule_queue(queue);
        }
        true
    }

    /// Makes the job at `at` due now, unless it is due already.
    ///
    /// Only its time changes, in memory and in the store. The job then fires like any other, so a
    /// crash can neither lose nor repeat the delivery.
    pub(crate) fn run_now(&mut self, at: EntryKey) {
        let now = self.context.wall();
        let Some(queue) = self.destinations.queue_mut(at.queue).expected() else {
            return;
        };
        let Some(entry) = queue.backlog().get(at.position).expected() else {
            return;
        };
        if entry.job_time() <= now {
            return;
        }

        let firings = entry.firings();
        entry.cancel_timers(at, self.timers, self.context.now());
        if queue.stores(entry.message()) {
            let state = DeliveryState {
                failed_deliveries: firings,
                not_before: Some(now),
                since: now,
                ..DeliveryState::default()
            };
            let stored = entry.message().id();
            self.writes
                .push(StoreOperation::DeliveryState { stored, state });
        }
        queue
            .backlog_mut()
            .update_job(at.position, EntryState::Due, now, firings);
        self.pager.mark_idle(at);
        self.context.schedule_queue(queue);
    }

    /// Returns what the job queue `key` needs next, so that its due messages reach `target` in
    /// order of delivery time.
    pub(crate) fn poll(&mut self, key: QueueKey, target: &Destination) -> Option<SchedulerRequest> {
        while let Some(queue) = self.destinations.queue(key)
            && queue.usage().consumers() < MAX_FIRINGS as u64
        {
            let backlog = queue.backlog();
            let first = backlog.due_jobs().first().copied();
            if let Some(page @ (time, position)) = backlog.pages().next_expiry()
                && time <= self.context.wall()
                && first.is_none_or(|first| page <= first)
            {
                return Some(SchedulerRequest::ScanPage(key.at(position)));
            }
            let Some((due, position)) = first else {
                // Nothing is due, so use the time to index the ids of the recovered jobs.
                let page = queue.job_ids().and_then(JobIds::unread_page)?;
                return Some(SchedulerRequest::ScanPage(key.at(page)));
            };
            let Some(job) = backlog
                .get(position)
                .and_then(|entry| entry.body().cloned())
            else {
                let due = backlog
                    .due_jobs()
                    .iter()
                    .take(MAX_FIRINGS)
                    .map(|(_, position)| *position);
                return Some(SchedulerRequest::LoadBodies(
                    due.filter(|it| backlog.needs_load(*it)).collect(),
                ));
            };
            // A timer that is being held back may belong to an earlier job.
            let is_held_back =
                self.tasks.contains(Task::FireTimers) && self.timers.is_holding_back(due);
            if self.context.budget().is_spent() || is_held_back {
                self.tasks.push(Task::Dispatch(key));
                break;
            }
            self.context.budget().charge(COPY_COST);
            if !self.suspend_if_denied(key.at(position), &job, target)
                && let Some(due) = self.prepare(key.at(position), &job, target)
            {
                return Some(SchedulerRequest::Deliver(Box::new(due)));
            }
        }
        None
    }

    /// Builds the next delivery of `job`. Postpones the job instead if the clock has been set back.
    fn prepare(&mut self, at: EntryKey, job: &Message, target: &Destination) -> Option<DueJob> {
        let entry = self.destinations.entry(at).expected()?;
        let (stored, due, firings, now) = (
            entry.message().id(),
            entry.job_time(),
            entry.firings(),
            self.context.wall(),
        );
        let (schedule, count) = (
            Schedule::of(job).ok().flatten().unwrap_or_default(),
            job::deliveries(job, firings) + 1,
        );
        let cron_cost = if schedule.cron.is_some() {
            CRON_COST
        } else {
            0
        };
        if due > now {
            self.context.budget().charge(2 * cron_cost);
            self.postpone(
                at,
                self.scheduler
                    .calendar
                    .after_set_back(&schedule, count - 1, due, now),
                0,
            );
            return None;
        }

        let next = self.scheduler.calendar.next(&schedule, count, due, now);
        let message = Arc::new(job::delivery(job, target, &schedule, count, now));
        self.context
            .budget()
            .charge(COPY_COST + cron_cost + message.header_size() as u64);

        // The last delivery replaces its job in the store, but each earlier one is a further
        // message.
        let origin = if next.is_some() {
            Origin::Producer
        } else {
            Origin::Due
        };
        let demand = Demand::internal(
            target.clone(),
            Arc::clone(&message),
            job::owner(job),
            origin,
        );
        let newest_subscription = self.scheduler.newest_subscription(stored, job);
        Some(DueJob {
            at,
            message,
            demand,
            stored,
            firings,
            next,
            newest_subscription,
        })
    }

    /// Tries a delivery again later. `limit` is the limit that it has reached, if any. Returns
    /// `false` if the later jobs must wait with it.
    pub(crate) fn defer(&mut self, job: &DueJob, limit: Option<Limit>) -> bool {
        // The jobs behind this one may belong to other users, or need no space in the store.
        if matches!(limit, Some(Limit::StoreShare(_) | Limit::StoreFull)) {
            self.postpone(job.at, self.context.wall().saturating_add(RETRY_DELAY), 0);
            return true;
        }
        // Rounding lets repeated attempts share one timer.
        let retry = Timestamp((self.context.now().0 + 1).next_multiple_of(FULL_POLL_MILLIS));
        self.timers
            .insert(retry, Timer::RetryDispatch(job.at.queue));
        false
    }

    /// Stores a delivery together with the new state of its job. `routed` is `None` if the
    /// destination no longer exists, which ends the schedule.
    pub(crate) fn fire(&mut self, job: &DueJob, routed: Option<RoutedMessage>) {
        let DueJob {
            at,
            stored,
            firings,
            newest_subscription,
            ..
        } = *job;
        let next = if routed.is_some() { job.next } else { None };

        // A full store accepts a move, but not a copy.
        let reason = if next.is_some() {
            EnqueueReason::Copied
        } else {
            EnqueueReason::MovedIn
        };

        // It is too late to cancel the last firing, so its job is in flight.
        let (state, update) = if next.is_some() {
            let state = DeliveryState {
                failed_deliveries: firings.wrapping_add(1),
                not_before: next,
                since: self.context.wall(),
                ..DeliveryState::default()
            };
            (
                EntryState::Delayed,
                StoreOperation::DeliveryState { stored, state },
            )
        } else {
            let removal = StoreOperation::Remove {
                stored,
                reason: RemoveReason::MovedOut,
                transaction: None,
            };
            (EntryState::InFlight, removal)
        };
        if let Some(backlog) = self.destinations.backlog_mut(at.queue) {
            backlog.set_state(at.position, state);
        }

        let append = routed
            .as_ref()
            .and_then(|routed| self.destinations.append_operation(routed, reason, || None));
        let operations = std::iter::once(update).chain(append).collect();
        let _usage = self
            .destinations
            .queue(at.queue)
            .map_or_default(|queue| queue.usage().add_consumer());
        let firing = Firing {
            job: at,
            routed,
            next,
            newest_subscription,
            _usage,
        };
        self.writes
            .push_transfer(operations, OnStored::Firing(Box::new(firing)));
    }

    /// Returns `true` if the job has made its last delivery. The caller must then remove it.
    pub(crate) fn on_stored(&mut self, firing: &Firing, is_stored: bool) -> bool {
        match (is_stored, firing.next) {
            (false, _) => self.postpone(
                firing.job,
                self.context.wall().saturating_add(RETRY_DELAY),
                0,
            ),
            (true, Some(next)) => self.postpone(firing.job, next, 1),
            (true, None) => return true,
        }
        false
    }

    /// Sets a scheduled job's next delivery time to `until`, and adds `new_firings` to the number
    /// of times that the job has been delivered. Does nothing if the job has been cancelled.
    fn postpone(&mut self, at: EntryKey, until: Timestamp, new_firings: u32) {
        if let Some(backlog) = self.destinations.backlog_mut(at.queue)
            && let Some(firings) = backlog
                .get(at.position)
                .map(|entry| entry.firings().wrapping_add(new_firings))
        {
            backlog.update_job(at.position, EntryState::Delayed, until, firings);
            self.timers.insert(until, Timer::Job(at));
            self.pager.mark_idle(at);
        }
    }
}
