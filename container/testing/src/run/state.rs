//! The bookkeeping of a run.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use corriere_container::listener_container::DeliveryReport;
use corriere_core::{ConnectionId, Delivery, Destination, MessageId, Session};
use tokio::sync::Notify;

use super::call::{Call, CallId};
use super::{Verdict, display_name, sent_to};
use crate::case::{Action, Case, Step, Timing};

/// The number of different refusals, and of different failures, that a report shows.
const MAX_NOTES: usize = 5;

/// A command that changes what the broker stores.
#[derive(Debug)]
pub(crate) struct Operation<'a> {
    pub(crate) action: Action,
    pub(crate) connection: &'a ConnectionId,
    /// The messages that it acknowledges.
    pub(crate) messages: &'a [MessageId],
    /// The destination of a send, or of a transaction's last send.
    pub(crate) destination: Option<&'a Destination>,
    /// Whether the connection has a subscription that would end with it.
    pub(crate) is_volatile: bool,
}

/// The fault, as the connection must carry it out.
#[derive(Debug)]
pub(crate) struct Strike {
    pub(crate) call: CallId,
    pub(crate) timing: Timing,
    /// Whether the connection is the listener's own. If not, it belongs to a template that the test may be using too,
    /// and only the call loses it.
    pub(crate) ends_connection: bool,
    /// Stops a handler that has acknowledged its message and is still running.
    pub(crate) stop: Option<Arc<Notify>>,
}

/// The fault, as a report describes it.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) case: Case,
    /// Whether the handler was stopped after its acknowledgement.
    pub(crate) has_stopped_handler: bool,
}

/// One call in a report.
#[derive(Clone, Debug)]
pub(crate) struct Line {
    pub(crate) owner: &'static str,
    pub(crate) text: String,
    pub(crate) has_fault: bool,
}

/// What a run has shown.
#[derive(Clone, Debug, Default)]
pub(crate) struct Record {
    pub(crate) lines: Vec<Line>,
    /// The faults that the run could have had, in order.
    pub(crate) cases: Vec<Case>,
    /// The listeners whose steps are not among those, because they miss messages by design while they are disconnected.
    pub(crate) volatile_listeners: Vec<&'static str>,
    pub(crate) fault: Option<Fault>,
    /// The brokers whose rules applied, and what they have refused.
    pub(crate) brokers: Vec<&'static str>,
    pub(crate) refusals: Vec<String>,
    /// The errors of the listeners.
    pub(crate) failures: Vec<String>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The fault that this run gets.
    case: Option<Case>,
    pub(super) record: Record,
    pub(super) calls: Vec<Call>,
    /// How many messages have taken each owner's steps.
    counts: HashMap<(&'static str, Action), u64>,
    /// The number of each message within its destination, in the order in which handlers have first seen them.
    numbers: HashMap<Option<Destination>, HashMap<MessageId, usize>>,
    received: HashSet<(&'static str, MessageId)>,
    /// What the application has consumed from.
    pub(super) sources: Vec<Destination>,
    pub(super) listener_connections: HashSet<ConnectionId>,
    struck_call: Option<CallId>,
    pub(super) struck_at: Option<Instant>,
    /// The struck call, if the fault ends its connection.
    pub(super) loss: Option<CallId>,
    /// The interrupted messages that have had no outcome since.
    pub(super) awaited: HashSet<MessageId>,
    /// The id of the outbox's second copy of a row.
    pub(super) copy: Option<MessageId>,
}

impl State {
    pub(super) fn new(case: Option<Case>) -> Self {
        Self { case, ..Self::default() }
    }

    pub(super) fn to_record(&self) -> Record {
        let shown = self.calls.iter().enumerate().filter(|(_, call)| !call.events.is_empty());
        let line = |(id, call): (CallId, &Call)| Line {
            owner: call.owner,
            text: call.describe(),
            has_fault: self.struck_call == Some(id),
        };
        Record { lines: shown.map(line).collect(), ..self.record.clone() }
    }

    pub(super) fn add(&mut self, call: Call) -> CallId {
        self.calls.push(call);
        self.calls.len() - 1
    }

    /// Adds a handler's call. Also returns whether it comes too late, because its connection is being lost.
    pub(super) fn begin(&mut self, mut call: Call, deliveries: &[Delivery]) -> (CallId, bool) {
        // A batch that goes back to the broker has no report.
        if let Some(previous) = self.calls.iter_mut().rfind(|previous| previous.is_on_this_task()) {
            previous.is_over = true;
        }
        let is_too_late = self.loss.is_some_and(|struck| self.calls[struck].connection == call.connection);
        if is_too_late {
            call.is_interrupted = true;
        } else {
            call.events.push(self.describe_arrival(call.owner, deliveries));
        }
        (self.add(call), is_too_late)
    }

    fn describe_arrival(&mut self, listener: &'static str, deliveries: &[Delivery]) -> String {
        let mut text = "received".to_owned();
        for (index, delivery) in deliveries.iter().enumerate() {
            let (destination, Some(id)) = (&delivery.headers().destination, &delivery.headers().message_id)
            else {
                continue;
            };
            if index == 0 {
                text = format!("received {}", destination.as_ref().map_or("a message", display_name));
            }
            let numbers = self.numbers.entry(destination.clone()).or_default();
            let next = numbers.len() + 1;
            text += &format!(" #{}", numbers.entry(id.clone()).or_insert(next));
            if !self.received.insert((listener, id.clone())) {
                text += " again (redelivered)";
            } else if self.copy.as_ref() == Some(id) {
                text += " (the outbox's second copy)";
            }
        }
        text
    }

    /// Returns the call that the current task is working on. `session` is the task's current session.
    pub(super) fn current(&self, session: Option<&Session>) -> Option<CallId> {
        let has_session = |call: &Call| match (&call.session, session) {
            (Some(own), Some(session)) => own.is_same(session),
            _ => false,
        };
        self.calls.iter().rposition(|call| !call.is_over && (call.is_on_this_task() || has_session(call)))
    }

    /// Returns the call that has `message`. Two subscriptions of one connection can have the same message.
    pub(super) fn holder(&self, connection: &ConnectionId, message: &MessageId) -> Option<CallId> {
        let holds =
            |call: &Call| call.connection.as_ref() == Some(connection) && call.unsettled.contains(message);
        let own = self.calls.iter().rposition(|call| holds(call) && call.is_on_this_task());
        own.or_else(|| self.calls.iter().rposition(holds))
    }

    /// Returns whether a listener gets what is sent to `destination`, directly or as a virtual topic's consumer.
    pub(super) fn is_consumed(&self, destination: &Destination) -> bool {
        let is_virtual_consumer = |source: &Destination| {
            destination.is_topic()
                && !source.is_topic()
                && source.name().ends_with(&format!(".{}", destination.name()))
        };
        !destination.is_temporary()
            && self.sources.iter().any(|source| source.overlaps(destination) || is_virtual_consumer(source))
    }

    pub(super) fn on_operation(&mut self, call: Option<CallId>, operation: &Operation<'_>) -> Option<Strike> {
        let strike = call.and_then(|call| self.strike(call, operation));
        let timing = strike.as_ref().map(|strike| strike.timing);
        let event = describe(operation, timing);
        let mut calls = Vec::from_iter(call);
        if matches!(timing, None | Some(Timing::After)) {
            for message in operation.messages {
                self.awaited.remove(message);
                if let Some(holder) = self.settle(operation.connection, message) {
                    self.calls[holder].is_acknowledged = true;
                    calls.push(holder);
                }
            }
        }
        calls.sort_unstable();
        calls.dedup();
        for call in calls {
            self.calls[call].events.extend(event.clone());
        }
        strike
    }

    fn strike(&mut self, id: CallId, operation: &Operation<'_>) -> Option<Strike> {
        let call = &self.calls[id];
        // What follows a failure is the container's own work. Repeating the call would only repeat the failure.
        if call.has_failed {
            return None;
        }
        let ends_connection = call.connection.as_ref() == Some(operation.connection);
        if ends_connection && operation.is_volatile {
            if !self.record.volatile_listeners.contains(&call.owner) {
                self.record.volatile_listeners.push(call.owner);
            }
            return None;
        }
        let has_two_parts = operation.destination.is_some() && !operation.messages.is_empty();
        let timings: &[Timing] = if has_two_parts && !call.has_atomic_commits {
            &Timing::ALL
        } else {
            &[Timing::Before, Timing::After]
        };
        let is_early = operation.action == Action::Acknowledge && call.is_running();
        let stop = Arc::clone(&call.stop);

        let timing = self.take_step(id, operation.action, operation.messages.len(), timings)?;
        let stops_handler = is_early && timing == Timing::After;
        if let Some(fault) = &mut self.record.fault {
            fault.has_stopped_handler = stops_handler;
        }
        if ends_connection {
            self.loss = Some(id);
        }
        Some(Strike { call: id, timing, ends_connection, stop: stops_handler.then_some(stop) })
    }

    /// Counts a step that `messages` take together, and that can fail at `timings`. Returns when it fails, if it does.
    pub(super) fn take_step(
        &mut self,
        id: CallId,
        action: Action,
        messages: usize,
        timings: &[Timing],
    ) -> Option<Timing> {
        let Call { owner, ref connection, .. } = self.calls[id];
        // The call retries a dead letter. Only an operator would repeat that.
        if connection.as_ref().is_some_and(|connection| !self.listener_connections.contains(connection)) {
            return None;
        }
        // Counting messages keeps the numbers of later steps the same, however the batches turn out.
        let count = self.counts.entry((owner, action)).or_default();
        let numbers = *count + 1..=*count + messages.max(1) as u64;
        *count = *numbers.end();
        let Some(case) = &self.case else {
            let step = Step { owner: owner.to_owned(), action, number: *numbers.start() };
            self.record.cases.extend(timings.iter().map(|&timing| Case { step: step.clone(), timing }));
            return None;
        };
        let Case { step, timing } = case.clone();
        let is_due = step.owner == owner && step.action == action && numbers.contains(&step.number);
        if !is_due || !timings.contains(&timing) {
            return None;
        }
        self.record.fault = Some(Fault { case: Case { step, timing }, has_stopped_handler: false });
        (self.struck_call, self.struck_at) = (Some(id), Some(Instant::now()));
        self.interrupt(id);
        Some(timing)
    }

    fn interrupt(&mut self, id: CallId) {
        let call = &mut self.calls[id];
        call.is_interrupted = true;
        self.awaited.extend(call.unsettled.iter().cloned());
    }

    pub(super) fn interrupt_calls(&mut self) -> Vec<MessageId> {
        let Some(struck) = self.loss else { return Vec::new() };
        let mut messages = Vec::new();
        for id in 0..self.calls.len() {
            if self.calls[id].connection == self.calls[struck].connection
                && !self.calls[id].unsettled.is_empty()
            {
                self.interrupt(id);
                messages.append(&mut self.calls[id].unsettled);
            }
        }
        messages
    }

    /// Removes `message` from the call that has it, and returns that call.
    fn settle(&mut self, connection: &ConnectionId, message: &MessageId) -> Option<CallId> {
        let holder = self.holder(connection, message)?;
        self.calls[holder].unsettled.retain(|other| other != message);
        Some(holder)
    }

    pub(super) fn on_release(
        &mut self,
        connection: &ConnectionId,
        messages: &[MessageId],
        event: &str,
    ) -> bool {
        let mut is_interrupted = false;
        for message in messages {
            let Some(holder) = self.settle(connection, message) else { continue };
            let call = &mut self.calls[holder];
            call.is_over |= call.messages.len() > 1 && !call.is_running();
            if call.unsettled.is_empty() && !call.events.is_empty() {
                call.events.push(event.to_owned());
            }
            is_interrupted |= call.is_interrupted;
            if !call.is_interrupted {
                self.awaited.remove(message);
            }
        }
        is_interrupted
    }

    pub(super) fn on_report(&mut self, report: &DeliveryReport) -> Verdict {
        let has_message =
            |call: &Call| report.message_id.as_ref().is_some_and(|id| call.messages.contains(id));
        let mut call =
            self.calls.iter_mut().rfind(|call| call.is_on_this_task()).filter(|call| has_message(call));
        if let Some(call) = &mut call {
            call.is_over = true;
        }
        let Some(failure) = &report.failure else { return Verdict::AsReported };
        match call {
            Some(call) if call.is_interrupted && call.is_acknowledged => return Verdict::Acknowledged,
            Some(call) if call.is_interrupted => return Verdict::Excused,
            // The handler has succeeded, but its reply or its commit has not.
            Some(call) if !call.has_failed => {
                call.has_failed = true;
                call.events.push(format!("failed: {failure}"));
            }
            _ => {}
        }
        add_note(&mut self.record.failures, format!("`{}` failed: {failure}", report.listener));
        Verdict::AsReported
    }
}

pub(super) fn add_note(notes: &mut Vec<String>, text: String) {
    if notes.len() < MAX_NOTES && !notes.contains(&text) {
        notes.push(text);
    }
}

/// Returns the event of an operation that fails at `timing`, or does not fail.
fn describe(operation: &Operation<'_>, timing: Option<Timing>) -> Option<String> {
    Some(match (operation.action, operation.destination, timing) {
        (Action::Send, Some(to), None) => sent_to(to),
        (Action::Send, Some(to), Some(Timing::After)) => format!("{} but got no answer", sent_to(to)),
        (Action::Send, Some(to), Some(_)) => format!("could not send to {}", display_name(to)),
        (Action::Commit, _, None) => "committed".to_owned(),
        (Action::Commit, _, Some(Timing::Before)) => "could not commit".to_owned(),
        (Action::Commit, _, Some(Timing::During)) => {
            "committed the send but not the acknowledgement".to_owned()
        }
        (Action::Commit, _, Some(Timing::After)) => "committed but got no answer".to_owned(),
        (Action::Acknowledge, _, None | Some(Timing::After)) => "acknowledged".to_owned(),
        _ => return None,
    })
}
