//! Ends or suspends the work that a client began with a permission that it has since lost.

use corriere_core::provider::{AccessCheck, Cause, Event};
use corriere_core::{Destination, Message};

use crate::internal::public_name;
use crate::machine::budget::COPY_COST;
use crate::machine::errors::Expected;
use crate::machine::ids::{ConnectionKey, ConsumerKey, EntryKey};
use crate::machine::queue::EntryState;
use crate::machine::scheduler::job;
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::schedule_guard::ScheduleGuard;

impl Machine {
    /// Fails the blocked sends and ends the consumers and browsers of `connection` that `access` does not permit.
    pub(super) fn reauthorize(&mut self, connection: ConnectionKey, access: &dyn AccessCheck) {
        for number in self.admission.blocked_from(connection) {
            if let Some(blocked) = self.admission.blocked(number)
                && let Err(error) = access.check_write(&public_name(&blocked.demand.destination))
            {
                self.reject_blocked_send(number, &error);
            }
        }
        for key in self.clients.consumer_keys(connection).collect::<Vec<_>>() {
            self.end_if_denied(key, access);
        }
    }

    /// Ends an open consumer or browser unless `access` permits reading its destination.
    fn end_if_denied(&mut self, key: ConsumerKey, access: &dyn AccessCheck) {
        let destination = if let Some(consumer) = self.clients.consumer(key)
            && !consumer.is_closed()
        {
            consumer.destination()
        } else if let Some(queue) = self.clients.browsed_queue(key)
            && let Some(queue) = self.destinations.queue(queue)
        {
            queue.destination()
        } else {
            return;
        };
        // The consumer of a mailbox reads the topics of its filters.
        let checked = match self.mailboxes.find(destination) {
            Some(mailbox) => mailbox.filters().try_for_each(|it| access.check_read(&it.settings.topic)),
            None => access.check_read(destination),
        };
        let Err(error) = checked else { return };
        let event = Event::SubscriptionEnded { subscription: key.1, error };
        self.context.effects().notifications.push((key.0, event));
        if !self.clients.close_browser(key) {
            self.flag_possibly_delivered(key);
            self.abort_consumer(key, &Cause::failure("the consumer lost its read permission"));
        }
    }

    /// Returns the user whose permission the messages that `connection` schedules will need.
    pub(super) fn schedule_owner(&self, connection: ConnectionKey) -> Option<&str> {
        self.destinations.config().schedule_guard.as_ref()?;
        Some(self.clients.peer(connection)?.verified_user.as_deref().unwrap_or(ScheduleGuard::ANONYMOUS))
    }

    /// Sets a due job aside if its owner may not send to `target`. Returns whether it has done so.
    pub(super) fn suspend_if_denied(&mut self, at: EntryKey, job: &Message, target: &Destination) -> bool {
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
