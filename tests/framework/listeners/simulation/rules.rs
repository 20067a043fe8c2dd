//! The rules that every trace must satisfy. They know nothing about the machine's stages.

use std::time::Duration;

use corriere::listener_container::DeliveryOutcome;
use corriere_container::settlement::{MAX_MESSAGES_AHEAD, MAX_RETAINED_BYTES, SLOW_THRESHOLD};
use corriere_core::provider::CauseKind;

use super::scenario::{Failure, MESSAGE_BYTES, Scenario};
use super::trace::{CallResult, Event, Fate, Fault, Output, Trace};

type Verdict = Result<(), String>;

/// Returns the position of the first event that breaks a rule, and the rule.
pub(super) fn check(scenario: &Scenario, trace: &Trace) -> Result<(), (usize, String)> {
    let messages = scenario
        .scripts
        .iter()
        .map(|_| Message::default())
        .collect();
    let mut judge = Judge {
        scenario,
        messages,
        calls: Vec::new(),
        window: Vec::new(),
    };
    for (position, event) in trace.iter().enumerate() {
        judge
            .on_event(event)
            .map_err(|violation| (position, violation))?;
    }
    judge
        .check_atomicity()
        .map_err(|violation| (trace.len(), violation))
}

fn ensure(holds: bool, violation: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(violation()) }
}

struct Judge<'a> {
    scenario: &'a Scenario,
    messages: Vec<Message>,
    calls: Vec<Call>,
    /// The calls of the present session that have not been reported.
    window: Vec<usize>,
}

#[derive(Default)]
struct Message {
    /// The call for which the consumer holds the message, or has removed it.
    call: Option<usize>,
    fate: Option<Fate>,
    has_succeeded: bool,
    /// Whether it has been postponed, which gives up its place unless it has a group.
    was_postponed: bool,
}

#[derive(Default)]
struct Call {
    messages: Vec<usize>,
    result: Option<CallResult>,
    outputs: Vec<Output>,
    accepted: Vec<Output>,
    retained_bytes: usize,
    must_be_alone: bool,
    has_committed_participant: bool,
    /// Whether the handler has acknowledged its message.
    has_acknowledged: bool,
    /// Whether the handler has returned `Ok`. Its participant can still fail.
    has_returned_ok: bool,
    /// Whether something has happened since the call began that can justify running its handler
    /// again.
    is_disturbed: bool,
}

impl Call {
    fn is_complete(&self) -> bool {
        self.result == Some(CallResult::Succeeded)
            && self.outputs.iter().all(|it| self.accepted.contains(it))
    }

    fn is_at_fault(&self) -> bool {
        self.result == Some(CallResult::Failed)
            || self.outputs.iter().any(|output| output.is_invalid)
    }
}

impl Judge<'_> {
    fn on_event(&mut self, event: &Event) -> Verdict {
        match event {
            Event::Called {
                messages,
                is_redelivered,
                waited,
            } => {
                self.on_called(messages, *is_redelivered, *waited)?;
            }
            Event::Produced {
                output,
                is_retained,
            } => self.on_produced(*output, *is_retained)?,
            Event::TookSession { call } => {
                ensure(self.window == [*call], || {
                    format!("call {call} has the session before its turn")
                })?;
                self.calls[*call].must_be_alone = true;
            }
            Event::Acknowledged { call } => self.calls[*call].has_acknowledged = true,
            Event::Ended { call, result } => {
                let call = &mut self.calls[*call];
                call.result = Some(*result);
                call.has_returned_ok |= *result == CallResult::Succeeded;
            }
            Event::ParticipantCommitted { call } => {
                ensure(self.window == [*call], || {
                    format!("the participant of call {call} was not alone")
                })?;
                self.calls[*call].has_committed_participant = true;
            }
            Event::Accepted(output) => self.on_accepted(*output)?,
            Event::Removed { message, fate } => self.on_removed(*message, *fate)?,
            Event::Returned {
                message,
                is_counted,
                kind,
            } => {
                self.on_returned(*message, *is_counted, *kind)?;
            }
            Event::Overtaken { calls } => {
                let is_justified = calls.iter().all(|call| self.calls[*call].is_disturbed);
                ensure(is_justified, || {
                    format!("the calls {calls:?} must run again for no reason")
                })?;
            }
            Event::Reported { call, outcome } => self.on_reported(*call, *outcome)?,
            Event::Idled => return Err("settlement waits for the next handler".to_owned()),
            Event::Fault(Fault::LostConnection | Fault::GaveUp) => self.disturb(|_| true),
            Event::SessionEnded => self.window.clear(),
            Event::Stuck => return Err("the listener is stuck".to_owned()),
            Event::Step { .. } | Event::Fault(_) => {}
        }
        Ok(())
    }

    /// Allows the calls in the window to run again, if their group `is_affected`.
    fn disturb(&mut self, is_affected: impl Fn(Option<u64>) -> bool) {
        for call in &self.window {
            let call = &mut self.calls[*call];
            call.is_disturbed |= is_affected(self.scenario.scripts[call.messages[0]].group);
        }
    }

    /// Some messages settle alone, the window is bounded, and a handler that runs again sees the
    /// flag.
    fn on_called(&mut self, messages: &[usize], is_redelivered: bool, waited: Duration) -> Verdict {
        let earlier = self.window.iter().map(|call| &self.calls[*call]);
        let is_alone =
            is_redelivered || self.scenario.setup.is_batch || self.scenario.setup.waits_for_acks;
        let overlaps = earlier.clone().any(|call| is_alone || call.must_be_alone);
        ensure(!overlaps, || {
            format!("{messages:?} shares the window with a message that must settle alone")
        })?;
        let bytes: usize = earlier
            .map(|call| MESSAGE_BYTES + call.retained_bytes)
            .sum();
        let is_full =
            bytes >= MAX_RETAINED_BYTES || self.window.len() >= self.scenario.prefetch as usize;
        ensure(!is_full, || {
            format!(
                "{messages:?} was received behind {bytes} bytes in {:?}",
                self.window
            )
        })?;
        let runs_ahead = waited >= SLOW_THRESHOLD && self.window.len() > MAX_MESSAGES_AHEAD;
        ensure(!runs_ahead, || {
            "the worker runs ahead of a blocked output".to_owned()
        })?;
        for message in messages {
            let message = &mut self.messages[*message];
            ensure(is_redelivered || !message.has_succeeded, || {
                format!("{messages:?} runs again without a flag")
            })?;
            message.call = Some(self.calls.len());
        }

        self.window.push(self.calls.len());
        self.calls.push(Call {
            messages: messages.to_vec(),
            must_be_alone: is_alone,
            ..Call::default()
        });
        Ok(())
    }

    /// A send outside a transaction returns only when it is confirmed. A reply comes after the
    /// handler's end.
    fn on_produced(&mut self, output: Output, is_retained: bool) -> Verdict {
        let call = &mut self.calls[output.call];
        let may_be_retained = output.is_transacted || call.result.is_some();
        ensure(!is_retained || may_be_retained, || {
            format!("{output:?} has returned before it was confirmed")
        })?;
        call.outputs.push(output);
        call.retained_bytes += if is_retained { output.bytes } else { 0 };
        Ok(())
    }

    /// A failed handler's transacted sends are discarded, and outputs keep the order of their
    /// inputs.
    fn on_accepted(&mut self, output: Output) -> Verdict {
        let call = &mut self.calls[output.call];
        let is_discarded = output.is_transacted && call.result != Some(CallResult::Succeeded);
        ensure(!is_discarded, || {
            format!("{output:?} belongs to a call that has not succeeded")
        })?;
        call.accepted.push(output);
        let message = call.messages[0];
        let is_sent = |earlier: &Message| {
            earlier
                .call
                .is_some_and(|call| self.calls[call].is_complete())
        };
        match self
            .predecessors(message)
            .find(|(_, earlier)| earlier.fate.is_none() && !is_sent(earlier))
        {
            Some((earlier, _)) => Err(format!(
                "{output:?} of message {message} has overtaken message {earlier}"
            )),
            None => Ok(()),
        }
    }

    /// A message is acknowledged only after its outputs and its participant, and after the earlier
    /// messages.
    fn on_removed(&mut self, message: usize, fate: Fate) -> Verdict {
        self.messages[message].fate = Some(fate);
        // The broker has dead-lettered it after a counted attempt, which has been checked.
        let Some(call) = self.messages[message].call.map(|call| &self.calls[call]) else {
            return Ok(());
        };

        let script = &self.scenario.scripts[message];
        let is_discarded =
            script.failure == Failure::Error(corriere::listener::Disposition::Discard);
        if fate == Fate::DeadLettered || (is_discarded && call.result == Some(CallResult::Failed)) {
            return ensure(call.is_at_fault(), || {
                format!("message {message} was given up, but has not failed")
            });
        }

        // A handler that acknowledges and then fails has no reply to lose.
        let has_given_up = call.has_acknowledged && call.result.is_some() && !call.has_returned_ok;
        ensure(call.is_complete() || has_given_up, || {
            format!("message {message} was acknowledged before its outputs")
        })?;
        let has_participant =
            self.scenario.scripts[call.messages[0]].has_participant && !has_given_up;
        ensure(!has_participant || call.has_committed_participant, || {
            format!("message {message} was acknowledged before its participant had committed")
        })?;
        match self
            .predecessors(message)
            .find(|(_, earlier)| earlier.fate.is_none())
        {
            Some((earlier, _)) => Err(format!(
                "the ack of message {message} has overtaken message {earlier}"
            )),
            None => Ok(()),
        }
    }

    /// Only a message's own failure costs it an attempt, and a batch's failure is nobody's. A
    /// postponed batch is not split.
    fn on_returned(&mut self, message: usize, is_counted: bool, kind: CauseKind) -> Verdict {
        let (group, orders_ungrouped) = (
            self.scenario.scripts[message].group,
            self.scenario.setup.orders_ungrouped,
        );
        self.disturb(|other| other == group && (group.is_some() || orders_ungrouped));
        let call = self.messages[message]
            .call
            .take()
            .map(|call| &self.calls[call]);
        let is_postponed = call.is_some_and(|call| call.result == Some(CallResult::Postponed));
        ensure(!is_postponed || kind != CauseKind::Resource, || {
            format!("message {message} has lost its postponement")
        })?;
        // A refused reply is sent again, so only an interruption repeats an acknowledged message.
        let has_acknowledged = call.is_some_and(|call| {
            call.has_acknowledged && call.result == Some(CallResult::Succeeded)
        });
        ensure(!has_acknowledged || kind == CauseKind::Overtaken, || {
            format!("message {message} runs again, although its handler has acknowledged it")
        })?;
        self.messages[message].was_postponed |= kind == CauseKind::Postponed;
        let is_own = call.is_some_and(|call| call.is_at_fault() && call.messages.len() == 1);

        // Back pressure on the message's own output flags nothing, because the broker has seen no
        // effect.
        self.messages[message].has_succeeded =
            call.is_some_and(|call| call.is_complete() && call.messages.len() == 1);
        ensure(!is_counted || is_own, || {
            format!("message {message} was charged for another's failure")
        })
    }

    /// Each call is reported once and in order, and a success only if it is true.
    fn on_reported(&mut self, call: usize, outcome: Option<DeliveryOutcome>) -> Verdict {
        ensure(self.window.first() == Some(&call), || {
            format!("call {call} was reported out of order")
        })?;
        self.window.remove(0);
        let is_acknowledged =
            |message: &usize| self.messages[*message].fate == Some(Fate::Acknowledged);
        let is_true = outcome != Some(DeliveryOutcome::Settled)
            || self.calls[call].messages.iter().all(is_acknowledged);
        ensure(is_true, || {
            format!("call {call} was reported as settled, but is not")
        })
    }

    /// With atomic commits, transacted outputs take effect once, and together with the ack.
    fn check_atomicity(&self) -> Verdict {
        if !self.scenario.setup.has_atomic_commits {
            return Ok(());
        }
        for (number, call) in self.calls.iter().enumerate() {
            let committed = call
                .accepted
                .iter()
                .filter(|output| output.is_transacted)
                .count();
            let produced = call
                .outputs
                .iter()
                .filter(|output| output.is_transacted)
                .count();
            let message = &self.messages[call.messages[0]];
            let has_settled =
                message.call == Some(number) && message.fate == Some(Fate::Acknowledged);
            let is_atomic = committed == 0 || (committed == produced && has_settled);
            ensure(is_atomic, || {
                format!("call {number} has committed {committed} of {produced} outputs, or no ack")
            })?;
        }
        Ok(())
    }

    /// Returns the earlier messages that `message` was promised to follow.
    fn predecessors(&self, message: usize) -> impl Iterator<Item = (usize, &Message)> {
        let Scenario { setup, scripts, .. } = self.scenario;
        let group = scripts[message].group;
        // Without atomic commits, a rejected output can be overtaken by one that is already under
        // way.
        let is_exempt =
            !setup.has_atomic_commits && (setup.can_pipeline_outputs || setup.is_non_blocking);
        let has_order = !is_exempt && (group.is_some() || setup.orders_ungrouped);
        let earlier = self.messages[..message].iter().enumerate();
        earlier.filter(move |(number, earlier)| {
            has_order
                && scripts[*number].group == group
                && (group.is_some() || !earlier.was_postponed)
        })
    }
}
