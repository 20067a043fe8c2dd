//! Processes one delivery: calls the handler, sends its reply and settles the message.
//!
//! Panics in user code are caught. User code includes the handler, the observer, and the `Display` and `Drop`
//! implementations of handler errors.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use corriere_core::provider::{Cause, CauseKind, ProviderError};
use corriere_core::{Delivery, Destination, Error, Release, Session};
use corriere_templates::TemplateError;
use tracing::field::Empty;
use tracing::{Instrument, Span, info_span};

use super::pool::ActiveInvocation;
use super::shared::{Counters, Shared};
use super::{DeliveryOutcome, DeliveryReport};
use crate::listener::{
    AckMode, Disposition, Invocation, ListenerError, ListenerThread, Outcome, OutgoingReply,
};
use corriere_core::panic::{catch_panic, catch_panic_sync};

/// Whether the session is still usable after a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionState {
    Usable,
    Broken,
}

/// An error from running the handler or sending its reply. It is stored as text, so formatting or dropping it
/// cannot run user code.
struct Failure {
    kind: CauseKind,
    text: String,
    disposition: Disposition,
    panicked: bool,
}

impl Failure {
    /// Converts a handler error, catching panics from its `Display` and `Drop` implementations.
    fn from_error(error: ListenerError) -> Self {
        let disposition = error.disposition();
        let kind = catch_panic_sync(|| classify(error.source())).unwrap_or(CauseKind::Failure);
        let text = catch_panic_sync(|| error.chain())
            .map_err(|panic| format!("listener failed, and formatting its error panicked: {panic}"));
        let dropped = catch_panic_sync(|| drop(error))
            .map_err(|panic| format!("listener failed, and dropping its error panicked: {panic}"));
        let panicked = text.is_err() || dropped.is_err();
        // If dropping the error panicked, still report the handler's error message, which is more useful than
        // the panic message.
        Self { kind, text: text.unwrap_or_else(|panic| panic), disposition, panicked }
    }

    fn from_reply_error(error: &Error) -> Self {
        let disposition = Disposition::Redeliver { delay: None };
        Self {
            kind: classify(error),
            text: format!("cannot send reply: {error}"),
            disposition,
            panicked: false,
        }
    }

    fn panic(panic: &str) -> Self {
        let text = format!("the listener panicked: {panic}");
        let disposition = Disposition::Redeliver { delay: None };
        Self { kind: CauseKind::Failure, text, disposition, panicked: true }
    }
}

/// Classifies a handler error as an ordinary failure or a resource failure. A resource failure means that the
/// handler could not send because the broker is full. It does not count towards the redelivery limit.
fn classify(error: &(dyn std::error::Error + 'static)) -> CauseKind {
    let is_exhausted =
        |error: &Error| matches!(error, Error::Provider(error) if error.is_resource_exhausted());
    let mut next = Some(error);
    while let Some(error) = next {
        let template_cause = || match error.downcast_ref() {
            Some(TemplateError::Client(error)) => Some(error),
            _ => None,
        };
        if error.downcast_ref().or_else(template_cause).is_some_and(is_exhausted) {
            return CauseKind::Resource;
        }
        next = error.source();
    }
    CauseKind::Failure
}

/// The result of settling a delivery.
struct Settlement {
    outcome: DeliveryOutcome,
    failure: Option<String>,
    panicked: bool,
    session_state: SessionState,
}

/// Marks a worker as busy until the returned guard is dropped.
pub(super) fn begin(shared: &Arc<Shared>, worker: u64, delivery: &Delivery) -> BusyGuard {
    let (finished, thread) = (Arc::new(AtomicBool::new(false)), Arc::<ListenerThread>::default());
    let invocation = ActiveInvocation {
        delivery: delivery.clone(),
        started_at: Instant::now(),
        finished: Arc::clone(&finished),
        thread: Arc::clone(&thread),
    };
    shared.update(|pool| pool.set_invocation(worker, Some(invocation)));
    BusyGuard { shared: Arc::clone(shared), worker, finished, thread }
}

pub(super) struct BusyGuard {
    shared: Arc<Shared>,
    worker: u64,
    finished: Arc<AtomicBool>,
    thread: Arc<ListenerThread>,
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.shared.update(|pool| pool.set_invocation(self.worker, None));
    }
}

/// Invokes the handler and settles `delivery` according to the result.
pub(super) async fn handle(
    shared: &Shared,
    session: &Session,
    delivery: Delivery,
    busy: BusyGuard,
) -> SessionState {
    let span = span(shared, &delivery);
    let handled = call_and_settle(shared, session, &delivery, &busy.thread);
    let handled = shared.id.scope(session.run_handler(handled));
    let (report, session_state) = handled.instrument(span.clone()).await;
    busy.finished.store(true, Ordering::Release);
    record(&span, &report);
    drop(delivery);
    // Report before marking the worker idle, so that counters and observer are up to date whenever no worker
    // is busy.
    notify(shared, &report);
    drop(busy);
    session_state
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

/// Builds the [`Cause`] that tells the broker why a delivery failed.
pub(super) fn cause(listener: &str, kind: CauseKind, text: &str) -> Cause {
    Cause { kind, text: text.into(), listener: Some(listener.into()) }
}

/// Calls the handler, sends its reply and settles the message.
///
/// Must run inside `Session::run_handler`, which keeps the session open until the message is settled, even if
/// the handler calls `close`.
async fn call_and_settle(
    shared: &Shared,
    session: &Session,
    delivery: &Delivery,
    thread: &Arc<ListenerThread>,
) -> (DeliveryReport, SessionState) {
    let started_at = Instant::now();
    let result = match call(shared, delivery, thread).await {
        Ok(Some(reply)) => send_reply(shared, session, delivery, *reply).await,
        Ok(None) => Ok(()),
        Err(failure) => Err(failure),
    };
    let settlement = match result {
        Ok(()) => succeed(shared, session, delivery).await,
        Err(failure) => fail(shared, session, delivery, failure).await,
    };
    let report = DeliveryReport {
        listener: shared.listener.id,
        message_id: delivery.headers().message_id.clone(),
        delivery_count: delivery.delivery_count(),
        outcome: settlement.outcome,
        panicked: settlement.panicked,
        failure: settlement.failure,
        elapsed: started_at.elapsed(),
    };
    (report, settlement.session_state)
}

/// Calls the handler and returns its reply, if any.
async fn call(
    shared: &Shared,
    delivery: &Delivery,
    thread: &Arc<ListenerThread>,
) -> Result<Option<Box<OutgoingReply>>, Failure> {
    let converter = Arc::clone(&shared.settings.converter);
    let mut invocation = Invocation::new(shared.listener.id, delivery.clone(), converter, shared.beans())
        .on_thread(Arc::clone(thread));
    delivery.yield_to_transport().await;
    match catch_panic(|| shared.listener.invoke(&mut invocation)).await {
        Ok(Outcome::Handled { reply }) => Ok(reply),
        Ok(Outcome::Failed(error)) => Err(Failure::from_error(error)),
        Err(panic) => Err(Failure::panic(&panic)),
    }
}

/// Settles a message after its handler succeeded.
///
/// The reply is sent before the ack. Without a transaction, a crash between the two steps can duplicate the
/// reply, but never loses it.
async fn succeed(shared: &Shared, session: &Session, delivery: &Delivery) -> Settlement {
    let (settled, outcome) = match shared.settings.acknowledge {
        AckMode::Manual => (Ok(()), DeliveryOutcome::LeftToListener),
        AckMode::Transacted => (session.commit().await, DeliveryOutcome::Settled),
        AckMode::Auto | AckMode::Client | AckMode::DupsOk | AckMode::Individual => {
            // The handler may already have acknowledged the message.
            let settled = if delivery.is_settled() { Ok(()) } else { delivery.acknowledge().await };
            (settled, DeliveryOutcome::Settled)
        }
    };
    let Err(error) = settled else {
        return Settlement { outcome, failure: None, panicked: false, session_state: SessionState::Usable };
    };
    // A rollback has already released the message.
    let rolled_back = matches!(error, Error::TransactionRolledBack { .. });
    Settlement {
        outcome: if rolled_back { DeliveryOutcome::Redelivered } else { DeliveryOutcome::Unsettled },
        failure: Some(format!("the listener returned Ok, but the message could not be settled: {error}")),
        panicked: false,
        session_state: if rolled_back { SessionState::Usable } else { SessionState::Broken },
    }
}

/// Redelivers, dead-letters or discards a message after its handler failed. The error's [`Disposition`]
/// selects the action.
async fn fail(shared: &Shared, session: &Session, delivery: &Delivery, failure: Failure) -> Settlement {
    let cause = cause(shared.listener.id, failure.kind, &failure.text);
    let (release, outcome) = match failure.disposition {
        Disposition::Redeliver { delay } => {
            (Release::Redeliver { delay, cause }, DeliveryOutcome::Redelivered)
        }
        Disposition::DeadLetter => (Release::DeadLetter { cause }, DeliveryOutcome::DeadLettered),
        Disposition::Discard => (Release::Discard, DeliveryOutcome::Discarded),
    };
    let (released, outcome) = if !delivery.is_settled() {
        (delivery.release(release).await, outcome)
    } else if session.is_transacted() {
        // Roll back any sends made after the handler's own commit.
        (session.rollback().await, DeliveryOutcome::FailedAfterSettling)
    } else {
        (Ok(()), DeliveryOutcome::FailedAfterSettling)
    };
    let (outcome, session_state) = match released {
        Ok(()) => (outcome, SessionState::Usable),
        Err(error) => {
            tracing::warn!(%error, "cannot report the handler failure to the broker; the message will be redelivered");
            (DeliveryOutcome::Unsettled, SessionState::Broken)
        }
    };
    Settlement { outcome, failure: Some(failure.text), panicked: failure.panicked, session_state }
}

async fn send_reply(
    shared: &Shared,
    session: &Session,
    delivery: &Delivery,
    reply: OutgoingReply,
) -> Result<(), Failure> {
    let OutgoingReply { message: mut reply, destination, options } = reply;
    let chosen = destination.map(|destination| destination.resolve(&*shared.settings.destination_resolver));
    let chosen = chosen.transpose().map_err(|error| {
        Failure::from_error(ListenerError::dead_letter(format!("cannot send reply: {error}")))
    })?;
    let request = delivery.headers();
    let Some(destination) =
        chosen.as_ref().or(request.reply_to.as_ref()).or(shared.settings.send_to.as_ref())
    else {
        // Warn only once: this is a configuration problem, not specific to this request.
        if !shared.reply_warning_given.swap(true, Ordering::Relaxed) {
            tracing::warn!("dropping reply: the request has no JMSReplyTo and the listener has no `send_to`");
        }
        return Ok(());
    };
    let request_id = || request.message_id.as_ref().map(|id| id.to_string().into());
    let headers = reply.headers_mut();
    headers.correlation_id =
        headers.correlation_id.take().or_else(|| request.correlation_id.clone()).or_else(request_id);
    match session.send(destination, &reply, &options.or(&shared.settings.reply_options)).await {
        // The requester is no longer waiting, so a retry is pointless. This error does not mark a
        // transaction rollback-only.
        Err(Error::Provider(error @ ProviderError::InvalidDestination { .. }))
            if destination.is_temporary() =>
        {
            tracing::warn!(%destination, %error, "reply dropped: the temporary reply destination was deleted");
            Ok(())
        }
        sent => sent.map(drop).map_err(|error| Failure::from_reply_error(&error)),
    }
}

/// Creates the delivery's span, following the OpenTelemetry messaging conventions.
fn span(shared: &Shared, delivery: &Delivery) -> Span {
    let destination: &Destination = &shared.settings.destination;
    let headers = delivery.headers();
    let span = info_span!(
        "process",
        otel.name = format!("process {}", destination.name()),
        otel.kind = "consumer",
        otel.status_code = Empty,
        otel.status_description = Empty,
        error.r#type = Empty,
        messaging.system = "corriere",
        messaging.operation.name = "process",
        messaging.operation.r#type = "process",
        messaging.destination.name = destination.name(),
        messaging.consumer.group.name = shared.listener.id,
        messaging.message.id = Empty,
        messaging.message.conversation_id = headers.correlation_id.as_deref(),
        messaging.message.delivery_count = delivery.delivery_count(),
        messaging.outcome = Empty,
        traceparent = Empty,
    );
    if let Some(id) = &headers.message_id {
        span.record("messaging.message.id", tracing::field::display(id));
    }
    if let Ok(Some(parent)) = delivery.property::<String>("traceparent") {
        span.record("traceparent", parent);
    }
    span
}

fn record(span: &Span, report: &DeliveryReport) {
    span.record("messaging.outcome", tracing::field::debug(report.outcome));
    let Some(failure) = &report.failure else { return };
    span.record("otel.status_code", "ERROR");
    span.record("otel.status_description", failure.as_str());
    span.record("error.type", if report.panicked { "panic" } else { "listener_error" });
    span.in_scope(|| {
        let message_id = report.message_id.as_ref().map(tracing::field::display);
        tracing::warn!(listener = report.listener, message_id, failure, outcome = ?report.outcome, "listener failed");
    });
}
