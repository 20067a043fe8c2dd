//! The outcome of settling a message, and how it is reported.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use corriere_core::message::BINARY_KEY;
use corriere_core::panic::catch_panic_sync;
use corriere_core::provider::{Capability, Cause, CauseKind};
use corriere_core::{Delivery, Error, RedeliveryPolicy, Release};
#[cfg(feature = "metrics")]
use corriere_templates::telemetry::metrics::SecondsSince;
use tracing::Span;

use super::failure::{self, Failure};
use super::shared::{Counters, Shared};
use super::{DeliveryOutcome, DeliveryReport, span};
use crate::listener::Disposition;

/// Whether the session is still usable after a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionState {
    Usable,
    /// The messages were returned to the broker without an outcome, because their batch failed or an earlier
    /// message must be redelivered first. The session can still be used.
    Requeued,
    Broken,
}

/// The result of settling a delivery.
pub(super) struct Settlement {
    pub(super) outcome: DeliveryOutcome,
    pub(super) failure: Option<String>,
    pub(super) panicked: bool,
    pub(super) session_state: SessionState,
}

impl Settlement {
    pub(super) fn success(outcome: DeliveryOutcome) -> Self {
        Self { outcome, failure: None, panicked: false, session_state: SessionState::Usable }
    }

    /// Describes a message whose handler succeeded, but whose ack or commit failed with `error`.
    pub(super) fn rejected(error: &Error) -> Self {
        // A rollback releases the message.
        let rolled_back = matches!(error, Error::TransactionRolledBack { .. });
        Self {
            outcome: if rolled_back { DeliveryOutcome::Redelivered } else { DeliveryOutcome::Unsettled },
            failure: Some(format!("the listener returned Ok, but the message could not be settled: {error}")),
            panicked: false,
            session_state: if rolled_back { SessionState::Usable } else { SessionState::Broken },
        }
    }
}

/// Reports the outcome of one handler call to its span, the log, the counters and the observer.
pub(super) fn report(
    shared: &Arc<Shared>,
    worker: u64,
    started_at: Instant,
    span: &Span,
    deliveries: &[Delivery],
    settlement: &Settlement,
) {
    span::record(span, settlement.outcome, settlement.failure.as_deref(), settlement.panicked);
    if settlement.session_state == SessionState::Requeued {
        return;
    }
    if settlement.outcome == DeliveryOutcome::Redelivered && settlement.session_state == SessionState::Usable
    {
        // The broker may send this worker nothing during the redelivery delay, so it cannot see a backlog build up.
        let blocker = deliveries.first().filter(|delivery| blocks_worker(shared, delivery));
        shared.pool().await_redelivery(worker, blocker.and_then(|it| it.headers().jms_message_id()));
        shared.grow();
    }
    if shared.settings.observer.is_none() && settlement.failure.is_none() {
        // Nothing would read the reports, which cost a copy of each message's ids.
        #[cfg(feature = "metrics")]
        for _ in deliveries {
            shared.metrics.record(settlement.outcome, SecondsSince(started_at));
        }
        shared.counters.handled.fetch_add(deliveries.len() as u64, Ordering::Relaxed);
        return;
    }
    let elapsed = started_at.elapsed();
    for (index, delivery) in deliveries.iter().enumerate() {
        let report = DeliveryReport {
            listener: shared.listener.id,
            message_id: delivery.headers().message_id.clone(),
            preserved_id: delivery.headers().preserved_id.clone(),
            delivery_count: delivery.delivery_count(),
            outcome: settlement.outcome,
            panicked: settlement.panicked,
            failure: settlement.failure.clone(),
            elapsed,
        };
        if index == 0 {
            failure::log(&report);
        }
        notify(shared, &report);
    }
}

/// Returns whether a redelivery delay ends when its consumer closes, as on ActiveMQ. Our broker keeps delays itself,
/// and the provider kit keeps them for all workers together.
pub(super) fn delay_ends_with_consumer(shared: &Shared, delivery: &Delivery) -> bool {
    !delivery.session().connection().capabilities().has(Capability::BrokerRedelivery)
        && shared.settings.factory.provider().is_ok_and(|it| !it.keeps_redelivery_delays())
}

/// Tells the pool if the delay of a failed message runs in the worker's consumer.
pub(super) fn note_local_delay(shared: &Shared, worker: u64, delivery: &Delivery, failure: &Failure) {
    if !delay_ends_with_consumer(shared, delivery) {
        return;
    }
    let delay = match failure.disposition {
        Disposition::Redeliver { delay: Some(delay) } | Disposition::Postpone { delay } => delay,
        Disposition::Redeliver { delay: None } if !delivery.is_last_attempt() => {
            let policy = shared.settings.redelivery().apply_to(&RedeliveryPolicy::default());
            policy.delay_after(delivery.delivery_count())
        }
        _ => return,
    };
    shared.pool().start_local_delay(worker, delay);
}

/// Returns whether the worker receives nothing else until `delivery`, which it has released, comes back.
fn blocks_worker(shared: &Shared, delivery: &Delivery) -> bool {
    let (settings, message) = (&shared.settings, delivery.message());
    let is_grouped = message.group_id().is_some() || message.properties().get(BINARY_KEY).is_some();
    // Our broker tracks no groups in an unshared subscription.
    let blocks_for_group = is_grouped
        && settings.destination.is_topic()
        && !settings.subscription.is_shared()
        && delivery.session().connection().capabilities().has(Capability::BrokerRedelivery);
    let policy = settings.redelivery().apply_to(&RedeliveryPolicy::default());
    !delivery.is_last_attempt()
        && (blocks_for_group || policy.blocks_consumer(CauseKind::Failure, is_grouped))
}

/// Records a delivery's outcome in the container's counters and reports it to the observer.
pub(super) fn notify(shared: &Shared, report: &DeliveryReport) {
    #[cfg(feature = "metrics")]
    shared.metrics.record(report.outcome, report.elapsed);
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

/// Builds the [`Cause`] that tells the broker why a delivery failed.
fn cause(listener: &str, kind: CauseKind, text: &str) -> Cause {
    Cause::failure(text).with_kind(kind).with_listener(Some(listener.into()))
}

/// Returns how to release a failed message, as selected by the error's [`Disposition`].
pub(super) fn release_for(shared: &Shared, failure: &Failure) -> (Release, DeliveryOutcome) {
    if failure.is_stored {
        return (Release::Stored, DeliveryOutcome::Stored);
    }
    let cause = cause(shared.listener.id, failure.kind, &failure.text);
    match failure.disposition {
        Disposition::Redeliver { delay } => {
            (Release::Redeliver { delay, cause }, DeliveryOutcome::Redelivered)
        }
        Disposition::Postpone { delay } => {
            // Back pressure keeps its kind, and with it the message's place, whoever has chosen the delay.
            let kind =
                if failure.kind == CauseKind::Resource { CauseKind::Resource } else { CauseKind::Postponed };
            let cause = cause.with_kind(kind);
            (Release::Redeliver { delay: Some(delay), cause }, DeliveryOutcome::Redelivered)
        }
        Disposition::DeadLetter => (Release::DeadLetter { cause }, DeliveryOutcome::DeadLettered),
        Disposition::Discard => (Release::Discard, DeliveryOutcome::Discarded),
    }
}
