//! Admits, routes and enqueues what the scheduler delivers, and answers queries about its queues.

use std::sync::Arc;

use corriere_broker_store::{EnqueueReason, Recipient, RemoveReason, StoredId};
use corriere_core::{Destination, DiscardReason};

use crate::machine::accounts::Ticket;
use crate::machine::admission::Origin;
use crate::machine::budget::MAX_ATOMIC_COST;
use crate::machine::continuation::Firing;
use crate::machine::ids::{NO_CONNECTION, QueueKey};
use crate::machine::queue::Queue;
use crate::machine::scheduler::{self, DueJob, JobCandidate, SchedulerRequest};
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::machine::warnings::WarningKind;
use crate::reserved_names;

impl Machine {
    /// Delivers a job queue's due messages. Runs again whenever a store read or write for the queue
    /// completes.
    pub(super) fn fire_due_jobs(&mut self, key: QueueKey, target: &Destination) {
        while let Some(request) = self.scheduler().poll(key, target) {
            match request {
                SchedulerRequest::ScanPage(page) => return self.scan_page(page, None),
                SchedulerRequest::LoadBodies(positions) => return self.load_bodies(key, positions),
                SchedulerRequest::Deliver(job) => {
                    if !self.deliver_job(&job, target) {
                        return;
                    }
                }
            }
        }
    }

    /// Returns `false` if the delivery must wait, and the later jobs with it.
    fn deliver_job(&mut self, job: &DueJob, target: &Destination) -> bool {
        if let Err(error) = self.check_routing_cost(&job.message) {
            self.context.budget().charge(MAX_ATOMIC_COST);
            // The message was confirmed, so it waits until the subscriptions change or an operator
            // cancels it.
            if self
                .warnings
                .is_due(target, WarningKind::Full, self.context.now())
            {
                self.warn(
                    target.clone(),
                    None,
                    format!("scheduled messages are waiting: {error}"),
                );
            }
            return self.scheduler().defer(job, None);
        }

        let mut ticket = match self.admit_internal(&job.demand) {
            Ok(ticket) => ticket,
            Err(limit) => {
                self.warn_waiting(&job.demand, limit, "scheduled messages are waiting");
                return self.scheduler().defer(job, Some(limit));
            }
        };
        if job.demand.origin == Origin::Due {
            let owed = self.ticket_of(job.at);
            ticket = Ticket {
                memory: ticket.memory.or(owed.memory),
                ..owed
            };
        }

        let mut routed = self.route_send(Arc::clone(&job.message), NO_CONNECTION);
        match &mut routed {
            Some(routed) => self.charge(ticket, routed),
            None => self.report_discard(target, DiscardReason::TemporaryDeleted),
        }
        self.scheduler().fire(job, routed);
        true
    }

    pub(super) fn on_firing_stored(&mut self, firing: Firing, is_stored: bool) {
        self.schedule_queue(firing.job.queue);
        if self.scheduler().on_stored(&firing, is_stored)
            && let Some(removed) = self.remove_entry(firing.job, RemoveReason::MovedOut)
        {
            removed.entry.release(&mut self.cache);
        }
        let Some(routed) = firing.routed else { return };
        if !is_stored {
            return self.cache.release_routed(routed);
        }
        self.publications
            .set_subscription_limit(firing.newest_subscription);
        self.enqueue_routed(routed, EnqueueReason::MovedIn, None);
        self.publications.set_subscription_limit(None);
    }

    /// Returns each destination that has scheduled messages and its message count, sorted by kind
    /// and name.
    #[must_use]
    pub fn schedules(&self) -> Vec<(Destination, u64)> {
        let count =
            |queue: &Queue| Some((queue.policy().job_target.clone()?, queue.backlog().len()));
        let mut all: Vec<_> = self
            .destinations
            .job_queues()
            .filter_map(count)
            .filter(|(_, count)| *count > 0)
            .collect();
        all.sort();
        all
    }

    /// Returns the destinations that may have a scheduled message whose job id has the hash `key`.
    pub(crate) fn job_targets(&self, key: u32) -> Vec<Destination> {
        let may_hold = |queue: &&Queue| {
            queue.backlog().pages().quarantined() > 0
                || queue.job_ids().is_some_and(|ids| {
                    ids.unread_page().is_some() || ids.candidates(key).next().is_some()
                })
        };
        let queues = self.destinations.job_queues().filter(may_hold);
        queues
            .filter_map(|queue| queue.policy().job_target.clone())
            .collect()
    }

    /// Returns the id of the newest message. Every later message has a higher id.
    pub(crate) fn last_stored_id(&self) -> StoredId {
        self.cache.last_id()
    }

    /// Returns the jobs in `source` whose ids have the hash `key`. Returns `None` if the ids have
    /// not been indexed since the restart. The caller must then submit `AdminRequest::IndexJobs`,
    /// and try again.
    pub(crate) fn find_jobs(&self, source: &Recipient, key: u32) -> Option<Vec<JobCandidate>> {
        let Some(queue) = self.queue_of(source) else {
            return Some(Vec::new());
        };
        scheduler::find_jobs(queue, source, key)
    }

    /// Returns whether a scheduled delivery to `target` is waiting for a store read or write, or
    /// may be waiting for a later step's budget.
    pub(crate) fn is_firing(&self, target: &Destination) -> bool {
        let queue = reserved_names::job_queue(target)
            .ok()
            .and_then(|queue| self.destinations.find_queue(&queue));
        queue.is_some_and(|queue| {
            queue.usage().consumers() > 0
                || queue.backlog().is_reading()
                || self.timers.is_holding_back(self.context.wall())
                || self.tasks.contains(Task::Dispatch(queue.key()))
        })
    }
}
