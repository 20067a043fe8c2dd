//! Explains a failed run to the author of the test.

use super::case::{Action, CALLER, Step, Timing};
use super::run::{Fault, Line, Record};

/// The environment variable that selects one case, or all of them.
pub(super) const CASE_VARIABLE: &str = "CORRIERE_FAULT";
/// The number of calls that a report shows before the fault, and in all.
const LINES_BEFORE_FAULT: usize = 10;
const MAX_LINES: usize = 30;

/// Describes the failure of the test `name`, whose own message is `failure`.
pub(super) fn with_fault(name: &str, fault: &Fault, record: &Record, failure: &str) -> String {
    format!(
        "`{name}` fails if {}\n{}{failure}\n\n{}{}\nTo run only this case: {CASE_VARIABLE}={} cargo test {name}",
        condition(fault),
        trace(&record.lines),
        advice(fault, record),
        refusals(record),
        fault.case
    )
}

pub(super) fn without_fault(name: &str, record: &Record, failure: &str) -> String {
    format!("`{name}` fails without a fault\n{}{failure}{}", trace(&record.lines), rules(record))
}

/// Describes a run without a fault that has failed after `passed` others.
pub(super) fn not_repeatable(name: &str, passed: usize, record: &Record, failure: &str) -> String {
    format!(
        "`{name}` passes at first, but fails without a fault in its {} run\n{}{failure}\n\n\
         With `faults`, a test runs many times in one process. Either it depends on timing, or it keeps state from one \
         run to the next, as a `static`, a file or a shared database does. Create that state in the test, or reset it \
         when the test begins.",
        ordinal(passed as u64 + 1),
        trace(&record.lines)
    )
}

/// Returns the notes for a failed test whose broker has the rules of another, each after a line break.
pub(super) fn notes(record: &Record) -> String {
    if record.brokers.is_empty() {
        return String::new();
    }
    let mut text = rules(record);
    for failure in &record.failures {
        text += &format!("\nnote: {failure}");
    }
    text
}

fn rules(record: &Record) -> String {
    let mut text = String::new();
    for broker in &record.brokers {
        text += &format!("\nnote: the test broker has the rules of {broker}");
        if *broker == "ActiveMQ" {
            text += "; if the service uses a Corriere server, call `.provider(\"corriere\")`";
        }
    }
    text + &refusals(record)
}

fn refusals(record: &Record) -> String {
    Vec::from_iter(record.refusals.iter().map(|refusal| format!("\nnote: {refusal}"))).concat()
}

fn condition(Fault { case, has_stopped_handler }: &Fault) -> String {
    let Step { owner, action, number } = &case.step;
    let who = if owner == CALLER { "the test's call".to_owned() } else { format!("`{owner}`") };
    let (when, nth) = (case.timing.name(), ordinal(*number));
    match action {
        Action::Acknowledge if *has_stopped_handler => {
            format!(
                "the process stops after {who} acknowledges its {nth} message, before the handler returns"
            )
        }
        Action::Acknowledge => format!("the connection is lost {when} {who} acknowledges its {nth} message"),
        Action::Send => format!("the connection is lost {when} {who} sends its {nth} message"),
        Action::Commit if case.timing == Timing::During => {
            format!("the connection is lost while {who} commits its {nth} message")
        }
        Action::Commit => format!("the connection is lost {when} {who} commits its {nth} message"),
        Action::Transaction => {
            format!("the connection to the database is lost {when} {who} commits its {nth} message")
        }
        Action::Publish => {
            format!("the connection is lost {when} the outbox sends its {nth} message to a listener")
        }
    }
}

fn advice(Fault { case, has_stopped_handler }: &Fault, record: &Record) -> String {
    let text = match (case.step.action, case.timing) {
        (Action::Acknowledge, _) if *has_stopped_handler => {
            "The broker never delivers an acknowledged message again, so the rest of the handler's work is lost.\n\
             Acknowledge after the work, or leave that to the container."
        }
        (Action::Commit, Timing::During) => {
            return format!(
                "A commit on {} is not atomic: the sends take effect first, so a `transacted` listener can send a message \
                 twice.\nLet the receiver skip the copy by a key of your own, with `idempotent(key = \"…\")`, or give both \
                 listeners an `Inbox`.",
                if let [broker] = record.brokers[..] { broker } else { "this broker" }
            );
        }
        (Action::Commit, Timing::Before) => {
            "The transaction is rolled back and the handler runs again, even with `idempotent`, which repeats what it does \
             outside the broker.\n\
             Make that safe to repeat, or send a message to a listener that does it. For database writes, use an `Inbox`."
        }
        (Action::Acknowledge, Timing::Before) => {
            "The broker delivers a message again until it is acknowledged, so a handler can run twice.\n\
             Make its effects safe to repeat, or skip the second run with `idempotent`. For database writes, use an `Inbox`."
        }
        (Action::Acknowledge | Action::Commit, _) => {
            "The broker has done what it was asked, but the application cannot know that.\n\
             Do nothing that matters after an acknowledgement or a commit."
        }
        (Action::Send, Timing::Before) => {
            "What was done before the send stays done, so the next attempt repeats it, or finds it done and sends nothing.\n\
             To commit a database write and a send together, use an `Inbox`, or the outbox's `convert_and_send_in`."
        }
        (Action::Send, _) => {
            "The sender cannot know that the broker has its message, so the next attempt sends another, with a new id.\n\
             Send in a `transacted` listener or through the outbox, or let the receiver skip the copy by a key of your own."
        }
        (Action::Transaction, Timing::Before) => {
            "The transaction is rolled back and the handler runs again, which repeats what it does outside the database.\n\
             Make that safe to repeat, or send a message to a listener that does it."
        }
        (Action::Transaction, _) => {
            "The transaction has committed, but the listener gets an error, and its message is delivered again.\n\
             An error handler must let it be retried, so that the inbox can skip it."
        }
        (Action::Publish, _) => {
            "The outbox sends a row again until the broker has confirmed it, so a message can arrive twice.\n\
             Let the receiver skip the copy with an `Inbox` or `idempotent`."
        }
    };
    text.to_owned()
}

/// Lists the calls around the fault, or else the last ones. Each ends with a line break.
fn trace(lines: &[Line]) -> String {
    let last_page = lines.len().saturating_sub(MAX_LINES);
    let fault = lines.iter().position(|line| line.has_fault);
    let start = fault.map_or(last_page, |fault| fault.saturating_sub(LINES_BEFORE_FAULT).min(last_page));
    let (shown, later) = lines[start..].split_at(MAX_LINES.min(lines.len() - start));
    let width = shown.iter().map(|line| line.owner.chars().count()).max().unwrap_or(0);
    let mut text = String::new();
    if start > 0 {
        text += &format!("  ({start} earlier calls)\n");
    }
    for Line { owner, text: events, has_fault } in shown {
        text += &format!("  {owner:width$}  {events}{}\n", if *has_fault { "      <- fault" } else { "" });
    }
    if !later.is_empty() {
        text += &format!("  ({} later calls)\n", later.len());
    }
    text
}

fn ordinal(number: u64) -> String {
    let suffix = match (number % 100, number % 10) {
        (11..=13, _) => "th",
        (_, 1) => "st",
        (_, 2) => "nd",
        (_, 3) => "rd",
        _ => "th",
    };
    format!("{number}{suffix}")
}
