//! Tells the author of a test why a fault matters, and what to do about it.

use super::case::{Action, BACKGROUND, CALLER, Case, Kind, Timing};
use super::run::Record;

/// The only ways to make an effect happen once.
const ONCE: &str = "Give the outside service a key by which it ignores a repeat, such as the order's id. For database writes, use an `Inbox`.";

/// Returns why the fault matters, and on a further line what to do.
pub(super) fn advice(case: &Case, record: &Record) -> String {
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
