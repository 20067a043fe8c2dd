//! The tracing span for a handler invocation. It follows the OpenTelemetry messaging conventions
//! for the `process` operation.

use corriere_core::Delivery;
#[cfg(feature = "opentelemetry")]
use corriere_templates::telemetry::propagation;
use corriere_templates::telemetry::{self, SPAN_TARGET, record_error, span_destination};
use tracing::field::{Empty, debug};
use tracing::level_filters::LevelFilter;
use tracing::{Span, info_span};

use crate::listener_container::{ContainerSettings, DeliveryOutcome};

/// Creates the span for one handler invocation. For a single message, the span's parent is the
/// message's trace context. For a batch, the span links to each message's trace context instead,
/// because a span can have only one parent.
#[inline]
pub(crate) fn start(listener: &str, settings: &ContainerSettings, deliveries: &[Delivery]) -> Span {
    // If any crate enables the `log` feature of `tracing`, the macro evaluates the fields even
    // without a subscriber.
    if LevelFilter::current() < LevelFilter::INFO {
        return Span::none();
    }
    create(listener, settings, deliveries)
}

fn create(listener: &str, settings: &ContainerSettings, deliveries: &[Delivery]) -> Span {
    let single = match deliveries {
        [only] => Some(only),
        _ => None,
    };
    let span = info_span!(
        target: SPAN_TARGET,
        parent: None,
        "process",
        otel.name = format!("process {}", span_destination(&settings.destination)),
        otel.kind = "consumer",
        otel.status_code = Empty,
        otel.status_description = Empty,
        "error.type" = Empty,
        messaging.system = "corriere",
        messaging.operation.name = "process",
        "messaging.operation.type" = "process",
        messaging.destination.name = settings.destination.name(),
        messaging.destination.subscription.name = settings.subscription.name().map(|name| &**name),
        messaging.consumer.group.name = listener,
        messaging.batch.message_count = single.is_none().then_some(deliveries.len() as i64),
        messaging.message.id = single.and_then(|delivery| delivery.headers().display_id()).map(|id| tracing::field::display(corriere_core::text::Escaped(id))),
        messaging.message.conversation_id = single.and_then(|delivery| delivery.headers().correlation_id.as_deref()),
        messaging.message.delivery_count = single.map(|delivery| i64::from(delivery.delivery_count())),
        messaging.outcome = Empty,
        // This field lets a program without OpenTelemetry correlate its log with the sender's
        // trace.
        traceparent = single.and_then(|delivery| delivery.properties().get("traceparent")?.as_str()),
    );

    #[cfg(feature = "opentelemetry")]
    match single {
        _ if span.is_disabled() => {}
        Some(delivery) => propagation::set_parent(&span, delivery),
        None => deliveries
            .iter()
            .for_each(|delivery| propagation::add_link(&span, delivery)),
    }
    span
}

/// Returns the id of the trace in which `delivery` is handled under `span`, if there is one.
#[cfg_attr(
    not(feature = "opentelemetry"),
    expect(unused_variables, reason = "this build exports no spans")
)]
pub(crate) fn trace_id(span: &Span, delivery: &Delivery) -> Option<String> {
    // A message without a trace context starts a trace of its own.
    #[cfg(feature = "opentelemetry")]
    if let Some(traceparent) = propagation::traceparent(span) {
        return telemetry::trace_id_in(&traceparent).map(str::to_owned);
    }
    telemetry::trace_id_of(delivery).map(str::to_owned)
}

/// Records the result of a listener invocation on its tracing span. `failure` is the error text, if
/// any.
#[inline]
pub(crate) fn record(span: &Span, outcome: DeliveryOutcome, failure: Option<&str>, panicked: bool) {
    if span.is_disabled() {
        return;
    }
    span.record("messaging.outcome", debug(outcome));
    if let Some(failure) = failure {
        record_error(
            span,
            if panicked { "panic" } else { "listener_error" },
            failure,
        );
    }
}
