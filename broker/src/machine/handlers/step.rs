//! The machine's entry point, which routes inputs to handlers and collects the effects.

use corriere_broker_store::{StoreError, SubscriptionName};
use corriere_core::provider::{AcceptorCommand, Cause, Command, Confirmation, ProviderError};
use corriere_core::quota::Resource;
use corriere_core::time::Moment;

use super::reply::Reply;
use crate::machine::accounts::Terms;
use crate::machine::advisories::{self, EndpointKey};
use crate::machine::budget::COPY_COST;
use crate::machine::continuation::OnStored;
use crate::machine::errors::{Expected, not_found, store_failure};
use crate::machine::ids::{BatchId, ConnectionKey, RequestId, transaction_key};
use crate::machine::io::{Effects, Input};
use crate::machine::queue::Queue;
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::machine::timers::Timer;
use crate::reserved_names;

impl Machine {
    /// Processes one input and returns the effects that the caller must perform.
    ///
    /// Any timers that are due fire before the input is handled, whether or not the input is an
    /// [`Input::Tick`]. If too many messages have a timer that is due, the rest fire on later
    /// ticks. If the steady time of `now` is earlier than in a previous call, the state machine
    /// keeps using the later time.
    pub fn step(&mut self, now: impl Into<Moment>, input: Input) -> Effects {
        self.step_all(now, [input])
    }

    /// Processes several inputs in order and returns their combined effects.
    pub fn step_all(
        &mut self,
        now: impl Into<Moment>,
        inputs: impl IntoIterator<Item = Input>,
    ) -> Effects {
        let mut inputs = inputs.into_iter().peekable();
        self.begin_step(now.into(), matches!(inputs.peek(), Some(Input::Tick)));
        for input in inputs {
            self.apply(input);
        }
        *self.end_step(Box::default())
    }

    /// Processes a command, but defers its effects until the next state machine step. If the
    /// command succeeds immediately, this method returns its confirmation and omits it from the
    /// deferred effects.
    pub(crate) fn step_deferred(
        &mut self,
        now: Moment,
        connection: ConnectionKey,
        request_id: RequestId,
        command: Command,
    ) -> Option<Confirmation> {
        self.begin_step(now, false);
        self.apply(Input::Command {
            connection,
            request_id,
            command,
        });
        let confirmations = &mut self.context.effects().confirmations;
        confirmations
            .pop_if(|(id, outcome)| *id == request_id && outcome.is_ok())?
            .1
            .ok()
    }

    /// Advances the time and does the work that is due. Continue with [`Self::apply`] and
    /// [`Self::end_step`].
    #[inline]
    pub(crate) fn begin_step(&mut self, now: Moment, is_tick: bool) {
        let is_set_back = now.skew_millis < self.context.moment().skew_millis;
        self.context.advance_to(now);
        if is_set_back {
            self.restart_wall_timers();
        }

        self.context.renew_budget();
        let waiting_tasks = self.tasks.len();
        let has_due_timer = self
            .timers
            .next_due(self.context.moment())
            .is_some_and(|due| due <= self.context.now());
        if (has_due_timer && self.fire_timers()) || self.context.has_due_work() {
            self.run_until_idle();
        }

        // Only a tick runs tasks. Otherwise one client's backlog of them would slow every command.
        if is_tick {
            self.run_tasks(waiting_tasks);
        }
        // The inputs have a budget of their own, so that other clients' unfinished work does not
        // hold them back.
        self.context.renew_budget();
        self.context.follows_completion = false;
    }

    #[inline]
    pub(crate) fn apply(&mut self, input: Input) {
        // Consecutive completions, as from a group commit, share one dispatch pass.
        let is_completion = matches!(input, Input::Stored { .. });
        if self.context.follows_completion && !is_completion {
            self.run_until_idle();
        }
        self.handle_input(input);
        if !is_completion {
            self.follow_up();
        }
        self.writes.submit(&mut self.context.effects().store);
        self.context.follows_completion = is_completion;
    }

    /// Does the work that the inputs have caused, and answers the requests that have waited for it.
    fn follow_up(&mut self) {
        self.run_until_idle();
        if self.clients.has_requests_awaiting_dispatch() {
            self.confirm_dispatched();
        }
        self.release_poison_acks();
        self.late_states.end_input();
        while self.late_states.is_due() {
            self.write_late_states();
        }
    }

    /// Corrects the timers that were based on a wall-clock time that has been taken back.
    fn restart_wall_timers(&mut self) {
        let now = self.context.wall();
        self.timers.bring_jobs_forward(now);
        let queues: Vec<_> = self.destinations.all_queues().map(Queue::key).collect();
        for key in queues {
            if let Some(backlog) = self.destinations.backlog_mut(key).expected() {
                backlog
                    .pages_mut()
                    .restart_timer(key, &mut self.timers, now);
            }
        }
    }

    /// Returns the effects since the last call. `empty` collects the next ones, so a caller can
    /// reuse its allocations.
    pub(crate) fn end_step(&mut self, empty: Box<Effects>) -> Box<Effects> {
        self.follow_up();
        self.refresh_attempts();
        self.unload_excess();
        let mut effects = self.context.replace_effects(empty);
        self.writes.submit(&mut effects.store);
        effects.attempts = self.attempts.take_updates();
        effects.marks = self.marks.take_updates();
        effects.await_delivery_log = self.marks.take_waiting();
        effects
            .await_delivery_log
            .extend(self.attempts.take_waiting());
        self.sweep_marks();
        effects.load.extend(self.pager.take_requests());
        effects.remove_spilled = self.cache.take_released_spills();
        self.clients
            .take_deliveries(self.context.now(), &mut effects.deliveries);
        effects.wake_at = if self.tasks.is_empty() {
            self.timers.next_due(self.context.moment())
        } else {
            Some(self.context.now())
        };
        effects
    }

    /// Fires the timers that are due, but those of single messages only until the budget is spent.
    /// Returns `false` if no timer has fired.
    fn fire_timers(&mut self) -> bool {
        let (now, mut has_fired) = (self.context.moment(), false);
        while let Some(timer) = self
            .timers
            .pop_due(now, self.tasks.contains(Task::FireTimers))
        {
            has_fired = true;
            self.fire_timer(timer);
            if self.context.budget().is_spent() && self.timers.has_due_message_timer(now) {
                self.tasks.push(Task::FireTimers);
            }
        }
        has_fired
    }

    /// Gives up to `count` tasks a turn, until they have spent one budget together. Each turn
    /// starts with a whole budget, so that no task depends on what the others leave.
    fn run_tasks(&mut self, count: usize) {
        let mut total = self.context.budget().renewed();
        for _ in 0..count {
            let Some(task) = self.tasks.pop() else { return };
            self.context.renew_budget();
            self.run_task(task);
            self.run_until_idle();
            total.charge(COPY_COST + self.context.budget().spent());
            if total.is_spent() {
                return;
            }
        }
    }

    fn run_task(&mut self, task: Task) {
        if task != Task::Admit {
            self.admission.recheck();
        }
        match task {
            Task::FireTimers => _ = self.fire_timers(),
            Task::Dispatch(queue) => self.dispatch_queue(queue),
            Task::Serve(key) => self.context.schedule_consumer(key),
            Task::Publish(topic) => self.resume_publications(topic),
            Task::Bind => self.transactions.resume_binding(),
            Task::Admit | Task::UnblockFromStore => self.admit_blocked_sends(),
            Task::BlockOnStore => self.move_memory_waiters(),
            Task::RetryDeadLetters => self.resume_dead_letters(),
            Task::Replay(queue) => self.continue_replays(queue),
            Task::ExpireDuplicateIds => self.expire_duplicate_ids(),
            Task::CleanUp => self.clean_up(),
            Task::ReviewSuspendedJobs => self.scheduler().review_suspended_jobs(),
            Task::Announce => _ = self.announce(),
            Task::Evict(connection) => self.evict_if_over_limit(connection),
        }
    }

    fn fire_timer(&mut self, timer: Timer) {
        self.admission.recheck();
        match timer {
            Timer::SendTimeout(number) => self.fail_blocked_send(number),
            Timer::RecheckSend(number) => _ = self.admission.assumed_limits.remove(&number),
            Timer::Expiry(at) => self.on_expiry(at),
            Timer::Redelivery(at) | Timer::Job(at) => self.on_redelivery_due(at),
            Timer::RetryDeadLetters => self.retry_dead_letters(),
            Timer::RetryDispatch(queue) | Timer::PageExpiry(queue) => self.schedule_queue(queue),
            Timer::RetrySpill => self.resume_spilling(),
            Timer::CheckSlowConsumers => self.check_slow_consumers(),
            Timer::Cleanup => self.clean_up(),
            Timer::ExpireDuplicateIds => self.expire_duplicate_ids(),
            Timer::RetryReplay(queue) => self.continue_replays(queue),
            Timer::StoreChange(queue) => self.retry_storing_change(queue),
            Timer::Mailbox(timer) => self.on_mailbox_timer(timer),
        }
    }

    fn handle_input(&mut self, input: Input) {
        // A new send frees nothing. Nor does a tick, which would otherwise repeat a long review
        // without end.
        if !matches!(
            input,
            Input::Tick
                | Input::Command {
                    command: Command::Send(_),
                    ..
                }
        ) {
            self.admission.recheck();
        }

        match input {
            Input::Connect {
                connection,
                identity,
                client_id,
                peer,
            } => {
                self.clients
                    .connect(connection, identity, client_id, peer, self.context.wall());
                if let Some(account) = self.clients.account(connection) {
                    self.charge_recovered_durables(account);
                    self.transactions.charge_recovered(account);
                }
                self.advise_connection(connection, true);
            }
            Input::Command {
                connection,
                request_id: request,
                command,
            } => {
                let mark = self.writes.mark();
                match self.handle_command(connection, request, command) {
                    Ok(Reply::Now(confirmation)) => self.confirm(request, Ok(confirmation)),
                    Ok(Reply::WhenStored) => self.confirm_when_stored(request, mark),
                    Ok(Reply::Deferred) => {}
                    Err(error) => self.confirm(request, Err(error)),
                }
            }
            Input::Disconnected { connection } => {
                self.close_connection(
                    connection,
                    &Cause::failure("the consumer's connection was lost"),
                );
            }
            Input::Stored { batch, outcome } => self.on_stored(batch, &outcome),
            Input::Loaded { messages } => {
                self.on_retained_loaded(&messages);
                self.on_loaded(messages);
            }
            Input::Scanned { page, result } => self.on_scanned(page, result),
            Input::Spilled { written, error } => self.on_spilled(written, error),
            Input::StoreFull { reason } => self.on_store_full(&reason),
            Input::StoreSpaceAvailable => self.on_store_space(),
            Input::StoreReserve { bytes } => {
                self.store_account.set_terms(bytes.map(Terms::for_store));
                self.has_exceeded_store_share &= bytes.is_some();
            }
            Input::Admin {
                request_id,
                request,
            } => self.handle_admin_request(request_id, request),
            Input::SetPrefetch { queue, prefetch } => self.set_default_prefetch(&queue, prefetch),
            Input::DeleteDestination {
                request_id,
                destination,
            } => {
                self.handle_admin_deletion(request_id, &destination);
            }
            Input::StartCleanup => self.schedule_cleanup(),
            Input::ResumeSchedules => self.scheduler().on_permissions_changed(),
            Input::Tick => {}
        }
    }

    fn handle_command(
        &mut self,
        connection: ConnectionKey,
        request: RequestId,
        command: Command,
    ) -> Result<Reply, ProviderError> {
        let store_id = self.clients.store_id(connection)?;
        reserved_names::check_command(&command)?;
        match command {
            Command::Send(send) => {
                return self
                    .send(connection, request, send)
                    .map(|()| Reply::Deferred);
            }
            Command::Acknowledge(ack) => {
                let is_transacted =
                    self.acknowledge(connection, request, &ack)
                        .inspect_err(|error| {
                            self.fail_active_transaction(
                                connection,
                                ack.transaction.as_ref(),
                                error,
                            );
                        })?;
                if is_transacted {
                    // Only the commit has to wait for the store.
                    return Ok(Reply::Now(Confirmation::Done));
                }
            }
            Command::MarkDelivered {
                subscription,
                number,
                ..
            } => {
                self.mark_delivered((connection, subscription), number)?;
            }
            Command::GrantCredit {
                subscription,
                credit,
            } => {
                self.grant_credit((connection, subscription), credit)?;
            }
            Command::SetPrefetch {
                subscription,
                prefetch,
                extension,
            } => {
                let key = (connection, subscription);
                self.clients
                    .try_consumer(key)?
                    .set_window(prefetch, extension);
                self.schedule_consumer(key);
                self.clients.confirm_after_dispatch(key, request);
                return Ok(Reply::Deferred);
            }
            Command::Drain { subscription } => {
                self.clients.begin_drain((connection, subscription))?;
                self.clients
                    .confirm_after_dispatch((connection, subscription), request);
                return Ok(Reply::Deferred);
            }
            Command::Begin { transaction } => {
                let charge = self.clients.charge(connection, Resource::Sessions, 0)?;
                let store_id = store_id.clone();
                let tally = self.clients.transaction_tally(connection);
                self.transactions
                    .begin(connection, store_id, transaction, charge, tally)?;
            }
            Command::End { transaction } => self.transactions.end(connection, &transaction)?,
            Command::Prepare { transaction } => {
                self.transactions
                    .request_prepare(connection, &transaction, request)?;
                self.advance_transaction(&transaction_key(connection, &transaction));
                return Ok(Reply::Deferred);
            }
            Command::Commit { transaction, .. }
                if self.transactions.confirm_heuristic(&transaction, true)? => {}
            Command::Rollback { transaction, .. }
                if self.transactions.confirm_heuristic(&transaction, false)? => {}
            Command::Commit {
                transaction,
                one_phase,
            } => {
                self.transactions
                    .request_commit(connection, &transaction, one_phase, request)?;
                self.advance_transaction(&transaction_key(connection, &transaction));
                return Ok(Reply::Deferred);
            }
            Command::Rollback { transaction, cause } => {
                self.request_rollback(connection, &transaction, cause.as_ref())?;
            }
            Command::Recover => {
                let branches = self
                    .transactions
                    .in_doubt()
                    .into_iter()
                    .map(|branch| branch.xid);
                return Ok(Reply::Now(Confirmation::Recovered(branches.collect())));
            }
            Command::Forget { transaction } => self.transactions.forget(&transaction)?,
            // The client implements the acknowledge mode.
            Command::OpenSession { session, mode: _ } => {
                self.clients.open_session(connection, session)?;
            }
            Command::CloseSession { session } => {
                self.clients.check_session(connection, session)?;
                let cause =
                    Cause::failure("the session was closed before the message was acknowledged");
                self.close_session(connection, session, &cause);
            }
            Command::OpenProducer {
                producer,
                session,
                identity: _,
                destination,
            } => {
                self.open_producer((connection, producer), session, destination.as_ref())?;
                self.advise_producer((connection, producer), session, destination);
            }
            Command::CloseProducer { producer } => {
                self.clients.close_producer((connection, producer))?;
                self.advisories
                    .close(EndpointKey::Producer((connection, producer)));
            }
            Command::OpenSubscription(subscribe) => {
                advisories::check_subscription(&subscribe)?;
                self.open_consumer(connection, request, &subscribe)?;
                self.advise_consumer(connection, &subscribe);
                return Ok(Reply::Deferred);
            }
            Command::CloseSubscription {
                subscription,
                last_delivered: last_delivered_number,
            } => {
                self.close_consumer((connection, subscription), last_delivered_number)?;
            }
            Command::Unsubscribe { name, is_shared } => {
                let name = if is_shared {
                    SubscriptionName::shared(&name)
                } else {
                    self.clients.durable_name(connection, &name)?
                };
                self.unsubscribe(&name)?;
            }
            Command::ListSubscriptions => {
                return Ok(Reply::Now(Confirmation::Subscriptions(
                    self.list_subscriptions(connection),
                )));
            }
            Command::ListTopics {
                name,
                client_id,
                topic,
            } => {
                let name = match client_id {
                    Some(client_id) => SubscriptionName { client_id, name },
                    None => SubscriptionName::shared(&name),
                };
                let topics = self.list_topics(&name, &topic);
                return Ok(Reply::Now(Confirmation::Topics(topics)));
            }
            Command::Browse {
                subscription,
                session,
                destination,
                selector,
            } => {
                self.open_browser((connection, subscription), session, &destination, selector)?;
            }
            Command::CreateTemporary { destination } => {
                self.create_temporary(connection, &destination)?;
                return Ok(Reply::Now(Confirmation::Created(destination)));
            }
            Command::DeleteTemporary { destination } => {
                self.delete_temporary(connection, &destination)?;
            }
            Command::DeleteDestination { destination } => self.delete_destination(&destination)?,
            Command::WatchEvents => {
                self.context
                    .effects()
                    .notifications
                    .extend(self.destinations.temporaries().watch(connection));
            }
            Command::Acceptor(command) => {
                return self.handle_acceptor_command(connection, request, command);
            }
            Command::Close => {
                let cause =
                    Cause::failure("the connection was closed before the message was acknowledged");
                self.close_connection(connection, &cause);
            }
            _ => return Err(not_found("handler for", "this command")),
        }
        Ok(Reply::WhenStored)
    }

    fn handle_acceptor_command(
        &mut self,
        connection: ConnectionKey,
        request: RequestId,
        command: AcceptorCommand,
    ) -> Result<Reply, ProviderError> {
        match command {
            AcceptorCommand::AbortSubscription {
                subscription,
                last_delivered,
                cause,
            } => {
                let key = (connection, subscription);
                self.clients
                    .try_consumer(key)?
                    .mark_delivered_through(last_delivered);
                self.attempts.mark_dirty(key);
                self.abort_consumer(key, &cause);
            }
            AcceptorCommand::Requeue {
                subscription,
                number,
                failure,
            } => {
                self.requeue_delivery((connection, subscription), number, failure.as_ref())?;
            }
            AcceptorCommand::MarkWritten {
                subscription,
                number,
            } => {
                self.mark_written((connection, subscription), number);
            }
            AcceptorCommand::SetRollbackOnly {
                transaction,
                reason,
            } => {
                self.fail_active_transaction(connection, Some(&transaction), reason.as_str());
            }
            AcceptorCommand::Reauthorize(access) => self.reauthorize(connection, &*access),
            AcceptorCommand::Mailbox(command) => {
                return self.handle_mailbox_command(connection, request, *command);
            }
            // The runtime keeps track of client ids.
            AcceptorCommand::ReleaseClientId => {
                let cause =
                    Cause::failure("the connection was lost before the transaction was committed");
                self.release_departed_client(connection, &cause);
            }
        }
        Ok(Reply::WhenStored)
    }

    /// Handles a completed store batch by running the follow-up actions (`OnStored`) that were
    /// waiting for it.
    fn on_stored(&mut self, batch: BatchId, outcome: &Result<(), StoreError>) {
        let Some(waiters) = self.writes.complete(batch) else {
            return;
        };
        let error = outcome.as_ref().err().map(store_failure);
        // If a full store rejects a move or copy, the request does not fail. A dead letter is
        // retried later, and an admin request counts the message as rejected.
        let is_tolerated = matches!(outcome, Err(StoreError::Full { .. }))
            && matches!(
                waiters.continuations[..],
                [OnStored::DeadLetter { .. }
                    | OnStored::AdminTransfer { .. }
                    | OnStored::Import { .. }]
            );
        for continuation in waiters.continuations {
            match continuation {
                OnStored::Send {
                    routed,
                    message,
                    id,
                    request,
                } => {
                    self.on_send_stored(routed, &message, &id, request, outcome);
                }
                OnStored::DeadLetter { routed, source } => match outcome {
                    Ok(()) => self.complete_transfer(routed, source),
                    Err(_) => self.defer_dead_letter(routed, source),
                },
                OnStored::AdminTransfer {
                    request,
                    routed,
                    source,
                    audience,
                } => match outcome {
                    Ok(()) => self.complete_admin_transfer(request, routed, source, audience),
                    Err(_) => self.revert_admin_transfer(request, routed, source),
                },
                OnStored::Import {
                    request,
                    routed,
                    duplicate_key,
                } => {
                    if let Some(key) = duplicate_key {
                        self.resolve_duplicate_id(*key, outcome.is_ok());
                    }
                    match outcome {
                        Ok(()) => self.complete_import(request, routed),
                        Err(_) => self.revert_admin_transfer(request, routed, None),
                    }
                }
                OnStored::Firing(firing) => self.on_firing_stored(*firing, outcome.is_ok()),
                OnStored::DuplicateId(key) => self.resolve_duplicate_id(key, outcome.is_ok()),
                OnStored::TransactedSend {
                    transaction,
                    stored,
                } if outcome.is_ok() => {
                    if self.pager.is_enabled() {
                        self.transactions.on_send_stored(transaction, stored);
                    }
                }
                OnStored::TransactedSend { transaction, .. }
                | OnStored::TransactedAck { transaction } => {
                    if let Err(error) = outcome {
                        self.fail_unstored_transaction(&transaction, error);
                    }
                }
                OnStored::Subscribe {
                    consumer,
                    queue,
                    request,
                } => {
                    self.on_subscription_stored(consumer, queue, request, error.clone());
                }
                OnStored::SubscriptionChange {
                    queue,
                    number,
                    opened,
                } => self.on_change_stored(queue, number, opened, outcome.is_ok()),
                // Like a full journal, a failed write loses only delivery counts and delays.
                OnStored::LateStates => self.late_states.set_writing(false),
                OnStored::Rename(swap) => {
                    self.durables
                        .end_rename(&swap, outcome.is_ok(), &mut self.destinations);
                    if outcome.is_ok() {
                        self.charge_new_owner(swap.new_name());
                    }
                }
                OnStored::Retained(topic, ids) => self.on_retained_stored(topic, ids, outcome),
                OnStored::Enqueued(request) => self.confirm(request, Ok(Confirmation::Done)),
                OnStored::Mailbox(write) => self.on_mailbox_stored(*write, outcome.is_ok()),
                OnStored::Replay(write) => self.on_replay_stored(*write, outcome.is_ok()),
                OnStored::QueueSetting {
                    queue,
                    setting,
                    value,
                } => {
                    if outcome.is_ok() {
                        self.apply_queue_setting(queue, setting, value.as_deref());
                    }
                }
                OnStored::VirtualQueue(queue) => self.on_virtual_queue_stored(queue, outcome),
                OnStored::ConsumerOpened { consumer, request } => {
                    self.clients.confirm_after_dispatch(consumer, request);
                }
                OnStored::Decision {
                    transaction,
                    decision,
                    request,
                } => {
                    self.on_decision_stored(&transaction, decision, request, outcome);
                }
            }
        }

        let error = if is_tolerated { None } else { error };
        if let Some(request) = waiters.request
            && let Some(result) = self.writes.count_down(request, error)
        {
            self.confirm(request, result.map(|()| Confirmation::Done));
        }
        self.try_resume_appends();
    }
}
