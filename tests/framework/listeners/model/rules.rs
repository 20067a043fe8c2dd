//! The rules that every history must satisfy.

use super::history::{History, Output};
use super::scenario::{MAX_ATTEMPTS, Scenario};

type Verdict = Result<(), String>;

pub(super) fn check(scenario: &Scenario, history: &History) -> Verdict {
    for message in 0..scenario.scripts.len() {
        check_attempts(scenario, history, message)?;
        check_outcome(history, message)?;
        if scenario.is_transacted() {
            check_atomicity(history, message)?;
        }
    }
    check_output_order(scenario, history)?;
    // A worker that has lost its connection can still be in a handler while another one takes over
    // its group.
    if scenario.has_one_worker() || !scenario.loses_connections() {
        check_call_order(scenario, history)?;
    }
    Ok(())
}

/// Only a message's own failures use up its attempts. The broker cannot tell a lost connection from
/// a crash, so each may count once.
fn check_attempts(scenario: &Scenario, history: &History, message: usize) -> Verdict {
    let mut failures = scenario.lost_connections();
    for call in history.calls_of(message) {
        // A message that is only flagged as redelivered also has a count of 2.
        let count = call.delivery_count;
        if count > (failures + 1).clamp(2, MAX_ATTEMPTS) {
            return Err(format!(
                "message {message} has the delivery count {count} after {failures} failures"
            ));
        }
        failures += usize::from(call.may_cost_an_attempt());
    }
    if history.dead_letters.contains(&message) && failures < MAX_ATTEMPTS {
        return Err(format!(
            "message {message} was dead-lettered after {failures} failures"
        ));
    }
    Ok(())
}

/// A message is dead-lettered once, or else processed with all its outputs.
fn check_outcome(history: &History, message: usize) -> Verdict {
    match history
        .dead_letters
        .iter()
        .filter(|dead| **dead == message)
        .count()
    {
        0 if !is_processed(history, message, &history.outputs) => {
            Err(format!("message {message} or one of its outputs was lost"))
        }
        0 | 1 => Ok(()),
        count => Err(format!("message {message} was dead-lettered {count} times")),
    }
}

/// One successful call commits its sends, or none if the message is dead-lettered.
fn check_atomicity(history: &History, message: usize) -> Verdict {
    let committed = history
        .outputs
        .iter()
        .filter(|it| it.message == message && it.joins_transaction);
    let mut calls: Vec<_> = committed.map(|output| output.call).collect();
    calls.dedup();
    match calls[..] {
        [] => Ok(()),
        [call]
            if history.calls[call].has_succeeded() && !history.dead_letters.contains(&message) =>
        {
            Ok(())
        }
        _ => Err(format!(
            "message {message} has committed the sends of the calls {calls:?}"
        )),
    }
}

/// An output arrives once, and after the outputs of the earlier messages.
fn check_output_order(scenario: &Scenario, history: &History) -> Verdict {
    for (position, output) in history.outputs.iter().enumerate() {
        let before = &history.outputs[..position];
        if before.contains(output) {
            return Err(format!("{output:?} arrived twice"));
        }
        for earlier in predecessors(scenario, history, output.message) {
            if !is_processed(history, earlier, before) {
                return Err(format!(
                    "{output:?} overtook an output of message {earlier}"
                ));
            }
        }
    }
    Ok(())
}

/// If a handler runs again, so do those of the later messages. State that they overwrite thus ends
/// up current.
fn check_call_order(scenario: &Scenario, history: &History) -> Verdict {
    let last_call = |message| {
        history
            .calls
            .iter()
            .rposition(|call| call.message == message)
    };
    for message in (0..scenario.scripts.len()).filter(|it| !history.dead_letters.contains(it)) {
        for earlier in predecessors(scenario, history, message) {
            if last_call(earlier) > last_call(message) {
                return Err(format!(
                    "message {earlier} was handled after the last call for message {message}"
                ));
            }
        }
    }
    Ok(())
}

/// Returns the earlier messages of the same group that were not dead-lettered.
fn predecessors(
    scenario: &Scenario,
    history: &History,
    message: usize,
) -> impl Iterator<Item = usize> {
    let group = scenario.scripts[message].group;
    (0..message).filter(move |it| {
        scenario.scripts[*it].group == group && !history.dead_letters.contains(it)
    })
}

/// Returns whether a call for `message` has succeeded, and all its outputs are among `arrived`.
fn is_processed(history: &History, message: usize, arrived: &[Output]) -> bool {
    history
        .calls_of(message)
        .any(|call| call.has_succeeded() && call.outputs.iter().all(|it| arrived.contains(it)))
}
