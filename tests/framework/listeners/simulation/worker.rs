//! A worker that follows the machine's calling protocol. In each round, a random one of its handler
//! and its broker acts.

use std::collections::VecDeque;
use std::time::Duration;

use corriere::listener::Disposition;
use corriere::listener_container::DeliveryOutcome;
use corriere_container::internal::DispositionInternals;
use corriere_container::settlement::{
    self, Action, Arrival, Custody, Ending, Machine, OutputTransaction, Remedy, Report, Resolution,
    SettlementRun, Step, Turn,
};
use corriere_core::JmsError;
use corriere_core::client::{Access, Rejected, Rejection};
use corriere_core::internal::JmsErrorInternals;
use corriere_core::provider::{AckKind, Cause, CauseKind};
use corriere_tests::random::Random;

use super::provider::Provider;
use super::scenario::{Failure, MESSAGE_BYTES, Operation, Scenario, Script};
use super::trace::{CallResult, Event, Fault, Output, Trace};

const MAX_ROUNDS: u64 = 200_000;
const MAX_BATCH: usize = 5;

/// The worker's data about a handler call.
struct Job {
    call: usize,
    messages: Vec<usize>,
    error: Option<settlement::Failure>,
    has_failing_participant: bool,
    transaction: Option<u64>,
}

/// The running handler.
struct Handler<'a> {
    call: usize,
    messages: Vec<usize>,
    script: &'a Script,
    operations: VecDeque<Operation>,
    outputs: usize,
    is_waiting: bool,
}

/// A step under way. The broker carries it out in one round, and its answer arrives in a later one.
struct PendingStep {
    step: Step,
    since: Duration,
    answer: Option<Answer>,
}

#[derive(Default)]
struct Answer {
    rejections: Vec<Rejection>,
    error: Option<JmsError>,
}

struct Worker<'a> {
    scenario: &'a Scenario,
    random: Random,
    provider: Provider<'a>,
    machine: Machine<Job, Output>,
    handler: Option<Handler<'a>>,
    step: Option<PendingStep>,
    /// The session's own transaction.
    transaction: Option<u64>,
    calls: usize,
    batch_limit: usize,
    /// The scripted failures that each message has had.
    failures: Vec<u32>,
    faults: Vec<(usize, Fault)>,
    /// The faults in effect, with the rounds that each still lasts.
    active: Vec<(Fault, u64)>,
}

pub(super) fn run(scenario: &Scenario, seed: u64) -> Trace {
    let mut worker = Worker {
        scenario,
        random: Random::with_stream(seed, 1),
        provider: Provider::new(scenario),
        machine: Machine::new(scenario.setup),
        handler: None,
        step: None,
        transaction: None,
        calls: 0,
        batch_limit: MAX_BATCH,
        failures: vec![0; scenario.scripts.len()],
        faults: scenario.faults.clone(),
        active: Vec::new(),
    };
    for _ in 0..MAX_ROUNDS {
        if worker.provider.is_empty() && worker.machine.is_empty() {
            return worker.provider.trace;
        }
        worker.play_round();
    }
    worker.record(Event::Stuck);
    worker.provider.trace
}

impl Worker<'_> {
    fn play_round(&mut self) {
        self.provider.now += Duration::from_micros(*self.random.pick(&[10, 10, 100, 2_000]));
        self.update_faults();
        if self.step.is_some() && self.random.one_in(self.scenario.broker_slowness + 1) {
            self.advance_step();
        } else if self.handler.is_some() {
            self.advance_handler();
        } else {
            self.receive();
        }
        self.act();
        // The worker does not suspend after every handler.
        if self.step.is_none() && self.random.one_in(2) {
            self.start_step();
        }
    }

    fn record(&mut self, event: Event) {
        self.provider.trace.push(event);
    }

    fn is_active(&self, fault: Fault) -> bool {
        self.active.iter().any(|(active, _)| *active == fault)
    }

    fn is_suspended(&self) -> bool {
        self.is_active(Fault::Pause) || self.is_active(Fault::Stop)
    }

    fn update_faults(&mut self) {
        while let Some((_, fault)) = self.faults.pop_if(|(calls, _)| *calls <= self.calls) {
            self.record(Event::Fault(fault));
            match fault {
                Fault::FullTarget(room) => self.provider.room = Some(room),
                Fault::LostConnection => self.provider.disconnect(false),
                _ => {}
            }
            self.active.push((fault, *self.random.pick(&[3, 30, 300])));
        }

        for (_, rounds) in &mut self.active {
            *rounds -= 1;
        }
        for (fault, _) in self
            .active
            .extract_if(.., |(_, rounds)| *rounds == 0)
            .collect::<Vec<_>>()
        {
            match fault {
                Fault::FullTarget(_) => self.provider.room = None,
                Fault::Stop => self.abort(),
                _ => {}
            }
        }
    }

    /// Ends a stop as the container does when its timeout expires.
    fn abort(&mut self) {
        // A submitted commit takes effect whether or not anybody waits for it.
        if let Some(PendingStep {
            step: step @ Step::Commit(_),
            answer: None,
            ..
        }) = self.step.take()
        {
            self.execute(&step);
        }
        self.record(Event::Fault(Fault::Stop));
        for unsettled in self.machine.on_abandoned() {
            self.requeue(&unsettled.message.messages, &settlement::interrupted());
        }
        self.replace_session();
    }

    fn replace_session(&mut self) {
        self.provider.replace_session();
        self.machine = Machine::new(self.scenario.setup);
        (self.handler, self.step, self.transaction) = (None, None, None);
    }

    fn requeue(&mut self, messages: &[usize], cause: &Cause) {
        self.requeue_after(messages, cause, Duration::ZERO);
    }

    fn requeue_after(&mut self, messages: &[usize], cause: &Cause, delay: Duration) {
        let kind = AckKind::Redelivered {
            delay: Some(delay),
            cause: cause.clone(),
        };
        for message in messages {
            // A lost connection has returned the message.
            _ = self.provider.settle(*message, &kind);
        }
    }

    fn messages_of_oldest(&mut self, len: usize) -> Vec<usize> {
        self.machine
            .oldest(len)
            .flat_map(|(job, _)| job.messages.clone())
            .collect()
    }

    fn act(&mut self) {
        while let Some(action) = self.machine.next_action() {
            match action {
                Action::Acknowledge(len) => {
                    let result = self.acknowledge(len);
                    self.machine.on_acknowledged(result);
                }
                Action::Requeue(len) => {
                    let calls = self.machine.oldest(len).map(|(job, _)| job.call).collect();
                    self.record(Event::Overtaken { calls });
                    let messages = self.messages_of_oldest(len);
                    self.requeue(&messages, &settlement::overtaken());
                }
                Action::ReportError(_) => {}
                Action::Report(job, report) => self.report(&job, &report),
            }
        }
    }

    fn acknowledge(&mut self, len: usize) -> Result<(), JmsError> {
        self.messages_of_oldest(len)
            .into_iter()
            .try_for_each(|it| self.provider.settle(it, &AckKind::Standard))
    }

    fn report(&mut self, job: &Job, report: &Report) {
        let outcome = match report {
            Report::Handled(outcome) => Some(*outcome),
            Report::Failed(failure) => Some(failure.outcome),
            Report::Requeued(_) => None,
        };
        if outcome == Some(DeliveryOutcome::LeftToListener) {
            _ = self.provider.settle(job.messages[0], &AckKind::Standard);
        }
        self.batch_limit = if outcome.is_none() {
            (job.messages.len() / 2).max(1)
        } else {
            MAX_BATCH
        };
        self.record(Event::Reported {
            call: job.call,
            outcome,
        });
    }
}

/// The receive loop and the handler.
impl Worker<'_> {
    fn receive(&mut self) {
        if self.is_suspended() {
            return;
        }
        let is_usable = self.provider.is_connected
            && self.provider.is_consumer_open
            && !self.machine.is_broken();
        if !is_usable {
            if self.machine.is_empty() {
                self.replace_session();
            }
            return;
        }

        if !self
            .machine
            .has_room(self.scenario.prefetch, self.provider.now)
        {
            return;
        }
        let Some(first) = self.provider.receive(!self.machine.has_earlier()) else {
            return;
        };

        let mut messages = vec![first.message];
        while self.scenario.setup.is_batch
            && !first.is_redelivered
            && messages.len() < self.batch_limit
            && let Some(next) = self.provider.receive(false)
        {
            messages.push(next.message);
        }

        let waited = match &self.step {
            Some(PendingStep {
                step: Step::Send(run) | Step::Commit(run),
                since,
                ..
            }) if run.len == 1 => self.provider.now - *since,
            _ => Duration::ZERO,
        };
        self.record(Event::Called {
            messages: messages.clone(),
            is_redelivered: first.is_redelivered,
            waited,
        });
        let (call, script) = (self.calls, &self.scenario.scripts[first.message]);
        self.calls += 1;
        let arrival = Arrival {
            count: messages.len(),
            bytes: MESSAGE_BYTES,
            is_redelivered: first.is_redelivered,
            is_last_attempt: first.is_last_attempt,
            group: script.group,
        };
        let job = Job {
            call,
            messages: messages.clone(),
            error: None,
            has_failing_participant: false,
            transaction: None,
        };
        self.machine.on_received(job, arrival);
        let operations = script.operations.iter().copied().collect();
        self.handler = Some(Handler {
            call,
            messages,
            script,
            operations,
            outputs: 0,
            is_waiting: false,
        });
    }

    fn advance_handler(&mut self) {
        let Some(mut handler) = self.handler.take() else {
            return;
        };
        if self.is_active(Fault::Stop) && self.random.one_in(10) {
            let failure = settlement::Failure {
                is_interrupted: true,
                ..failure(CauseKind::Failure)
            };
            return self.fail(&mut handler, failure, CallResult::Hindered);
        }
        let Some(&operation) = handler.operations.front() else {
            return self.finish(handler);
        };

        match self.perform(&mut handler, operation) {
            Ok(is_done) => {
                if is_done {
                    handler.operations.pop_front();
                }
                self.handler = Some(handler);
            }
            Err(error) => {
                let is_own =
                    !error.is_back_pressure() && !matches!(error, JmsError::IllegalState { .. });
                let result = if is_own {
                    CallResult::Failed
                } else {
                    CallResult::Hindered
                };
                self.fail(&mut handler, failure_of(&error), result);
            }
        }
    }

    /// Returns whether the operation is complete.
    fn perform(
        &mut self,
        handler: &mut Handler<'_>,
        operation: Operation,
    ) -> Result<bool, JmsError> {
        let access = match operation {
            Operation::Wait => return Ok(self.random.one_in(5)),
            Operation::Outlast => return Ok(!self.machine.has_earlier()),
            Operation::Send
                if !handler.is_waiting && self.machine.can_hold(handler.script.output_bytes) =>
            {
                let output = self.produce(handler, operation, true);
                self.machine.on_output(output, output.bytes);
                return Ok(true);
            }
            Operation::Acknowledge if self.scenario.is_transacted() => return Ok(true),
            Operation::Send | Operation::TakeSession | Operation::Acknowledge => Access::Use,
            Operation::SendDetached => Access::Follow,
        };
        let held = match self.machine.take_turn(access) {
            Turn::Wait => {
                self.set_waiting(handler, true);
                return Ok(false);
            }
            Turn::Refused => {
                return Err(JmsError::illegal_state("send", "overtaken".to_owned()));
            }
            Turn::Granted(held) => held,
        };
        self.set_waiting(handler, false);
        for output in held {
            self.send_in_session(output)?;
        }
        if operation == Operation::TakeSession {
            self.record(Event::TookSession { call: handler.call });
            return Ok(true);
        }

        if operation == Operation::Acknowledge {
            self.record(Event::Acknowledged { call: handler.call });
            if self.machine.can_hold_ack() {
                self.machine.on_ack_held();
            } else {
                self.acknowledge(1)?;
            }
            return Ok(true);
        }

        let output = self.produce(handler, operation, false);
        match operation {
            Operation::Send => self.send_in_session(output)?,
            _ => self.provider.send(output, None)?,
        }
        Ok(true)
    }

    fn set_waiting(&mut self, handler: &mut Handler<'_>, is_waiting: bool) {
        match (
            std::mem::replace(&mut handler.is_waiting, is_waiting),
            is_waiting,
        ) {
            (false, true) => self.machine.on_wait_began(),
            (true, false) => self.machine.on_wait_ended(),
            _ => {}
        }
    }

    /// Makes the output of `operation`. A reply counts as [`Operation::Send`].
    fn produce(
        &mut self,
        handler: &mut Handler<'_>,
        operation: Operation,
        is_retained: bool,
    ) -> Output {
        let script = handler.script;
        let sends = script
            .operations
            .iter()
            .filter(|it| matches!(it, Operation::Send | Operation::SendDetached));
        let is_last = handler.outputs + 1 == sends.count() + usize::from(script.has_reply);
        let output = Output {
            call: handler.call,
            index: handler.outputs,
            bytes: script.output_bytes,
            is_transacted: self.scenario.is_transacted() && operation == Operation::Send,
            is_invalid: script.has_invalid_output && is_last,
        };
        handler.outputs += 1;
        self.record(Event::Produced {
            output,
            is_retained,
        });
        output
    }

    fn send_in_session(&mut self, output: Output) -> Result<(), JmsError> {
        let transaction = self
            .scenario
            .is_transacted()
            .then(|| self.session_transaction());
        self.provider.send(output, transaction)
    }

    fn session_transaction(&mut self) -> u64 {
        *self
            .transaction
            .get_or_insert_with(|| self.provider.begin())
    }

    fn finish(&mut self, mut handler: Handler<'_>) {
        let scripts = &self.scenario.scripts;
        let failing = handler
            .messages
            .iter()
            .copied()
            .find(|it| self.failures[*it] < scripts[*it].failures);
        let scripted = failing.map(|message| scripts[message].failure);
        let is_postponed = matches!(scripted, Some(Failure::Error(disposition)) if disposition.postponement().is_some());
        if let Some(message) = failing
            && (is_postponed || handler.messages.len() == 1)
        {
            self.failures[message] += 1;
        }

        match scripted {
            Some(Failure::Crash) => {
                self.record(Event::Ended {
                    call: handler.call,
                    result: CallResult::Failed,
                });
                self.provider.disconnect(true);
                return self.replace_session();
            }
            Some(Failure::Error(disposition)) => {
                let result = if is_postponed {
                    CallResult::Postponed
                } else {
                    CallResult::Failed
                };
                let failure = settlement::Failure {
                    disposition,
                    ..failure(CauseKind::Failure)
                };
                return self.fail(&mut handler, failure, result);
            }
            Some(Failure::Participant) | None => {}
        }

        self.record(Event::Ended {
            call: handler.call,
            result: CallResult::Succeeded,
        });
        if handler.script.has_reply {
            let reply = self.produce(&mut handler, Operation::Send, true);
            self.machine.on_output(reply, reply.bytes);
        }

        self.machine
            .newest()
            .expect("the handler has a job")
            .has_failing_participant = scripted.is_some();
        let has_participant = handler.script.has_participant || scripted.is_some();
        self.machine.on_finished(Ending::Succeeded {
            has_participant,
            needs_session: false,
        });
    }

    fn fail(
        &mut self,
        handler: &mut Handler<'_>,
        failure: settlement::Failure,
        result: CallResult,
    ) {
        self.set_waiting(handler, false);
        self.record(Event::Ended {
            call: handler.call,
            result,
        });
        self.machine.newest().expect("the handler has a job").error = Some(failure);
        self.machine.on_finished(Ending::Failed);
    }
}

/// The steps.
impl Worker<'_> {
    fn start_step(&mut self) {
        let now = self.provider.now;
        match self.machine.next_step(now) {
            Some(step) => {
                self.record(Event::Step {
                    at: now,
                    step: format!("{step:?}"),
                });
                self.step = Some(PendingStep {
                    step,
                    since: now,
                    answer: None,
                });
            }
            None if self.machine.has_earlier() => self.record(Event::Idled),
            None => {}
        }
    }

    fn advance_step(&mut self) {
        let Some(mut pending) = self.step.take() else {
            return;
        };
        if let Step::Send(run) | Step::Commit(run) = &mut pending.step
            && self.is_suspended()
            && self.random.one_in(5)
            && run.patience.take().is_some()
        {
            if let Some(Remedy::GiveUp(_)) = self.machine.on_blocked() {
                // The requeue follows a commit that has been submitted, and any other transaction
                // is rolled back.
                self.record(Event::Fault(Fault::GaveUp));
                return;
            }
            self.provider.is_consumer_open = false;
        }

        let may_block = matches!(pending.step, Step::Send(run) if run.len == 1)
            && self.scenario.blocks_when_full;
        let is_blocked = may_block && self.provider.room == Some(0) && !self.random.one_in(50);
        match pending.answer.take() {
            answer if is_blocked || self.is_active(Fault::Stall) => pending.answer = answer,
            None => pending.answer = Some(self.execute(&pending.step)),
            Some(answer) => return self.end_step(pending.step, answer),
        }
        self.step = Some(pending);
    }

    /// Has the broker, or user code, carry out `step`.
    fn execute(&mut self, step: &Step) -> Answer {
        let mut answer = Answer::default();
        match step {
            Step::Send(run) => answer.rejections = self.send(*run),
            Step::Commit(run) => answer.rejections = self.commit(*run),
            Step::Confirm => answer.error = self.acknowledge(1).err(),
            Step::Release(release) => {
                if release.rolls_back {
                    self.transaction = None;
                }
                // A commit that has met back pressure returns every message of a batch.
                answer.error = self
                    .messages_of_oldest(1)
                    .into_iter()
                    .try_for_each(|message| self.provider.settle(message, &release.kind))
                    .err();
            }
            Step::Recover(cause, delay) => {
                self.transaction = None;
                self.requeue_after(&self.provider.delivered(), cause, *delay);
            }
            Step::Prepare | Step::Resolve { .. } | Step::BackOff(..) => {}
        }
        answer
    }

    fn send(&mut self, run: SettlementRun) -> Vec<Rejection> {
        let mut rejections: Vec<Rejection> = Vec::new();
        let session =
            (run.transaction == OutputTransaction::Session).then(|| self.session_transaction());
        let mut transaction = session;
        for (position, (job, outputs)) in self.machine.oldest(run.len).enumerate() {
            let is_shared = run.transaction == OutputTransaction::Shared;
            if run.transaction == OutputTransaction::Each || (is_shared && position == 0) {
                transaction = Some(self.provider.begin());
                job.transaction = transaction;
            }
            let position = if is_shared { 0 } else { position };
            for output in outputs {
                if let Err(error) = self.provider.send(*output, transaction)
                    && rejections
                        .last()
                        .is_none_or(|last| last.position != position)
                {
                    rejections.push(Rejection {
                        position,
                        what: Rejected::Send,
                        error,
                        is_held: true,
                    });
                }
            }
        }
        rejections
    }

    fn commit(&mut self, run: SettlementRun) -> Vec<Rejection> {
        let jobs: Vec<_> = self
            .machine
            .oldest(run.len)
            .map(|(job, _)| (job.transaction, job.messages.clone()))
            .collect();
        let size = if run.transaction == OutputTransaction::Each {
            1
        } else {
            run.len
        };
        let mut rejections = Vec::new();
        for (position, jobs) in jobs.chunks(size).enumerate() {
            let transaction = match run.transaction {
                OutputTransaction::Session => self
                    .transaction
                    .take()
                    .unwrap_or_else(|| self.provider.begin()),
                _ => jobs[0].0.expect("the run was sent in a transaction"),
            };
            let acked = if self.scenario.is_transacted() {
                jobs
            } else {
                &[]
            };
            let acks: Vec<_> = acked
                .iter()
                .flat_map(|(_, messages)| messages)
                .copied()
                .collect();
            if let Err(error) = self.provider.commit(transaction, &acks) {
                let is_held = self.provider.is_consumer_open;
                rejections.push(Rejection {
                    position,
                    what: Rejected::Commit,
                    error,
                    is_held,
                });
            }
        }
        rejections
    }

    fn end_step(
        &mut self,
        step: Step,
        Answer {
            mut rejections,
            error,
        }: Answer,
    ) {
        // The answer is lost with the connection, even if the broker has carried out the step.
        let result = self
            .provider
            .check_connection()
            .and(error.map_or(Ok(()), Err));
        if let (Err(error), Step::Send(run) | Step::Commit(run)) = (&result, &step) {
            let what = if matches!(step, Step::Send(_)) {
                Rejected::Send
            } else {
                Rejected::Commit
            };
            let count = if run.transaction == OutputTransaction::Shared {
                1
            } else {
                run.len
            };
            let lost = |position| Rejection {
                position,
                what,
                error: error.clone(),
                is_held: true,
            };
            rejections = (0..count).map(lost).collect();
        }

        match step {
            Step::Send(_) => self.machine.on_sent(rejections),
            Step::Prepare => self.prepare(),
            Step::Commit(_) => self.machine.on_committed(rejections),
            Step::Confirm => self.machine.on_acknowledged(result),
            Step::Resolve { rejection, .. } => self.resolve(rejection.as_deref()),
            Step::BackOff(..) => self.machine.on_backed_off(),
            Step::Release(_) | Step::Recover(..) => self.machine.on_released(result),
        }
    }

    fn prepare(&mut self) {
        let (job, _) = self.machine.oldest(1).next().expect("a step has a job");
        let (call, has_committed) = (job.call, !job.has_failing_participant);
        if has_committed {
            self.record(Event::ParticipantCommitted { call });
        } else {
            job.error = Some(failure(CauseKind::Failure));
            self.record(Event::Ended {
                call,
                result: CallResult::Failed,
            });
        }
        self.machine.on_prepared(has_committed);
    }

    fn resolve(&mut self, rejection: Option<&Rejection>) {
        let failure = match rejection {
            Some(Rejection { error, .. })
                if !error.is_back_pressure() && self.scenario.dead_letters_rejections =>
            {
                settlement::Failure {
                    disposition: Disposition::DeadLetter,
                    ..failure_of(error)
                }
            }
            Some(Rejection { error, .. }) => failure_of(error),
            None => self
                .machine
                .oldest(1)
                .find_map(|(job, _)| job.error.take())
                .expect("the call has failed"),
        };
        let is_suspended = self.is_suspended();
        let oldest = self.machine.unsettled().next().expect("a step has a job");
        let has_handler_succeeded = oldest.has_succeeded;
        self.machine.on_resolved(Resolution {
            failure,
            is_settled: false,
            has_handler_succeeded,
            is_suspended,
        });
    }
}

fn failure(kind: CauseKind) -> settlement::Failure {
    settlement::Failure {
        disposition: Disposition::Redeliver { delay: None },
        kind,
        text: "failed".to_owned(),
        panicked: false,
        is_interrupted: false,
        is_partial_send: false,
        is_job_wait: false,
        custody: Custody::Broker,
    }
}

fn failure_of(error: &JmsError) -> settlement::Failure {
    failure(if error.is_back_pressure() {
        CauseKind::Resource
    } else {
        CauseKind::Failure
    })
}
