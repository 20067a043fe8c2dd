//! Explains a failed run to the author of the test.

use super::advice::advice;
use super::case::{BACKGROUND, CALLER, Case, FaultKind, StepId, StepKind, Timing};
use super::run::{FailedMessage, FailureStatus, Line, Position, RunRecord};

/// The environment variable that selects one case, or all of them.
pub(super) const CASE_VARIABLE: &str = "CORRIERE_FAULT";
/// The number of calls that a report shows before the fault. `MAX_LINES` limits the total number of
/// calls.
const LINES_BEFORE_FAULT: usize = 10;
const MAX_LINES: usize = 30;
pub(super) const NOT_EXPLORED: &str = "not explored: races between workers or processes, two faults in one run, errors of your own queries and of mocks without `outside_call`";

/// Returns the report for the test `name`, which has failed in a run with a fault.
///
/// `failure` is the test's own error, and `left_behind` is a message that the run has left failing.
/// At least one of the two is present. `expected` lists the effects that the affected call has in a
/// run without the fault.
pub(super) fn with_fault(
    name: &str,
    case: &Case,
    record: &RunRecord,
    expected: &[String],
    failure: Option<&str>,
    left_behind: Option<&FailedMessage>,
) -> String {
    let mut text = format!(
        "`{name}` fails if {}\n{}",
        condition(case, &record.position),
        trace(&record.lines)
    );
    if let Some(failure) = failure {
        text += &format!("{failure}\n");
    }
    if let Some(FailedMessage {
        listener, status, ..
    }) = left_behind
    {
        let status = if *status == FailureStatus::Dead {
            "is dead-lettered"
        } else {
            "is still failing"
        };
        text += &format!(
            "a message of `{listener}` {status}, which it is not without the fault\n\n\
             A handler must succeed if it finds its work done, and must let a temporary error be retried."
        );
    }

    // If a message was left failing, the report already has advice for it. Add the fault's advice
    // in that case only if the message failed because it overtook another message.
    if left_behind.is_none() || case.accepted_as() == FaultKind::Retry {
        text += &format!("\n{}", advice(case, record, expected));
    }

    text += &refusals(record);
    if case.kind == FaultKind::Crash {
        for listener in &record.volatile_listeners {
            text += &format!(
                "\nnote: `{listener}` misses messages in a crash, unless its subscription is `durable`"
            );
        }
    }

    format!(
        "{text}\nTo accept this kind of fault: app.without_fault(\"{}\")\n\
         To run only this case: {CASE_VARIABLE}={case} cargo test {name}",
        case.accepted_as().name()
    )
}

pub(super) fn no_fault(name: &str, record: &RunRecord) -> String {
    format!(
        "`{name}` got no fault, so it shows nothing about them\n{}\n\
         Start the `TestApp` that the test is given, send a message to one of its listeners, and wait until it is `idle`.\n\
         Wrap code outside listeners in `call`, and check what `without_fault` turns off. Otherwise remove `faults`.",
        trace(&record.lines)
    )
}

pub(super) fn without_fault(name: &str, record: &RunRecord, failure: &str) -> String {
    format!(
        "`{name}` fails without a fault\n{}{failure}{}",
        trace(&record.lines),
        rules(record)
    )
}

/// Returns the report for a run that has failed without a fault, although `passed` earlier runs
/// have succeeded.
pub(super) fn not_repeatable(
    name: &str,
    passed: usize,
    record: &RunRecord,
    failure: &str,
) -> String {
    format!(
        "`{name}` passes at first, but fails without a fault in its {} run\n{}{failure}\n\n\
         With `faults`, a test runs many times in one process. Either it depends on timing, or it keeps state from one \
         run to the next, as a `static`, a file or a shared database does. Create that state in the test, or reset it \
         when the test begins.",
        ordinal(passed as u64 + 1),
        trace(&record.lines)
    )
}

/// Returns the notes to show if a test fails while the test broker follows another broker's rules.
/// Each note starts with a line break.
pub(super) fn notes(record: &RunRecord) -> String {
    if record.brokers.is_empty() {
        return String::new();
    }
    let mut text = rules(record);
    for failure in &record.failures {
        text += &format!("\nnote: {failure}");
    }
    text
}

fn rules(record: &RunRecord) -> String {
    let mut text = String::new();
    for broker in &record.brokers {
        text += &format!("\nnote: the test broker has the rules of {broker}");
        if *broker == "ActiveMQ" {
            text += "; if the service uses a Corriere server, call `.provider(\"corriere\")`";
        }
    }
    text + &refusals(record)
}

fn refusals(record: &RunRecord) -> String {
    Vec::from_iter(
        record
            .refusals
            .iter()
            .map(|refusal| format!("\nnote: {refusal}")),
    )
    .concat()
}

fn condition(case: &Case, position: &Position) -> String {
    let fault = describe_fault(case, position);
    if case.late_until.is_some() {
        format!("{fault}, and that message comes again only after the test's later steps")
    } else if case.kind == FaultKind::Retry {
        format!("{fault}, which then waits for its retry")
    } else {
        fault
    }
}

fn describe_fault(case: &Case, position: &Position) -> String {
    let StepId {
        owner,
        action,
        number,
    } = &case.step;
    let who = match owner.as_str() {
        CALLER => "the test's call".to_owned(),
        BACKGROUND => "a background task".to_owned(),
        _ => format!("`{owner}`"),
    };
    let nth = ordinal(*number);
    let outside_call = format!(
        "{who} makes its {nth} outside call, `{}`",
        position.outside_call
    );

    let when = if case.timing == Timing::During {
        "while"
    } else {
        case.timing.name()
    };
    let fault = match case.kind {
        FaultKind::Disconnect if *action == StepKind::Transaction => {
            "the connection to the database is lost"
        }
        FaultKind::Disconnect => "the connection is lost",
        FaultKind::Crash => "the process crashes",
        FaultKind::Retry => return format!("{who} fails once on its {nth} message"),
        FaultKind::Repeat => {
            return format!(
                "the answer to the test's {nth} call is lost, and the caller repeats it"
            );
        }
        FaultKind::Error => return format!("{outside_call}, which is refused"),
        FaultKind::Timeout => return format!("{outside_call}, which times out {when} its effect"),
    };

    let step = match action {
        StepKind::Attempt => format!("{who} handles its {nth} message"),
        StepKind::Acknowledge => format!("{who} acknowledges its {nth} message"),
        StepKind::Send => format!("{who} sends its {nth} message"),
        StepKind::Commit | StepKind::Transaction => format!("{who} commits its {nth} message"),
        StepKind::Committed => format!("{who} commits to the database for the {nth} time"),
        StepKind::Publish => format!("the outbox sends its {nth} message to a listener"),
        StepKind::Return => format!("{who} returns for the {nth} time"),
        StepKind::OutsideCall | StepKind::OutsideAnswer => outside_call,
        StepKind::Await | StepKind::ThreadAwait => {
            // A future does not reveal where it has suspended, so the report describes the place by
            // the last event before it.
            let cause = if *action == StepKind::Await {
                ""
            } else {
                " on SQLite or another thread"
            };
            return format!(
                "{fault} while {who} waits at an `.await`{cause}, for the {} time since it {}",
                ordinal(position.suspensions as u64),
                position.latest_event.as_deref().unwrap_or("began")
            );
        }
    };
    format!("{fault} {when} {step}")
}

/// Lists the calls around the fault, or the last calls if the run had no fault. Each line ends with
/// a line break.
fn trace(lines: &[Line]) -> String {
    let last_page = lines.len().saturating_sub(MAX_LINES);
    let fault = lines.iter().position(|line| line.has_fault);
    let start = fault.map_or(last_page, |fault| {
        fault.saturating_sub(LINES_BEFORE_FAULT).min(last_page)
    });
    let (shown, later) = lines[start..].split_at(MAX_LINES.min(lines.len() - start));
    let width = shown
        .iter()
        .map(|line| line.owner.chars().count())
        .max()
        .unwrap_or(0);

    let mut text = String::new();
    if start > 0 {
        text += &format!("  ({start} earlier calls)\n");
    }
    for Line {
        owner,
        text: events,
        has_fault,
    } in shown
    {
        text += &format!(
            "  {owner:width$}  {events}{}\n",
            if *has_fault { "      <- fault" } else { "" }
        );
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
