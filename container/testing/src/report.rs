//! Explains a failed run to the author of the test.

use super::case::{Action, BACKGROUND, CALLER, Case, Kind, Step, Timing};
use super::run::{FailedMessage, Fate, Line, Record};

/// The environment variable that selects one case, or all of them.
pub(super) const CASE_VARIABLE: &str = "CORRIERE_FAULT";
/// The number of calls that a report shows before the fault, and in all.
const LINES_BEFORE_FAULT: usize = 10;
const MAX_LINES: usize = 30;
pub(super) const NOT_EXPLORED: &str = "not explored: races between workers or processes, two faults in one run, errors of your own queries and outside calls";
/// The only ways to make an effect happen once.
const ONCE: &str = "Give the outside service a key by which it ignores a repeat, such as the order's id. For database writes, use an `Inbox`.";

/// Describes the failure of the test `name`, which has its own message, a message that it has `left_behind`, or both.
pub(super) fn with_fault(
    name: &str,
    case: &Case,
    record: &Record,
    failure: Option<&str>,
    left_behind: Option<&FailedMessage>,
) -> String {
    let mut text = format!("`{name}` fails if {}\n{}", condition(case), trace(&record.lines));
    if let Some(failure) = failure {
        text += &format!("{failure}\n");
    }
    if let Some(FailedMessage { listener, fate, .. }) = left_behind {
        let fate = if *fate == Fate::Dead { "is dead-lettered" } else { "is still failing" };
        text += &format!(
            "a message of `{listener}` {fate}, which it is not without the fault\n\n\
             A handler must succeed if it finds its work done, and must let a temporary error be retried."
        );
    }
    text += &format!("\n{}{}", advice(case, record), refusals(record));
    if case.kind == Kind::Crash {
        for listener in &record.volatile_listeners {
            text += &format!(
                "\nnote: `{listener}` misses messages in a crash, unless its subscription is `durable`"
            );
        }
    }
    format!(
        "{text}\nTo accept this kind of fault: app.without_fault(\"{}\")\n\
         To run only this case: {CASE_VARIABLE}={case} cargo test {name}",
        case.kind.name()
    )
}

pub(super) fn no_fault(name: &str, record: &Record) -> String {
    format!(
        "`{name}` got no fault, so it shows nothing about them\n{}\n\
         Start the `TestApp` that the test is given, send a message to one of its listeners, and wait until it is `idle`.\n\
         Wrap code outside listeners in `call`, and check what `without_fault` turns off. Otherwise remove `faults`.",
        trace(&record.lines)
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

fn condition(case: &Case) -> String {
    let Step { owner, action, number } = &case.step;
    let who = match owner.as_str() {
        CALLER => "the test's call".to_owned(),
        BACKGROUND => "a background task".to_owned(),
        _ => format!("`{owner}`"),
    };
    let nth = ordinal(*number);
    let fault = match case.kind {
        Kind::Disconnect if *action == Action::Transaction => "the connection to the database is lost",
        Kind::Disconnect => "the connection is lost",
        Kind::Crash => "the process crashes",
        Kind::Retry => {
            return format!("{who} fails once on its {nth} message, which then waits for its retry");
        }
        Kind::Repeat => {
            return format!("the answer to the test's {nth} call is lost, and the caller repeats it");
        }
    };
    let step = match action {
        Action::Attempt => format!("{who} handles its {nth} message"),
        Action::Acknowledge => format!("{who} acknowledges its {nth} message"),
        Action::Send => format!("{who} sends its {nth} message"),
        Action::Commit | Action::Transaction => format!("{who} commits its {nth} message"),
        Action::Committed => format!("{who} commits to the database for the {nth} time"),
        Action::Publish => format!("the outbox sends its {nth} message to a listener"),
        Action::Return => format!("{who} returns for the {nth} time"),
        Action::OutsideCall | Action::OutsideAnswer => format!("{who} makes its {nth} outside call"),
        Action::Await | Action::ThreadAwait => return format!("{fault} while {who} waits at an `.await`"),
    };
    let when = if case.timing == Timing::During { "while" } else { case.timing.name() };
    format!("{fault} {when} {step}")
}

/// Returns why the fault matters, and on a further line what to do.
fn advice(case: &Case, record: &Record) -> String {
    let (reason, remedy) = match case.kind {
        Kind::Disconnect if case.timing == Timing::During => {
            return format!(
                "A commit on {} is not atomic: the sends take effect first, so a `transacted` listener can send a message \
                 twice.\nLet the receiver recognise the copy by a key in the message, or give both listeners an `Inbox`.",
                if let [broker] = record.brokers[..] { broker } else { "this broker" }
            );
        }
        Kind::Disconnect => disconnect_advice(case),
        Kind::Crash if case.step.owner != CALLER => crash_advice(case),
        Kind::Crash | Kind::Repeat => (
            "A caller that gets no answer repeats its request, although some or all of the work is done.",
            "Let the caller choose a key, and store it in one transaction with the writes and the sends \
             (`convert_and_send_in`).\nIf the key is known, do nothing and succeed. Pass it on to any outside service.",
        ),
        Kind::Retry => (
            "While a message waits for its retry, later ones overtake it if the listener has several workers or is \
             `non_blocking`, or if they take another queue.",
            "Send related messages in one `group`, or give each a version and ignore the older ones.",
        ),
    };
    format!("{reason}\n{remedy}")
}

fn crash_advice(case: &Case) -> (&'static str, &'static str) {
    let is_settled =
        matches!((case.step.action, case.timing), (Action::Acknowledge | Action::Commit, Timing::After));
    if is_settled || case.step.owner == BACKGROUND {
        return (
            "A crash ends the application's tasks and empties its memory, including the default store of `idempotent`. An \
             acknowledged message does not come again.",
            "Finish the work before the message is acknowledged, and keep what must be remembered in the database.",
        );
    }
    (
        "After a crash, the handler runs again from its start. It repeats work that it has not recorded yet, or only in \
         memory, and skips work that it has recorded too early.\n\
         `idempotent` cannot prevent the repeat, wherever it keeps its keys.",
        ONCE,
    )
}

fn disconnect_advice(case: &Case) -> (&'static str, &'static str) {
    match (case.step.action, case.timing) {
        (Action::Commit, Timing::Before) => (
            "The transaction is rolled back and the handler runs again, which repeats what it does outside the broker.",
            ONCE,
        ),
        (Action::Acknowledge, Timing::Before) => (
            "The broker delivers a message again until it is acknowledged, so a handler can run twice.",
            ONCE,
        ),
        (Action::Acknowledge | Action::Commit, _) => (
            "The broker has done what it was asked, but the application cannot know that.",
            "Do nothing that matters after an acknowledgement or a commit.",
        ),
        (Action::Send, Timing::Before) => (
            "What was done before the send stays done, so the next attempt repeats it, or finds it done and sends nothing.",
            "To commit a database write and a send together, use an `Inbox`, or the outbox's `convert_and_send_in`.",
        ),
        (Action::Send, _) => (
            "The sender cannot know that the broker has its message, so the next attempt sends another, with a new id.",
            "Send in a `transacted` listener or through the outbox, or let the receiver skip the copy by a key of your own.",
        ),
        (Action::Transaction, Timing::Before) => (
            "The transaction is rolled back and the handler runs again, which repeats what it does outside the database.",
            "Give the outside service a key by which it ignores a repeat, such as the order's id.",
        ),
        (Action::Transaction, _) => (
            "The transaction has committed, but the listener gets an error, and its message is delivered again.",
            "An error handler must let it be retried, so that the inbox can skip it.",
        ),
        _ => (
            "The outbox sends a row again until the broker has confirmed it, so a message can arrive twice.",
            ONCE,
        ),
    }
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
