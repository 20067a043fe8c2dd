//! Delayed and repeated delivery.
//!
//! A scheduled message is wrapped as a *job* and sent to an internal job queue, one per destination.
//! Transactions, flow control, paging and recovery therefore treat jobs like any other message. A job's
//! expiration is set to its delivery time, so the expiry index finds due jobs even if they are not in memory.
//!
//! When a job is due, it *fires*: one store batch appends the message to its destination, and either removes
//! the job or records its next delivery time. A crash can therefore neither repeat nor lose a delivery. A
//! recurring job stays in its job queue while it fires, so it can always be listed and cancelled.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::ProviderError;
use corriere_core::schedule::ORIGINAL_JOB_ID;
use corriere_core::{Destination, DiscardReason, Message, Schedule, Timestamp};
use corriere_store::{
    DeliveryState, EnqueueReason, Recipient, RemoveReason, ScanRange, StoreOperation, StoredId,
};

use crate::internal;
use crate::machine::accounts::Ticket;
use crate::machine::admission::{Demand, Limit, Origin};
use crate::machine::budget::{COPY_COST, CRON_COST, MAX_ATOMIC_COST};
use crate::machine::continuation::OnStored;
use crate::machine::errors::Expected;
use crate::machine::ids::{ConnectionKey, EntryKey, NO_CONNECTION, QueueKey};
use crate::machine::queue::{EntryState, JobIds, Queue};
use crate::machine::scheduler::{Firing, JobCandidate, UnloadedJob, job};
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::machine::timers::Timer;
use crate::machine::warnings::WarningKind;
use crate::schedule_guard::ScheduleGuard;

/// The maximum number of due scheduled messages that one job queue loads or delivers at a time.
const MAX_FIRINGS: usize = 256;
/// How often the broker retries a scheduled delivery that is waiting for free space, in milliseconds.
const FULL_POLL_MILLIS: u64 = 50;
/// The delay before retrying a scheduled delivery whose store write failed, or that exceeds its owner's share of the
/// store.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Machine {
    /// Returns each destination that has scheduled messages and its message count, sorted by kind and name.
    #[must_use]
    pub fn schedules(&self) -> Vec<(Destination, u64)> {
        let count = |queue: &Queue| Some((queue.policy().job_target.clone()?, queue.backlog().len()));
        let mut all: Vec<_> =
            self.destinations.job_queues().filter_map(count).filter(|(_, count)| *count > 0).collect();
        all.sort();
        all
    }

    /// Returns the destinations that may have a scheduled message whose job id has the hash `key`.
    pub(crate) fn job_targets(&self, key: u32) -> Vec<Destination> {
        let may_hold = |queue: &&Queue| {
            queue.backlog().pages().quarantined() > 0
                || queue
                    .job_ids()
                    .is_some_and(|ids| ids.unread_page().is_some() || ids.candidates(key).next().is_some())
        };
        let queues = self.destinations.job_queues().filter(may_hold);
        queues.filter_map(|queue| queue.policy().job_target.clone()).collect()
    }

    /// Returns the id of the newest message. Every later message has a higher id.
    pub(crate) fn last_stored_id(&self) -> StoredId {
        self.cache.last_id()
    }

    /// Returns the jobs in `source` whose ids have the hash `key`. Returns `None` if the ids have not been indexed
    /// since the restart. The caller must then submit `AdminRequest::IndexJobs`, and try again.
    pub(crate) fn find_jobs(&self, source: &Recipient, key: u32) -> Option<Vec<JobCandidate>> {
        let Some(queue) = self.queue_of(source) else { return Some(Vec::new()) };
        let (Some(ids), Some(target)) = (queue.job_ids(), &queue.policy().job_target) else {
            return Some(Vec::new());
        };
        if ids.unread_page().is_some() {
            return None;
        }
        let describe = |position| {
            if let Some(entry) = queue.backlog().get(position) {
                return Some(JobCandidate::Resident(queue.browsed(position, entry)));
            }
            let sequence = queue.backlog().pages().store_sequence(position)?;
            let range =
                ScanRange { recipient: source.clone(), priority: None, sequences: sequence..=sequence };
            let job = UnloadedJob { at: queue.key().at(position), target: target.clone() };
            Some(JobCandidate::Unloaded(range, job))
        };
        Some(ids.candidates(key).filter_map(describe).collect())
    }

    /// Returns whether a scheduled delivery to `target` is waiting for a store read or write, or may be waiting for
    /// a later step's budget.
    pub(crate) fn is_firing(&self, target: &Destination) -> bool {
        let queue = internal::job_queue(target).ok().and_then(|queue| self.destinations.find_queue(&queue));
        queue.is_some_and(|queue| {
            queue.usage().consumers() > 0
                || queue.backlog().is_reading()
                || self.timers.is_holding_back(self.context.wall())
                || self.tasks.contains(Task::Dispatch(queue.key()))
        })
    }

    /// If `message` is scheduled for later delivery, readdresses it to an internal queue, where it waits as a
    /// scheduler job.
    pub(super) fn divert_if_scheduled(
        &self,
        sender: ConnectionKey,
        message: &mut Arc<Message>,
    ) -> Result<(), ProviderError> {
        let now = self.context.wall();
        let (Some(schedule), Some(target)) = (Schedule::of(message)?, &message.headers().destination) else {
            return Ok(());
        };
        if !schedule.has_elapsed(now) {
            let (queue, due) =
                (internal::job_queue(target)?, self.scheduler.calendar().first(&schedule, now)?);
            let newest = schedule.is_delivery_time().then(|| self.destinations.last_key());
            job::wrap(Arc::make_mut(message), queue, due, newest);
            job::set_owner(Arc::make_mut(message), self.schedule_owner(sender));
        } else if job::original_id(message).is_some() {
            // A consumer that schedules the message again must get a job id of its own.
            Arc::make_mut(message).properties_mut_unchecked().remove(ORIGINAL_JOB_ID);
        }
        Ok(())
    }

    /// Delivers a job queue's due messages in order of delivery time. Runs again whenever a store read or
    /// write for the queue completes.
    pub(super) fn fire_due_jobs(&mut self, key: QueueKey, target: &Destination) {
        let now = self.context.now();
        while let Some(queue) = self.destinations.queue(key)
            && queue.usage().consumers() < MAX_FIRINGS as u64
        {
            let backlog = queue.backlog();
            let first = backlog.due_jobs().first().copied();
            if let Some(page @ (time, position)) = backlog.pages().next_expiry()
                && time <= self.context.wall()
                && first.is_none_or(|first| page <= first)
            {
                return self.scan_page(key.at(position), None);
            }
            let Some((due, position)) = first else {
                // Nothing is due, so use the time to index the ids of the recovered jobs.
                if let Some(page) = queue.job_ids().and_then(JobIds::unread_page) {
                    self.scan_page(key.at(page), None);
                }
                return;
            };
            let Some(job) = backlog.get(position).and_then(|entry| entry.body().cloned()) else {
                return self.load_due_jobs(key);
            };
            // A timer that is being held back may belong to an earlier job.
            let is_held_back = self.tasks.contains(Task::FireTimers) && self.timers.is_holding_back(due);
            if self.context.budget().is_spent() || is_held_back {
                return self.tasks.push(Task::Dispatch(key));
            }
            if self.suspend_if_denied(key.at(position), &job, target) {
                self.context.budget().charge(COPY_COST);
            } else if !self.fire(key.at(position), &job, target) {
                // Rounding lets repeated attempts share one timer.
                let retry = Timestamp((now.0 + 1).next_multiple_of(FULL_POLL_MILLIS));
                return self.timers.insert(retry, Timer::RetryDispatch(key));
            }
        }
    }

    fn load_due_jobs(&mut self, key: QueueKey) {
        let Some(backlog) = self.destinations.backlog(key).expected() else { return };
        let due = backlog.due_jobs().iter().take(MAX_FIRINGS).map(|(_, position)| *position);
        let wanted = due.filter(|position| backlog.needs_load(*position)).collect();
        self.load_bodies(key, wanted);
    }

    /// Starts delivering a scheduled message (`job`) that is due, by queuing a store batch that appends the
    /// message to `target`. Returns `false` if the delivery must wait, and the later jobs with it.
    fn fire(&mut self, at: EntryKey, job: &Message, target: &Destination) -> bool {
        let Some(entry) = self.destinations.entry(at).expected() else { return false };
        let (stored, due, firings, now) =
            (entry.message().id(), entry.job_time(), entry.firings(), self.context.wall());
        let (schedule, count) =
            (Schedule::of(job).ok().flatten().unwrap_or_default(), job::deliveries(job, firings) + 1);
        let cron_cost = if schedule.cron.is_some() { CRON_COST } else { 0 };
        if due > now {
            self.context.budget().charge(COPY_COST + 2 * cron_cost);
            self.postpone_job(
                at,
                self.scheduler.calendar().after_set_back(&schedule, count - 1, due, now),
                0,
            );
            return true;
        }
        let mut next = self.scheduler.calendar().next(&schedule, count, due, now);
        let message = Arc::new(job::delivery(job, target, &schedule, count, now));
        self.context.budget().charge(2 * COPY_COST + cron_cost + message.header_size() as u64);
        if let Err(error) = self.check_routing_cost(&message) {
            self.context.budget().charge(MAX_ATOMIC_COST);
            // The message was confirmed, so it waits until the subscriptions change or an operator cancels it.
            if self.warnings.is_due(target, WarningKind::Full, self.context.now()) {
                self.warn(target.clone(), None, format!("scheduled messages are waiting: {error}"));
            }
            return false;
        }
        // The last delivery replaces its job in the store, but each earlier one is a further message.
        let origin = if next.is_some() { Origin::Producer } else { Origin::Due };
        let demand = Demand::internal(target.clone(), Arc::clone(&message), job::owner(job), origin);
        let ticket = match self.admit_internal(&demand) {
            Ok(ticket) if next.is_some() => ticket,
            Ok(ticket) => {
                let owed = self.ticket_of(at);
                Ticket { memory: ticket.memory.or(owed.memory), ..owed }
            }
            Err(limit) => {
                self.warn_waiting(&demand, limit, "scheduled messages are waiting");
                // The jobs behind this one may belong to other users, or need no space in the store.
                let steps_aside = matches!(limit, Limit::StoreShare(_) | Limit::StoreFull);
                if steps_aside {
                    self.postpone_job(at, now.saturating_add(RETRY_DELAY), 0);
                }
                return steps_aside;
            }
        };
        let mut routed = self.route_send(message, NO_CONNECTION);
        match &mut routed {
            Some(routed) => self.charge(ticket, routed),
            None => {
                self.report_discard(target, DiscardReason::TemporaryDeleted);
                next = None;
            }
        }
        // A full store accepts a move, but not a copy.
        let reason = if next.is_some() { EnqueueReason::Copied } else { EnqueueReason::MovedIn };
        // It is too late to cancel the last firing, so its job is in flight.
        let (state, update) = if next.is_some() {
            let state = DeliveryState {
                failed_deliveries: firings.wrapping_add(1),
                not_before: next,
                since: now,
                ..DeliveryState::default()
            };
            (EntryState::Delayed, StoreOperation::DeliveryState { stored, state })
        } else {
            let removal =
                StoreOperation::Remove { stored, reason: RemoveReason::MovedOut, transaction: None };
            (EntryState::InFlight, removal)
        };
        if let Some(backlog) = self.destinations.backlog_mut(at.queue) {
            backlog.set_state(at.position, state);
        }
        let append =
            routed.as_ref().and_then(|routed| self.destinations.append_operation(routed, reason, || None));
        let operations = std::iter::once(update).chain(append).collect();
        let newest_subscription = self.scheduler.newest_subscription(stored, job);
        let _usage =
            self.destinations.queue(at.queue).map(|queue| queue.usage().add_consumer()).unwrap_or_default();
        let firing = Firing { job: at, routed, next, newest_subscription, _usage };
        self.writes.push_transfer(operations, OnStored::Firing(Box::new(firing)));
        true
    }

    pub(super) fn on_firing_stored(&mut self, firing: Firing, is_stored: bool) {
        let Firing { job: at, routed, next, newest_subscription, .. } = firing;
        self.schedule_queue(at.queue);
        if !is_stored {
            if let Some(routed) = routed {
                self.cache.release_routed(routed);
            }
            return self.postpone_job(at, self.context.wall().saturating_add(RETRY_DELAY), 0);
        }
        if let Some(next) = next {
            self.postpone_job(at, next, 1);
        } else if let Some(removed) = self.remove_entry(at, RemoveReason::MovedOut) {
            removed.entry.release(&mut self.cache);
        }
        if let Some(routed) = routed {
            self.publications.set_subscription_limit(newest_subscription);
            self.enqueue_routed(routed, EnqueueReason::MovedIn, None);
            self.publications.set_subscription_limit(None);
        }
    }

    /// Sets a scheduled job's next delivery time to `until`, and adds `new_firings` to the number of times
    /// that the job has been delivered. Does nothing if the job has been cancelled.
    fn postpone_job(&mut self, at: EntryKey, until: Timestamp, new_firings: u32) {
        if let Some(backlog) = self.destinations.backlog_mut(at.queue)
            && let Some(firings) =
                backlog.get(at.position).map(|entry| entry.firings().wrapping_add(new_firings))
        {
            backlog.update_job(at.position, EntryState::Delayed, until, firings);
            self.timers.insert(until, Timer::Job(at));
            self.pager.mark_idle(at);
        }
    }

    /// Returns the user whose permission the messages that `connection` schedules will need.
    pub(super) fn schedule_owner(&self, connection: ConnectionKey) -> Option<&str> {
        self.destinations.config().schedule_guard.as_ref()?;
        Some(self.clients.peer(connection)?.verified_user.as_deref().unwrap_or(ScheduleGuard::ANONYMOUS))
    }

    /// Sets a due job aside if its owner may not send to `target`. Returns whether it has done so.
    fn suspend_if_denied(&mut self, at: EntryKey, job: &Message, target: &Destination) -> bool {
        let Some(guard) = &self.destinations.config().schedule_guard else { return false };
        let Some(owner) = job::owner(job).filter(|owner| !guard.permits(owner, target)) else { return false };
        let Some(backlog) = self.destinations.backlog_mut(at.queue).expected() else { return false };
        // The job has no timer, so only `review_suspended_jobs` can wake it.
        backlog.set_state(at.position, EntryState::Delayed);
        self.pager.mark_idle(at);
        self.scheduler.suspended().insert(at, owner.into());
        true
    }

    /// Resumes those of the next suspended jobs whose owner is permitted again.
    pub(super) fn review_suspended_jobs(&mut self) {
        let Some(guard) = self.destinations.config().schedule_guard.clone() else { return };
        while let Some((at, owner)) = self.scheduler.suspended().next_to_review() {
            let target = self.destinations.queue(at.queue).and_then(|it| it.policy().job_target.as_ref());
            if target.is_none_or(|target| guard.permits(&owner, target)) {
                self.scheduler.suspended().remove(at);
                self.wake_job(at, EntryState::Delayed);
            }
            self.context.budget().charge(COPY_COST);
            if self.context.budget().is_spent() {
                return self.tasks.push(Task::ReviewSuspendedJobs);
            }
        }
    }
}
