//! Exports spans over OTLP/HTTP. The standard `OTEL_*` environment variables configure the export.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use opentelemetry::trace::TracerProvider;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use tracing::Subscriber;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::Layer;
use tracing_subscriber::registry::LookupSpan;

static PROVIDER: OnceLock<SdkTracerProvider> = OnceLock::new();

/// Creates the `tracing` layer that exports spans. Returns `None` if the `OTEL_*` variables specify no
/// endpoint or disable the export.
pub(super) fn layer<S>() -> Result<Option<impl Layer<S>>, String>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let is_set_to = |name, expected| variable(name).is_some_and(|value| value.eq_ignore_ascii_case(expected));
    let is_disabled = is_set_to("OTEL_SDK_DISABLED", "true") || is_set_to("OTEL_TRACES_EXPORTER", "none");
    let Some(endpoint) = exporter_setting("ENDPOINT").filter(|_| !is_disabled) else { return Ok(None) };
    if !endpoint.starts_with("http://") {
        return Err("OTEL_EXPORTER_OTLP_ENDPOINT must start with `http://`".to_owned());
    }
    if let Some(protocol) = exporter_setting("PROTOCOL").filter(|protocol| protocol != "http/protobuf") {
        return Err(format!("OTEL_EXPORTER_OTLP_PROTOCOL is `{protocol}`; expected `http/protobuf`"));
    }
    let inner =
        opentelemetry_otlp::SpanExporter::builder().with_http().build().map_err(|error| error.to_string())?;
    let exporter = LoggingExporter { inner, is_failing: AtomicBool::new(false) };
    let provider =
        PROVIDER.get_or_init(|| SdkTracerProvider::builder().with_batch_exporter(exporter).build());
    let layer = tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("corriere"))
        .with_location(false)
        .with_threads(false)
        .with_tracked_inactivity(false);
    // The layer has its own filter, so that reducing the log output with `RUST_LOG` does not break traces.
    Ok(Some(layer.with_filter(LevelFilter::INFO)))
}

/// Exports the buffered spans and stops the exporter.
pub(super) fn shutdown() {
    if let Some(Err(error)) = PROVIDER.get().map(SdkTracerProvider::shutdown) {
        tracing::warn!(%error, "cannot export the remaining spans");
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Reads the environment variable `OTEL_EXPORTER_OTLP_TRACES_{name}`, falling back to
/// `OTEL_EXPORTER_OTLP_{name}`.
fn exporter_setting(name: &str) -> Option<String> {
    variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
        .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
}

/// An exporter that logs one warning per outage of the collector.
#[derive(Debug)]
struct LoggingExporter {
    inner: opentelemetry_otlp::SpanExporter,
    is_failing: AtomicBool,
}

impl SpanExporter for LoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.inner.export(batch).await;
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        if !was_failing && let Err(error) = &result {
            tracing::warn!(%error, "cannot export spans; check OTEL_EXPORTER_OTLP_ENDPOINT");
        }
        result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.inner.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}
