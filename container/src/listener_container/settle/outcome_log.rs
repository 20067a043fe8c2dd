//! Says what has become of each message that a worker has taken, in a log event and in the
//! listener's history.
//!
//! The event has no error text, because an error can quote the payload.

use corriere_core::client::LossWatch;
use corriere_core::internal::DeliveryInternals;
use corriere_core::provider::CauseKind;
use corriere_core::{Delivery, identity};
use corriere_templates::send_middleware::Outputs;
use tracing::level_filters::LevelFilter;

use crate::history::{Details, Output};
use crate::listener::{Bypass, Invocation};
use crate::listener_container::state::Shared;
use crate::listener_container::state::window::{CallNotes, Handling, Window, WindowEntry};
use crate::settlement::{Custody, DeliveryOutcome, Report};

const TARGET: &str = "corriere::outcomes";

/// Returns whether the outcome event may be enabled.
///
/// This function checks only the level, because calling `tracing::enabled!` can hide the next event
/// if the subscriber has per-layer filters.
#[inline]
fn may_be_enabled() -> bool {
    LevelFilter::current() >= LevelFilter::DEBUG
}

/// Records what the handler call that has just returned did with its messages. This must happen
/// before settlement, after which a skipped message looks the same as a handled message.
#[inline]
pub(crate) fn note_call(shared: &Shared, window: &Window, invocation: &Invocation) {
    if (may_be_enabled() || shared.settings.history.is_some())
        && let Some(entry) = window.lock().newest()
    {
        entry.notes = Some(notes_of(entry.deliveries(), invocation));
    }
}

fn notes_of(deliveries: &[Delivery], invocation: &Invocation) -> CallNotes {
    let of_call = match invocation.bypass {
        Some(bypass) => Handling::Bypassed(bypass),
        None if invocation.has_handler_succeeded => Handling::Succeeded,
        None => Handling::Bypassed(Bypass::Ignored),
    };

    // An idempotent listener removes the duplicates from a batch, and keeps the order of the rest.
    let mut passed_on = invocation.deliveries().iter().peekable();
    let mut each = Vec::new();
    let mut first = of_call;
    for (position, delivery) in deliveries.iter().enumerate() {
        let is_removed = passed_on
            .next_if(|it| std::ptr::eq(it.message(), delivery.message()))
            .is_none();
        let handling = if delivery.is_settled() {
            Handling::SettledByHandler
        } else if LossWatch::new(delivery, delivery).is_lost() {
            Handling::Lost
        } else if is_removed {
            Handling::Bypassed(Bypass::Duplicate)
        } else {
            of_call
        };

        if position == 0 {
            first = handling;
        } else if handling != first {
            each.resize(deliveries.len(), first);
            each[position] = handling;
        }
    }

    CallNotes {
        first,
        each: each.into(),
        attempt: invocation.attempt,
        is_dead_letter: invocation.is_dead_letter,
    }
}

/// Logs the outcome of each message of `entry`.
#[inline]
pub(super) fn log(shared: &Shared, entry: &WindowEntry, report: &Report) {
    let Some(notes) = &entry.notes else { return };
    let error = match report {
        Report::Failed(failure) => Some(failure.text.as_str()),
        Report::Requeued(Some(failure)) => Some(failure.text.as_str()),
        Report::Requeued(None) | Report::Handled(_) => None,
    };
    for (position, delivery) in entry.deliveries().iter().enumerate() {
        let handling = notes.each.get(position).copied().unwrap_or(notes.first);
        report_attempt(
            shared,
            entry,
            delivery,
            outcome(entry, handling, report),
            error,
        );
    }
}

/// Logs the messages of a worker that has been aborted.
pub(crate) fn log_abandoned(shared: &Shared, entries: &[WindowEntry]) {
    for entry in entries {
        for delivery in entry.deliveries() {
            report_attempt(shared, entry, delivery, "unsettled", None);
        }
    }
}

fn outcome(entry: &WindowEntry, handling: Handling, report: &Report) -> &'static str {
    match (handling, report) {
        // The broker ignores the ack of a message that it has taken back.
        (Handling::Lost, _) => "unsettled",
        (Handling::SettledByHandler, Report::Handled(_) | Report::Requeued(None)) => {
            "settled_by_handler"
        }
        (Handling::SettledByHandler, _) => "failed_after_settling",
        (_, Report::Failed(failure)) => outcome_of_failure(entry, failure.outcome),
        (_, Report::Requeued(_)) => "returned",
        (_, Report::Handled(DeliveryOutcome::LeftToListener)) => "ack_pending",
        (Handling::Succeeded, Report::Handled(_)) => "handled",
        (Handling::Bypassed(Bypass::Duplicate), Report::Handled(_)) => "duplicate",
        (Handling::Bypassed(Bypass::Stored), Report::Handled(_)) => "stored",
        (Handling::Bypassed(Bypass::Ignored), Report::Handled(_)) => "skipped",
    }
}

fn outcome_of_failure(entry: &WindowEntry, outcome: DeliveryOutcome) -> &'static str {
    let is_duplicate = entry
        .call
        .as_ref()
        .is_some_and(|call| call.custody == Custody::Duplicate);
    match outcome {
        DeliveryOutcome::Stored if is_duplicate => "duplicate",
        DeliveryOutcome::Redelivered | DeliveryOutcome::Stored => {
            let Some(attempt) = &entry.failed_attempt else {
                return "returned";
            };
            match attempt.next.map(|next| next.cause) {
                Some(CauseKind::Failure) => "retrying",
                Some(CauseKind::Postponed) => "postponed",
                Some(_) => "returned",
                None => "dead_lettered",
            }
        }
        DeliveryOutcome::DeadLettered => "dead_lettered",
        DeliveryOutcome::Discarded => "discarded",
        DeliveryOutcome::Settled | DeliveryOutcome::FailedAfterSettling => "failed_after_settling",
        DeliveryOutcome::LeftToListener | DeliveryOutcome::Unsettled => "unsettled",
    }
}

fn report_attempt(
    shared: &Shared,
    entry: &WindowEntry,
    delivery: &Delivery,
    outcome: &str,
    error: Option<&str>,
) {
    let notes = entry.notes.as_ref();
    let attempt = notes
        .and_then(|notes| notes.attempt)
        .unwrap_or(delivery.delivery_count());
    let duration = entry.started_at.elapsed();
    let is_dead_letter = notes.is_some_and(|notes| notes.is_dead_letter);

    // Log the ids as strings, because they come from the sender and cannot be trusted. A `tracing`
    // subscriber quotes and escapes a string, but not a field that is logged with `%`.
    tracing::debug!(
        target: TARGET,
        listener = shared.listener.id,
        message_id = delivery.headers().jms_message_id(),
        correlation_id = delivery.headers().correlation_id.as_deref(),
        attempt,
        duration_ms = duration.as_millis() as u64,
        outcome,
        dead_letter = is_dead_letter.then_some(true),
        "attempt ended"
    );

    let Some(history) = &shared.settings.history else {
        return;
    };
    let key = identity::history_key(delivery.message());
    let message_id = delivery.headers().jms_message_id();
    let sent = entry.outputs.as_ref().map_or_default(Outputs::sent);
    let details = Details {
        message_id: message_id.filter(|id| Some(id) != key.as_ref()),
        key,
        instance: history.instance.clone(),
        attempt,
        duration_us: duration.as_micros() as u64,
        outcome: outcome.to_owned(),
        error: error.map(str::to_owned),
        is_dead_letter,
        batch_size: entry.deliveries().len(),
        outputs: sent
            .sends
            .iter()
            .chain(&sent.reply)
            .map(Output::from)
            .collect(),
        omitted_outputs: sent.omitted,
    };
    history.record(delivery.message(), details);
}
