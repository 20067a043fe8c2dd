//! Carries the W3C trace context in the message properties `traceparent` and `tracestate`.

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::{Message, Value};
use opentelemetry::Context;
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator};
use opentelemetry::trace::TraceContextExt;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// Continues a distributed trace by setting the parent of `span` from the W3C headers `traceparent`
/// and `tracestate`. The `header` closure looks up a header by name, for example in an incoming
/// HTTP request.
///
/// Call `continue_trace` before `span` is first entered. The call has no effect if `traceparent` is
/// missing or invalid, or if traces are not being exported.
pub fn continue_trace<'a>(span: &Span, header: impl Fn(&str) -> Option<&'a str>) {
    if let Some(context) = extract(header) {
        // This fails if the subscriber has no OpenTelemetry layer, which is a valid setup.
        _ = span.set_parent(context);
    }
}

/// Makes `span` a child of the span that sent `message`.
pub fn set_parent(span: &Span, message: &Message) {
    continue_trace(span, |name| string_property(message, name));
}

/// Links `span` to the span that sent `message`.
pub fn add_link(span: &Span, message: &Message) {
    if let Some(context) = extract(|name| string_property(message, name)) {
        span.add_link(context.span().span_context().clone());
    }
}

/// Writes the trace context of `span` to the properties of the outgoing `message`.
pub(crate) fn inject(span: &Span, message: &mut Message) {
    // A message that is forwarded outside of any span stays in its original trace.
    if Span::current().is_none() {
        set_parent(span, message);
    }
    TraceContextPropagator::new().inject_context(&span.context(), &mut PropertyInjector(message));
}

/// Returns the `traceparent` that makes other spans children of `span`, or `None` if traces are not
/// exported.
#[must_use]
pub fn traceparent(span: &Span) -> Option<String> {
    let mut carrier = std::collections::HashMap::<String, String>::new();
    TraceContextPropagator::new().inject_context(&span.context(), &mut carrier);
    carrier.remove("traceparent")
}

fn extract<'a>(header: impl Fn(&str) -> Option<&'a str>) -> Option<Context> {
    let headers = TraceHeaders(["traceparent", "tracestate"].map(|name| (name, header(name))));
    let context = TraceContextPropagator::new().extract_with_context(&Context::new(), &headers);
    context.has_active_span().then_some(context)
}

fn string_property<'a>(message: &'a Message, name: &str) -> Option<&'a str> {
    message.properties().get(name)?.as_str()
}

/// The names and values of the trace context headers.
struct TraceHeaders<'a>([(&'static str, Option<&'a str>); 2]);

impl Extractor for TraceHeaders<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(name, _)| *name == key)?.1
    }

    fn keys(&self) -> Vec<&str> {
        self.0.iter().map(|(name, _)| *name).collect()
    }
}

struct PropertyInjector<'a>(&'a mut Message);

impl Injector for PropertyInjector<'_> {
    fn set(&mut self, key: &str, value: String) {
        // The properties of a received message are read-only, but forwarding it must update its
        // context.
        let properties = self.0.properties_mut_unchecked();
        if value.is_empty() {
            properties.remove(key);
        } else {
            properties.set_unchecked(key, Value::String(value.into()));
        }
    }
}
