//! Tracing and metrics for outgoing messages, used by both templates and listener containers. This
//! module is not part of the public API.

#[cfg(feature = "metrics")]
pub mod metrics;
#[cfg(feature = "opentelemetry")]
pub mod propagation;

use corriere_core::internal::SessionCaptureInternals;
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, JmsError, Message, MessageId, Session};
use tracing::field::{Empty, display};
use tracing::level_filters::LevelFilter;
use tracing::{Span, info_span};

use crate::handler_call::{Certainty, Inputs, PendingOutput};

/// The `tracing` target of the spans for sending and processing messages.
pub const SPAN_TARGET: &str = "corriere::messaging";

/// The placeholder for a temporary destination's name in span names and metric labels. The real
/// names are unique, so using them would cause unbounded cardinality.
const TEMPORARY: &str = "(temporary)";

/// Returns the destination name to use in span names. Returns a fixed placeholder for a temporary
/// destination.
#[must_use]
pub fn span_destination(destination: &Destination) -> &str {
    if destination.is_temporary() {
        TEMPORARY
    } else {
        destination.name()
    }
}

/// Returns the id of the trace in which `message` was sent, if it has a valid `traceparent`
/// property.
#[must_use]
pub fn trace_id_of(message: &Message) -> Option<&str> {
    trace_id_in(message.properties().get("traceparent")?.as_str()?)
}

/// Returns the trace id in a W3C `traceparent`, which has the form `VERSION-TRACE-PARENT-FLAGS`.
#[must_use]
pub fn trace_id_in(traceparent: &str) -> Option<&str> {
    let id = traceparent.split('-').nth(1)?;
    (id.len() == 32 && id.bytes().all(|digit| digit.is_ascii_hexdigit())).then_some(id)
}

/// The tracing span and metrics timer for one send. If the send is cancelled, the span ends without
/// a result and no metric is recorded.
#[derive(Debug)]
pub struct SendObservation {
    span: Span,
    /// The entry for the history of the handler call that sends the message, if it keeps one.
    output: Option<Box<PendingOutput>>,
    #[cfg(feature = "metrics")]
    timer: metrics::SendTimer,
}

impl SendObservation {
    /// Starts to observe the send of `message`, for which the send middleware has returned `span`.
    #[must_use]
    pub fn start(span: Span, destination: &Destination, message: &Message) -> Self {
        if !span.is_disabled()
            && let Some(id) = &message.headers().correlation_id
        {
            span.record("messaging.message.conversation_id", &**id);
        }

        Self {
            span,
            output: Inputs::begin_output(destination, message),
            #[cfg(feature = "metrics")]
            timer: metrics::SendTimer::start(destination),
        }
    }

    /// Notes that the send uses `session`, which shows whether it can be rolled back.
    #[inline]
    pub(crate) fn note_session(&mut self, session: &Session) {
        if let Some(output) = &mut self.output
            && !session.is_transacted()
            && !session.is_capturing()
        {
            output.certainty = Certainty::Sent;
        }
    }

    /// Adds the message to the outputs of the handler call as its reply. This cannot wait for
    /// [`Self::finish`], because the send of a reply ends after the call has been recorded.
    #[inline]
    pub fn note_reply(&mut self, id: &MessageId) {
        if let Some(output) = self.output.take() {
            output.add_as_reply(id.clone());
        }
    }

    /// Records the result of the send and ends the span.
    pub fn finish(self, result: &Result<MessageId, JmsError>) {
        if let (Some(output), Ok(id)) = (self.output, result) {
            output.add_as_send(id.clone());
        }
        #[cfg(feature = "metrics")]
        self.timer.finish(result.as_ref().err().map(error_type));

        if self.span.is_disabled() {
            return;
        }
        match result {
            Ok(id) => _ = self.span.record("messaging.message.id", display(id)),
            Err(error) => record_error(&self.span, error_type(error), &error.to_string()),
        }
    }
}

/// Starts the span of a send, and writes its trace context to `message`.
#[inline]
#[cfg_attr(
    not(feature = "opentelemetry"),
    expect(unused_variables, reason = "this build propagates no traces")
)]
pub(crate) fn trace_send(destination: &Destination, message: &mut Message) -> Span {
    // If any crate enables the `log` feature of `tracing`, the macro evaluates the fields even
    // without a subscriber.
    if LevelFilter::current() < LevelFilter::INFO {
        return Span::none();
    }

    let span = send_span(destination);
    #[cfg(feature = "opentelemetry")]
    if !span.is_disabled() {
        propagation::inject(&span, message);
    }
    span
}

/// Starts a span that follows the OpenTelemetry messaging conventions.
fn send_span(destination: &Destination) -> Span {
    info_span!(
        target: SPAN_TARGET,
        "send",
        otel.name = format!("send {}", span_destination(destination)),
        otel.kind = "producer",
        otel.status_code = Empty,
        otel.status_description = Empty,
        "error.type" = Empty,
        messaging.system = "corriere",
        messaging.operation.name = "send",
        "messaging.operation.type" = "send",
        messaging.destination.name = destination.name(),
        messaging.destination.temporary = destination.is_temporary().then_some(true),
        messaging.message.id = Empty,
        messaging.message.conversation_id = Empty,
    )
}

/// Marks `span` as failed and records the error's type and description on it.
pub fn record_error(span: &Span, error_type: &str, description: &str) {
    span.record("otel.status_code", "ERROR");
    span.record("otel.status_description", description);
    span.record("error.type", error_type);
}

/// Maps a send error to a low-cardinality value for the OpenTelemetry `error.type` attribute.
fn error_type(error: &JmsError) -> &'static str {
    match error {
        JmsError::Provider(error) if error.is_resource_exhausted() => "resource_exhausted",
        JmsError::Provider(ProviderError::InvalidDestination { .. }) => "invalid_destination",
        JmsError::Provider(
            ProviderError::ConnectionLost
            | ProviderError::Stopped { .. }
            | ProviderError::Unreachable { .. },
        ) => "connection_failed",
        _ => "_OTHER",
    }
}
