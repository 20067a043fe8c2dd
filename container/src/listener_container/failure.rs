//! Classifies and logs the failures of a handler.

use std::time::Duration;

use corriere_core::panic::{catch_panic, catch_panic_sync};
use corriere_core::provider::CauseKind;
use corriere_core::{AcknowledgeMode, Delivery, Error};
use corriere_templates::telemetry::SendObservation;
use corriere_templates::{ConversionError, TemplateError, requests};

use super::{ContainerSettings, DeliveryOutcome, DeliveryReport};
use crate::listener::{Custody, Disposition, FailedDelivery, Invocation, ListenerError};
use crate::middleware::{ErrorHandler, HandlerPanic};

/// How long a full reply queue can delay a worker that reports a failure.
const FAILURE_REPLY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
#[error("cannot send reply: {0}")]
pub(super) struct ReplyError(#[source] pub(super) Error);

/// An error from running the handler or sending its reply. It is stored as text, so formatting or dropping it
/// cannot run user code.
pub(super) struct Failure {
    pub(super) kind: CauseKind,
    pub(super) text: String,
    /// The reason that the sender of a request may see.
    pub(super) rejection: Option<String>,
    /// Whether a payload could not be decoded.
    is_unreadable: bool,
    pub(super) disposition: Disposition,
    pub(super) panicked: bool,
    /// Whether a participant has stored the message for another attempt, which replaces the disposition.
    pub(super) is_stored: bool,
}

impl Failure {
    /// Converts a handler error, catching panics from its `Display` and `Drop` implementations.
    pub(super) fn from_error(error: ListenerError) -> Self {
        let disposition = error.disposition();
        let is_panic = error.source().is::<HandlerPanic>();
        let conversion = error.source().downcast_ref::<ConversionError>();
        let is_unreadable = conversion
            .is_some_and(|it| !matches!(it, ConversionError::Write { .. } | ConversionError::Field { .. }));
        let kind = catch_panic_sync(|| classify(&error)).unwrap_or(CauseKind::Failure);
        let rejection = catch_panic_sync(|| error.rejection()).unwrap_or(None);
        let text = catch_panic_sync(|| error.chain())
            .map_err(|panic| format!("listener failed, and formatting its error panicked: {panic}"));
        let dropped = catch_panic_sync(|| drop(error))
            .map_err(|panic| format!("listener failed, and dropping its error panicked: {panic}"));
        let panicked = is_panic || text.is_err() || dropped.is_err();
        // If dropping the error panicked, still report the handler's error message, which is more useful than
        // the panic message.
        Self {
            kind,
            text: text.unwrap_or_else(|panic| panic),
            rejection,
            is_unreadable,
            disposition,
            panicked,
            is_stored: false,
        }
    }

    /// Builds a `Failure` from a listener error. If an error handler is configured, it is called first and
    /// can change the error's disposition.
    pub(super) async fn resolve(
        mut error: ListenerError,
        invocation: &Invocation,
        handler: Option<&dyn ErrorHandler>,
    ) -> Self {
        if let Some(handler) = handler {
            match catch_panic(|| handler.on_error(&error, invocation)).await {
                Ok(disposition) => error = error.with_disposition(disposition),
                Err(panic) => {
                    tracing::error!(listener = invocation.listener(), panic, "error handler panicked");
                }
            }
        }
        Self::from_error(error)
    }

    /// Offers the message to the participants of `invocation`, and returns what remains for the broker to do.
    pub(super) async fn offer_to_participant(mut self, invocation: &mut Invocation) -> Self {
        let failure = FailedDelivery { kind: self.kind, disposition: self.disposition, text: &self.text };
        match invocation.offer_failure(failure).await {
            Custody::Broker => {}
            Custody::BackPressure => self.kind = CauseKind::Resource,
            Custody::Exhausted => self.disposition = Disposition::DeadLetter,
            Custody::Stored => self.is_stored = true,
        }
        self
    }

    /// Tells the sender of the request `delivery` that no result will come, unless it will be redelivered.
    /// `was_last_attempt` says that the container has released the delivery, and that it was the last one allowed.
    pub(super) async fn fail_caller(
        &self,
        settings: &ContainerSettings,
        is_responder: bool,
        delivery: &Delivery,
        was_last_attempt: bool,
    ) {
        let is_final = match self.disposition {
            Disposition::DeadLetter | Disposition::Discard => true,
            Disposition::Postpone { .. } => false,
            Disposition::Redeliver { .. } => was_last_attempt && self.kind == CauseKind::Failure,
        };
        if !is_final || self.is_stored {
            return;
        }
        let reason = self
            .rejection
            .as_deref()
            .unwrap_or("the request could not be processed; see the responder's log");
        let (request, headers) = (delivery.message(), delivery.headers());
        let Some(destination) = &headers.reply_to else { return };
        let is_invalid = self.rejection.is_some() || self.is_unreadable;
        let from_converter = || settings.converter.failure_reply(request, reason, is_invalid);
        let reply = requests::failure_reply(request, reason)
            .or_else(|| catch_panic_sync(from_converter).unwrap_or(None));
        let Some(mut reply) = reply else { return };
        reply.headers_mut().correlation_id =
            headers.correlation_id.clone().or_else(|| headers.jms_message_id().map(Into::into));
        // Otherwise, a sender could make any listener write to a destination that the sender may not use.
        if !is_responder && !destination.is_temporary() {
            return;
        }
        let options = settings.reply_options.clone().with_timeout(FAILURE_REPLY_TIMEOUT);
        let send = async {
            let inputs = settings.send_chain.inputs(std::slice::from_ref(delivery));
            let span = inputs.sync_scope(|| settings.send_chain.run(destination, &mut reply))?;
            // The worker's session may be transacted, and its transaction has been rolled back.
            let session = delivery.session().connection().create_session(AcknowledgeMode::Auto).await?;
            let observation = SendObservation::start(span, destination, &reply);
            let sent = session.send_owned(destination, reply, &options).await;
            observation.finish(&sent);
            session.close().await.and(sent).map_err(TemplateError::Client)
        };
        if let Err(error) = send.await {
            tracing::warn!(%destination, %error, "cannot report the failure to the sender of the request");
        }
    }
}

/// Decides whose failure an error is. Back pressure anywhere in its chain of causes does not count towards the
/// redelivery limit.
fn classify(error: &ListenerError) -> CauseKind {
    if error.is_outage() {
        return CauseKind::Resource;
    }
    let mut next: Option<&(dyn std::error::Error + 'static)> = Some(error.source());
    while let Some(error) = next {
        // The chain skips a transparent variant, and a box hides the type of its content.
        let client_error = match error.downcast_ref() {
            Some(TemplateError::Client(error)) => Some(error),
            Some(TemplateError::Batch { source, .. }) => Some(&**source),
            Some(TemplateError::ReplyTimeout { was_accepted: false, .. }) => return CauseKind::Resource,
            _ => error.downcast_ref::<Error>(),
        };
        if client_error.is_some_and(Error::is_back_pressure) {
            return CauseKind::Resource;
        }
        next = error.source();
    }
    CauseKind::Failure
}

/// Logs one line for a failed delivery.
pub(super) fn log(report: &DeliveryReport) {
    let Some(failure) = &report.failure else { return };
    let outcome = match report.outcome {
        // After the last attempt, the provider logs the move to the dead-letter queue.
        DeliveryOutcome::Redelivered => "returned to the broker",
        DeliveryOutcome::Stored => "stored for another attempt",
        DeliveryOutcome::DeadLettered => "dead-lettered",
        DeliveryOutcome::Discarded => "discarded",
        DeliveryOutcome::Settled | DeliveryOutcome::FailedAfterSettling => "already settled",
        DeliveryOutcome::LeftToListener | DeliveryOutcome::Unsettled => "not settled",
    };
    tracing::warn!(
        listener = report.listener,
        message_id = report.jms_message_id(),
        attempt = report.delivery_count,
        error = failure,
        outcome,
        "listener failed"
    );
}
