//! Runs the tasks of large operations over several steps, and holds the inputs that must not overtake them. See
//! `machine/settlements.rs`.

use corriere_core::provider::{Cause, Confirmation, ProviderError};

use crate::machine::budget::{ATTACH_COST, INPUT_COST, MAX_ATOMIC_QUEUES, SETTLE_COST};
use crate::machine::errors::Expected;
use crate::machine::ids::{ConnectionKey, ConsumerKey, QueueKey, RequestId};
use crate::machine::io::Input;
use crate::machine::settlements::{ClientNames, STORE, Task};
use crate::machine::state::Machine;
use crate::machine::store_writes::WriteMark;
use crate::machine::timers::Timer;

/// The number of waiting inputs beyond which each further one continues the work itself. That slows its sender to the
/// pace of the work.
const THROTTLE_INPUTS: usize = 1_024;
/// The most commands that can wait. Throttling keeps a client below this, unless it requests large operations
/// faster than they finish.
const MAX_HELD_COMMANDS: usize = 16_384;

impl Machine {
    /// Runs as much of `task` as the budget allows, unless earlier tasks of `owner` are unfinished.
    pub(super) fn start_task(&mut self, owner: ConnectionKey, task: Task) {
        let rest = if self.settlements.has_tasks(owner) { Some(task) } else { self.run_task(task) };
        if let Some(rest) = rest {
            self.postpone_task(owner, rest);
        }
    }

    /// Leaves `task` for later steps.
    pub(super) fn postpone_task(&mut self, owner: ConnectionKey, task: Task) {
        self.pause_queues(owner, &task);
        let settlement = self.settlements.open(owner);
        settlement.tasks.push_back(task);
        if let Ok(identity) = self.clients.connection_id(owner) {
            let names = ClientNames::new(identity, self.clients.client_id(owner), self.clients.peer(owner));
            settlement.names = Some(names);
        }
        self.timers.postpone(Timer::ResumeSettlement(owner));
    }

    /// Pauses the queues to which `task` will return messages.
    fn pause_queues(&mut self, owner: ConnectionKey, task: &Task) {
        if let Task::Recall { key, .. } | Task::Unreserve(key) | Task::Fail { key, .. } = task {
            self.pause_queues_of(*key);
        } else if let Task::RollBack(rollback) = task
            && let Some(next) = rollback.acks.as_slice().first()
        {
            self.settlements.pause(owner, next.at.queue);
            for queue in &rollback.earlier_queues {
                self.settlements.pause(owner, *queue);
            }
        }
    }

    /// Pauses the queues of a consumer until the tasks of its connection are done.
    pub(super) fn pause_queues_of(&mut self, key: ConsumerKey) {
        let Some(consumer) = self.clients.consumer(key).expected() else { return };
        if consumer.queue_count() <= MAX_ATOMIC_QUEUES {
            for queue in consumer.queues() {
                self.settlements.pause(key.0, queue);
            }
        } else if consumer.has_unacked() || consumer.first_reserved().is_some() {
            self.settlements.add_returning(key);
        }
    }

    /// Returns whether `queue` must not dispatch. If so, the end of the pause schedules it again.
    pub(super) fn check_paused(&mut self, queue: QueueKey) -> bool {
        if self.settlements.is_paused(queue) {
            return true;
        }
        let mut returning = self.settlements.returning().iter().copied();
        let found =
            returning.find(|key| self.clients.consumer(*key).is_some_and(|it| it.receives_from(queue)));
        let Some((owner, _)) = found else { return false };
        self.settlements.pause(owner, queue);
        true
    }

    /// Returns what is left of `task` when the budget is spent.
    fn run_task(&mut self, task: Task) -> Option<Task> {
        match task {
            Task::Acknowledge { key, request, mut ack } => {
                ack.first = self.resume_ack(key, request, &ack)?;
                Some(Task::Acknowledge { key, request, ack })
            }
            Task::Recall { key, after, last } => {
                let after = self.recall_prefetched(key, after, last)?;
                Some(Task::Recall { key, after, last })
            }
            Task::Unreserve(key) => (!self.release_reserved(key)).then_some(Task::Unreserve(key)),
            Task::Fail { key, first, cause } => {
                let first = self.fail_deliveries(key, first, &cause)?;
                Some(Task::Fail { key, first, cause })
            }
            Task::Review(key) => {
                self.schedule_consumer(key);
                self.attempts.mark_dirty(key);
                self.remove_consumer_if_finished(key);
                None
            }
            Task::Remove(key) => {
                self.remove_consumer_if_finished(key);
                None
            }
            Task::Mark { key, progress, number } => (!self.continue_marking(key, progress, number))
                .then_some(Task::Mark { key, progress, number }),
            Task::Discard { key, queue, cursor } => {
                let cursor = self.continue_discarding(key, queue, cursor)?;
                Some(Task::Discard { key, queue, cursor })
            }
            Task::CancelSends { numbers, error } => self.cancel_sends(numbers, *error),
            Task::FailSendsTo(destination) => self.fail_sends_to(destination),
            Task::Attach { key, search } => {
                let search = self.continue_attaching(key, &search)?;
                Some(Task::Attach { key, search })
            }
            Task::Revoke { key, first } => {
                let first = self.continue_revoking(key, first)?;
                Some(Task::Revoke { key, first })
            }
            Task::Detach(key) => (!self.continue_detaching(key)).then_some(Task::Detach(key)),
            // `finish_tasks` does the work.
            Task::ResumeQueues => None,
            Task::ListBranches(listing) => {
                self.continue_listing(*listing).map(Box::new).map(Task::ListBranches)
            }
            Task::Reauthorize(mut rest) => {
                if self.continue_reauthorizing(&mut rest) {
                    None
                } else {
                    Some(Task::Reauthorize(rest))
                }
            }
            Task::Close(closing) => {
                if self.continue_closing(&closing) {
                    None
                } else {
                    Some(Task::Close(closing))
                }
            }
            Task::Follow(earlier) => self.settlements.contains(earlier).then_some(Task::Follow(earlier)),
            Task::RollBack(rollback) => self.continue_rollback(*rollback).map(Box::new).map(Task::RollBack),
            Task::Decide(unwritten) => self.write_decision(*unwritten).map(Box::new).map(Task::Decide),
            Task::Commit(commit) => self.continue_commit(*commit).map(Box::new).map(Task::Commit),
        }
    }

    /// Answers `request` when the tasks of `owner` are done, and when their writes and those after `since` are stored.
    pub(super) fn confirm_when_settled(
        &mut self,
        owner: ConnectionKey,
        request: RequestId,
        since: WriteMark,
    ) {
        if request != RequestId::ONE_WAY {
            self.writes.hold(request, 1);
            self.writes.defer_confirmation(request, since);
            self.settlements.open(owner).request = Some(request);
        }
    }

    /// Keeps `input` if it must wait for a settlement. Otherwise returns it.
    pub(super) fn hold_for_settlement(&mut self, input: Input) -> Option<Input> {
        if self.settlements.is_empty() {
            return Some(input);
        }
        let owner = match &input {
            Input::Connect { connection, identity, client_id, peer } => {
                let names = ClientNames::new(identity, client_id.as_ref(), peer.as_deref());
                if let Some(earlier) = self.settlements.predecessor(&names) {
                    self.postpone_task(*connection, Task::Follow(earlier));
                    self.settlements.open(*connection).names = Some(names);
                }
                *connection
            }
            Input::Command { connection, .. } | Input::Disconnected { connection } => *connection,
            Input::Stored { .. } | Input::StoreFull { .. } | Input::StoreSpaceAvailable => STORE,
            Input::Spilled { .. } => return self.settlements.hold_spill_result(input),
            _ => return Some(input),
        };
        let Some(settlement) = self.settlements.get_mut(owner) else { return Some(input) };
        let waiting = settlement.inputs.len();
        if let Input::Command { request_id, .. } = &input
            && (settlement.is_overrun || waiting >= MAX_HELD_COMMANDS)
        {
            settlement.is_overrun = true;
            let reason = format!(
                "{MAX_HELD_COMMANDS} commands were waiting for the connection's earlier commands, so it is being \
                 closed; wait for responses before sending more"
            );
            self.confirm(*request_id, Err(ProviderError::QuotaExceeded { reason }));
            return None;
        }
        settlement.inputs.push_back(input);
        if waiting >= THROTTLE_INPUTS {
            let blocker = self.settlements.blocker(owner);
            self.resume_settlement(blocker);
        }
        None
    }

    /// Continues the tasks of `owner`, and then its waiting inputs, until the budget is spent.
    pub(super) fn resume_settlement(&mut self, owner: ConnectionKey) {
        loop {
            let Some(settlement) = self.settlements.get_mut(owner) else { return };
            if let Some(task) = settlement.tasks.pop_front() {
                if !self.resume_task(owner, task) {
                    break;
                }
                self.context.budget().charge_settlement(SETTLE_COST);
            } else if let Some(input) = settlement.inputs.pop_front() {
                // The input must find the dispatch that the tasks have made possible, as it would after one step.
                self.run_until_idle();
                self.handle_input(input);
                self.run_until_idle();
                self.confirm_dispatched();
                self.writes.submit(&mut self.context.effects().store);
                self.context.budget().charge_settlement(INPUT_COST);
            } else {
                let is_overrun = settlement.is_overrun;
                self.settlements.remove(owner);
                if is_overrun {
                    self.evict_connection(
                        owner,
                        &Cause::failure("the connection had too many waiting commands"),
                    );
                }
                return;
            }
            if self.context.budget().is_spent() || self.context.budget().is_spent_for_settlement() {
                break;
            }
        }
        self.timers.postpone(Timer::ResumeSettlement(owner));
    }

    /// Continues the first task of `owner`, which the caller has taken out. Returns whether the task is done.
    fn resume_task(&mut self, owner: ConnectionKey, task: Task) -> bool {
        self.admission.recheck();
        let mark = self.writes.mark();
        // A transaction that has completed in the meantime may have settled the last deliveries of a closed consumer.
        let is_obsolete = task.consumer().is_some_and(|key| self.clients.consumer(key).is_none());
        let is_commit = matches!(task, Task::Commit(_));
        let is_attach = matches!(task, Task::Attach { .. });
        let rest = if is_obsolete { None } else { self.run_task(task) };
        if let Some(request) = self.settlements.open(owner).request {
            self.writes.defer_confirmation(request, mark);
        }
        if is_attach {
            self.store_attached_queues(owner);
        }
        self.writes.submit(&mut self.context.effects().store);
        if let Some(rest) = rest {
            self.pause_queues(owner, &rest);
            self.settlements.open(owner).tasks.push_front(rest);
            return false;
        }
        if is_commit && let Some(input) = self.settlements.release_spill_result() {
            self.handle_input(input);
        }
        if !self.settlements.has_tasks(owner) {
            self.finish_tasks(owner);
        }
        true
    }

    fn finish_tasks(&mut self, owner: ConnectionKey) {
        for queue in self.settlements.end_pauses(owner, MAX_ATOMIC_QUEUES) {
            self.context.budget().charge_settlement(ATTACH_COST);
            self.schedule_queue(queue);
        }
        if self.settlements.has_pauses(owner) {
            return self.settlements.open(owner).tasks.push_back(Task::ResumeQueues);
        }
        let settlement = self.settlements.open(owner);
        let error = settlement.error.take();
        if let Some(request) = settlement.request.take()
            && let Some(result) = self.writes.count_down(request, error)
        {
            self.confirm(request, result.map(|()| Confirmation::Done));
        }
    }
}
