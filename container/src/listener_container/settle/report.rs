//! Reports the outcomes of messages to their spans, the log, the counters and the observer.

use std::sync::atomic::Ordering;
use std::time::Duration;

use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::panic::catch_panic_sync;
use corriere_core::provider::{Capability, CauseKind, RetryDelays};
use corriere_core::{DiscardReason, Session};
#[cfg(feature = "metrics")]
use corriere_templates::telemetry::metrics::SecondsSince;

use super::{outcome_log, span};
use crate::display;
use crate::listener_container::DeliveryReport;
use crate::listener_container::state::Shared;
use crate::listener_container::state::statistics::Counters;
use crate::listener_container::state::window::{Call, SentReply, WindowEntry};
use crate::settlement::{DeliveryOutcome, Failure, FailureReport, Report};

/// Reports the outcome of one handler call.
#[inline]
pub(crate) fn report(shared: &Shared, mut entry: WindowEntry, report: &Report) {
    outcome_log::log(shared, &entry, report);
    if let Some(call) = entry.call.take() {
        if !matches!(report, Report::Handled(_)) {
            report_lost_reply(shared, &entry, &call);
        }
        end_call(*call, report);
    }

    match report {
        Report::Handled(outcome) => {
            span::record(&entry.span, *outcome, None, false);
            let handled = shared.statistics.counters.handled.load(Ordering::Relaxed);
            shared.statistics.recorder.on_handled(
                entry.deliveries(),
                entry.started_at.into_std(),
                handled,
            );
            measure(shared, &entry, *outcome);

            if shared.settings.observer.is_some() {
                return notify_each(shared, &entry, *outcome, None);
            }
            // Without an observer, only update the counter. Building the reports would copy each
            // message's ids for nothing.
            shared
                .statistics
                .counters
                .handled
                .fetch_add(entry.deliveries().len() as u64, Ordering::Relaxed);
        }
        Report::Requeued(failure) => report_requeued(shared, &entry, failure.as_deref()),
        // A flooding group is postponed ten times a second, which would bury the real failures.
        Report::Failed(failure)
            if entry
                .failed_attempt
                .as_ref()
                .is_some_and(|it| it.is_throttled) =>
        {
            span::record(&entry.span, failure.outcome, None, false);
            measure(shared, &entry, failure.outcome);
        }
        Report::Failed(failure) => {
            span::record(
                &entry.span,
                failure.outcome,
                Some(&failure.text),
                failure.panicked,
            );
            let outcome = match (failure.outcome, &entry.failed_attempt) {
                (DeliveryOutcome::Redelivered, Some(attempt)) if attempt.next.is_none() => {
                    DeliveryOutcome::DeadLettered
                }
                (outcome, _) => outcome,
            };
            shared.statistics.recorder.on_failed(
                &entry.delivery,
                entry.started_at.into_std(),
                outcome,
                &failure.text,
            );
            measure(shared, &entry, outcome);
            if failure.outcome == DeliveryOutcome::Discarded
                && let Some(destination) = &entry.delivery.headers().destination
            {
                DiscardReason::Application.record(destination, 1);
            }

            if !failure.is_repetition {
                log_failure(shared, &entry, outcome, &failure.text);
            }
            notify_each(shared, &entry, failure.outcome, Some(failure));
        }
    }
}

/// Reports the messages that an aborted worker has left without an outcome.
pub(crate) fn report_abandoned(shared: &Shared, entries: &[WindowEntry]) {
    outcome_log::log_abandoned(shared, entries);
    for entry in entries {
        if let Some(call) = &entry.call {
            report_lost_reply(shared, entry, call);
        }
    }
}

/// Reports the unsent reply of `call` if no redelivery will repeat it.
fn report_lost_reply(shared: &Shared, entry: &WindowEntry, call: &Call) {
    if !call.reply.as_ref().is_some_and(|it| it.is_input_settled) {
        return;
    }
    DiscardReason::SendFailed.count(1);
    tracing::error!(
        listener = shared.listener.id,
        message_id = entry.delivery.headers().jms_message_id(),
        "the broker has not accepted the reply to a message that the handler had already \
         acknowledged or released, so the reply is lost"
    );
}

#[cfg(feature = "metrics")]
#[inline]
fn measure(shared: &Shared, entry: &WindowEntry, outcome: DeliveryOutcome) {
    let next = entry
        .failed_attempt
        .as_ref()
        .and_then(|attempt| attempt.next);
    let is_postponed =
        next.is_some_and(|next| matches!(next.cause, CauseKind::Postponed | CauseKind::Overtaken));
    for _ in entry.deliveries() {
        shared.statistics.metrics.record(
            outcome,
            is_postponed,
            SecondsSince(entry.started_at.into_std()),
        );
    }
}

#[cfg(not(feature = "metrics"))]
fn measure(_: &Shared, _: &WindowEntry, _: DeliveryOutcome) {}

/// Ends the span of the reply, and releases what the invocation holds.
fn end_call(call: Call, report: &Report) {
    let Some(SentReply {
        observation,
        id,
        rejection,
        ..
    }) = call.reply
    else {
        return;
    };
    match (report, rejection) {
        (Report::Handled(_), _) => observation.finish(&Ok(id)),
        (Report::Failed(_), Some(error)) => observation.finish(&Err(error)),
        (Report::Failed(_) | Report::Requeued(_), _) => {}
    }
}

fn report_requeued(shared: &Shared, entry: &WindowEntry, failure: Option<&Failure>) {
    let listener = shared.listener.id;
    let outcome = DeliveryOutcome::Redelivered;
    let _entered = entry.span.enter();

    match failure {
        Some(failure) if !failure.is_interrupted => {
            span::record(&entry.span, outcome, Some(&failure.text), failure.panicked);
            let size = entry.deliveries().len();
            let error = &failure.text;
            tracing::warn!(
                listener,
                size,
                error,
                "batch failed; retrying in smaller batches"
            );
        }
        Some(failure) => {
            span::record(&entry.span, outcome, None, false);
            tracing::info!(
                listener,
                reason = failure.text,
                "the handler stopped early; its message will be redelivered"
            );
        }
        None => span::record(&entry.span, outcome, None, false),
    }
}

fn notify_each(
    shared: &Shared,
    entry: &WindowEntry,
    outcome: DeliveryOutcome,
    failure: Option<&FailureReport>,
) {
    let elapsed = entry.started_at.elapsed();
    for delivery in entry.deliveries() {
        let report = DeliveryReport {
            listener: shared.listener.id,
            message_id: delivery.headers().message_id.clone(),
            preserved_id: delivery.headers().preserved_id.clone(),
            delivery_count: delivery.delivery_count(),
            outcome,
            panicked: failure.is_some_and(|failure| failure.panicked),
            failure: failure.map(|failure| failure.text.clone()),
            elapsed,
        };
        notify(shared, &report);
    }
}

/// Writes the only log line about a failed or postponed message. The line says what happens to the
/// message next.
fn log_failure(shared: &Shared, entry: &WindowEntry, outcome: DeliveryOutcome, error: &str) {
    let listener = shared.listener.id;
    let message_id = entry.delivery.headers().jms_message_id();
    let trace_id = span::trace_id(&entry.span, &entry.delivery);
    let attempt = entry.failed_attempt.as_deref();
    let next = match outcome {
        DeliveryOutcome::Redelivered | DeliveryOutcome::Stored => {
            attempt.and_then(|attempt| attempt.next)
        }
        _ => None,
    };

    let clock = &shared.settings.clock;
    let retry_in = next.map(|next| display::duration(next.delay));
    let retry_at = next.map(|next| display::time(clock.now().saturating_add(next.delay)));
    // The message gets no further attempt if it expires first.
    let expires_at = match (next, entry.delivery.headers().expiration) {
        (Some(next), Some(expiration)) if expiration.since(clock.now()) < next.delay => {
            Some(display::time(expiration))
        }
        _ => None,
    };
    let blocking = next.is_some_and(|next| next.blocks_worker).then_some(true);

    let chain = shared.chain();
    // An open circuit breaker postpones the messages that fail.
    let has_fault = chain
        .pause(clock)
        .is_some_and(|pause| pause.fault.is_some());
    if next.is_some_and(|next| next.cause == CauseKind::Postponed) && !has_fault {
        let reason = error;
        match chain
            .rate_limited
            .hold(Duration::ZERO)
            .and_then(|hold| hold.until)
            .map(display::time)
        {
            Some(held_until) => tracing::warn!(
                listener,
                message_id,
                trace_id,
                reason,
                retry_in,
                retry_at,
                expires_at,
                held_until,
                "message postponed; the listener is rate limited"
            ),
            None => tracing::info!(
                listener,
                message_id,
                trace_id,
                reason,
                retry_in,
                retry_at,
                expires_at,
                blocking,
                "message postponed"
            ),
        }
        return;
    }

    let outcome = match outcome {
        _ if next.is_some_and(|next| next.cause != CauseKind::Failure) => {
            "returned without using up the attempt"
        }
        DeliveryOutcome::Redelivered => "returned to the broker",
        DeliveryOutcome::Stored => "stored for another attempt",
        DeliveryOutcome::DeadLettered if may_be_dropped(shared, entry) => {
            "rejected; the broker may drop it, because it is non-persistent"
        }
        DeliveryOutcome::DeadLettered => "dead-lettered",
        DeliveryOutcome::Discarded => "discarded",
        DeliveryOutcome::Settled | DeliveryOutcome::FailedAfterSettling => "already settled",
        DeliveryOutcome::LeftToListener | DeliveryOutcome::Unsettled => "not settled",
    };
    tracing::warn!(
        listener,
        message_id,
        trace_id,
        attempt = attempt.map_or(entry.delivery.delivery_count(), |attempt| attempt.number),
        max_attempts = attempt.and_then(|attempt| attempt.limit),
        error,
        outcome,
        retry_in,
        retry_at,
        expires_at,
        blocking,
        server_may_override = attempt
            .is_some_and(|attempt| attempt.may_server_override)
            .then_some(true),
        "listener failed"
    );
}

/// Returns whether the broker's settings decide if the message of `entry` gets a dead letter. The
/// broker does not tell the listener what it has decided.
fn may_be_dropped(shared: &Shared, entry: &WindowEntry) -> bool {
    !entry.delivery.headers().is_persistent()
        && shared.settings.factory.profile().chooses_dead_letter_queues
}

/// Returns whether each consumer redelivers its own failed messages, as on ActiveMQ.
///
/// Closing such a consumer ends the delays of its failed messages. It also puts the consumer's
/// messages behind any messages that were returned earlier. In contrast, the Corriere broker keeps
/// delays and queue positions itself, and a provider that is built on the provider kit keeps them
/// in one place for all workers.
pub(crate) fn redelivers_in_consumer(shared: &Shared, session: &Session) -> bool {
    !session
        .connection()
        .capabilities()
        .has(Capability::BrokerRedelivery)
        && shared.settings.factory.profile().retry_delays == RetryDelays::HeldByConsumer
}

/// Records a delivery's outcome in the container's counters and reports it to the observer.
pub(crate) fn notify(shared: &Shared, report: &DeliveryReport) {
    let counts = &shared.statistics.counters;
    Counters::increment(if report.failure.is_none() {
        &counts.handled
    } else {
        &counts.failed
    });
    if report.panicked {
        Counters::increment(&counts.panicked);
    }
    if let Some(observer) = &shared.settings.observer
        && let Err(panic) = catch_panic_sync(|| observer.on_delivery(report))
    {
        tracing::error!(
            listener = shared.listener.id,
            panic,
            "delivery observer panicked"
        );
    }
}
