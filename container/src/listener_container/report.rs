//! Reports the outcomes of messages to their spans, the log, the counters, the observer and the pool.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use corriere_core::panic::catch_panic_sync;
use corriere_core::provider::{AckKind, Capability, CauseKind};
use corriere_core::{Delivery, DiscardReason, Session};
#[cfg(feature = "metrics")]
use corriere_templates::telemetry::metrics::SecondsSince;

use super::pool::BlockingRetry;
use super::shared::{Counters, Shared};
use super::window::{Call, Job, SentReply};
use super::{DeliveryReport, span};
use crate::settlement::{DeliveryOutcome, Failure, FailureReport, Report};

/// Reports the outcome of one handler call.
#[inline]
pub(super) fn report(shared: &Shared, mut job: Job, report: &Report) {
    if let Some(call) = job.call.take() {
        end_call(*call, report);
    }
    match report {
        Report::Handled(outcome) => {
            span::record(&job.span, *outcome, None, false);
            let handled = shared.counters.handled.load(Ordering::Relaxed);
            shared.recorder.on_handled(job.deliveries(), job.started_at, handled);
            measure(shared, &job, *outcome);
            if shared.settings.observer.is_some() {
                return notify_each(shared, &job, *outcome, None);
            }
            // Nothing would read the reports, which cost a copy of each message's ids.
            shared.counters.handled.fetch_add(job.deliveries().len() as u64, Ordering::Relaxed);
        }
        Report::Requeued(failure) => report_requeued(shared, &job, failure.as_deref()),
        Report::Failed(failure) => {
            span::record(&job.span, failure.outcome, Some(&failure.text), failure.panicked);
            let fate =
                shared.recorder.on_failed(&job.delivery, job.started_at, failure.outcome, &failure.text);
            measure(shared, &job, fate);
            if failure.outcome == DeliveryOutcome::Discarded
                && let Some(destination) = &job.delivery.headers().destination
            {
                DiscardReason::Application.record(destination, 1);
            }
            if !failure.is_repetition {
                log_failure(shared, &job.delivery, fate, &failure.text);
            }
            notify_each(shared, &job, failure.outcome, Some(failure));
        }
    }
}

#[cfg(feature = "metrics")]
#[inline]
fn measure(shared: &Shared, job: &Job, outcome: DeliveryOutcome) {
    for _ in job.deliveries() {
        shared.metrics.record(outcome, SecondsSince(job.started_at));
    }
}

#[cfg(not(feature = "metrics"))]
fn measure(_: &Shared, _: &Job, _: DeliveryOutcome) {}

/// Ends the span of the reply, and releases what the invocation holds.
fn end_call(call: Call, report: &Report) {
    let Some(SentReply { observation, id, rejection }) = call.reply else { return };
    match (report, rejection) {
        (Report::Handled(_), _) => observation.finish(&Ok(id)),
        (Report::Failed(_), Some(error)) => observation.finish(&Err(error)),
        (Report::Failed(_) | Report::Requeued(_), _) => {}
    }
}

fn report_requeued(shared: &Shared, job: &Job, failure: Option<&Failure>) {
    let (listener, outcome) = (shared.listener.id, DeliveryOutcome::Redelivered);
    let _entered = job.span.enter();
    match failure {
        Some(failure) if !failure.is_interrupted => {
            span::record(&job.span, outcome, Some(&failure.text), failure.panicked);
            let (size, error) = (job.deliveries().len(), &failure.text);
            tracing::warn!(listener, size, error, "batch failed; retrying in smaller batches");
        }
        Some(_) => {
            span::record(&job.span, outcome, None, false);
            tracing::info!(listener, "the handler stopped early; its message will be redelivered");
        }
        None => span::record(&job.span, outcome, None, false),
    }
}

fn notify_each(shared: &Shared, job: &Job, outcome: DeliveryOutcome, failure: Option<&FailureReport>) {
    let elapsed = job.started_at.elapsed();
    for delivery in job.deliveries() {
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

fn log_failure(shared: &Shared, delivery: &Delivery, fate: DeliveryOutcome, error: &str) {
    let outcome = match fate {
        DeliveryOutcome::Redelivered => "returned to the broker",
        DeliveryOutcome::Stored => "stored for another attempt",
        DeliveryOutcome::DeadLettered => "dead-lettered",
        DeliveryOutcome::Discarded => "discarded",
        DeliveryOutcome::Settled | DeliveryOutcome::FailedAfterSettling => "already settled",
        DeliveryOutcome::LeftToListener | DeliveryOutcome::Unsettled => "not settled",
    };
    tracing::warn!(
        listener = shared.listener.id,
        message_id = delivery.headers().jms_message_id(),
        attempt = delivery.delivery_count(),
        error,
        outcome,
        "listener failed"
    );
}

/// Tells the pool that the worker has released `delivery`. The broker may send the worker nothing during the redelivery
/// delay, so it cannot see a backlog build up.
pub(super) fn await_redelivery(shared: &Arc<Shared>, worker: u64, delivery: &Delivery, cause: CauseKind) {
    let blocker = if blocks_worker(shared, delivery, cause) { BlockingRetry::of(delivery) } else { None };
    shared.pool().await_redelivery(worker, blocker);
    shared.grow();
}

/// Returns whether each consumer redelivers by itself, as on ActiveMQ. Closing it then ends its delays, and puts its
/// messages behind those that were returned before. Our broker keeps delays and places itself, and the provider kit keeps
/// them for all workers together.
pub(super) fn redelivers_in_consumer(shared: &Shared, session: &Session) -> bool {
    let keeps_delays = || shared.settings.factory.provider().is_ok_and(|it| it.keeps_redelivery_delays());
    !session.connection().capabilities().has(Capability::BrokerRedelivery)
        && !*shared.provider_keeps_delays.get_or_init(keeps_delays)
}

/// Tells the pool if the delay of a failed message runs in the worker's consumer.
pub(super) fn note_local_delay(shared: &Shared, worker: u64, delivery: &Delivery, release: &AckKind) {
    if !redelivers_in_consumer(shared, delivery.session()) {
        return;
    }
    let delay = match release {
        AckKind::Redelivered { delay: Some(delay), .. } => *delay,
        AckKind::Redelivered { delay: None, .. } if !delivery.is_last_attempt() => {
            delay_by_policy(shared, delivery)
        }
        _ => return,
    };
    shared.pool().start_local_delay(worker, delay);
}

/// Tells the recorder whether a failed message will be retried, and when.
pub(super) fn note_retry(shared: &Shared, delivery: &Delivery, release: &AckKind, is_final: bool) {
    let (delay, cause) = match release {
        AckKind::Redelivered { delay, cause } if !is_final => (*delay, cause),
        _ => return shared.recorder.forget_retry(delivery),
    };
    let overrides = shared.settings.redelivery();
    // Our broker completes the listener's settings with a policy that the client does not know.
    let is_known = overrides.initial_delay.is_some()
        || !delivery.session().connection().capabilities().has(Capability::BrokerRedelivery);
    let by_policy = is_known.then(|| delay_by_policy(shared, delivery));
    shared.recorder.on_retry(delivery, &cause.text, delay.or(by_policy));
}

fn delay_by_policy(shared: &Shared, delivery: &Delivery) -> Duration {
    let policy = shared.settings.redelivery_policy();
    policy.for_message(delivery.group_id().is_some()).delay_after(delivery.delivery_count())
}

/// Returns whether the worker receives nothing else until `delivery`, which it has released, comes back.
pub(super) fn blocks_worker(shared: &Shared, delivery: &Delivery, cause: CauseKind) -> bool {
    let (policy, is_grouped) = (shared.settings.redelivery_policy(), delivery.group_id().is_some());
    match cause {
        CauseKind::Postponed => policy.blocks_consumer(cause, is_grouped),
        _ => !delivery.is_last_attempt() && policy.blocks_consumer(CauseKind::Failure, is_grouped),
    }
}

/// Records a delivery's outcome in the container's counters and reports it to the observer.
pub(super) fn notify(shared: &Shared, report: &DeliveryReport) {
    let counts = &shared.counters;
    Counters::increment(if report.failure.is_none() { &counts.handled } else { &counts.failed });
    if report.panicked {
        Counters::increment(&counts.panicked);
    }
    if let Some(observer) = &shared.settings.observer
        && let Err(panic) = catch_panic_sync(|| observer.on_delivery(report))
    {
        tracing::error!(listener = shared.listener.id, panic, "delivery observer panicked");
    }
}
