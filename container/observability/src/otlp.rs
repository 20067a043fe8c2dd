//! Exports spans over OTLP/HTTP. The standard `OTEL_*` environment variables configure the export.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use corriere_container::observability::{SpanExport, SpanLayer};
use corriere_core::provider::TlsFiles;
use opentelemetry::trace::TracerProvider;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use parking_lot::Mutex;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::Layer;

inventory::submit! { SpanExport { layer, shutdown } }

static PROVIDER: OnceLock<SdkTracerProvider> = OnceLock::new();

/// Creates the `tracing` layer that exports spans. Returns `None` if the `OTEL_*` variables specify
/// no endpoint or disable the export.
fn layer() -> Result<Option<SpanLayer>, String> {
    let is_set_to =
        |name, expected| variable(name).is_some_and(|value| value.eq_ignore_ascii_case(expected));
    let is_disabled =
        is_set_to("OTEL_SDK_DISABLED", "true") || is_set_to("OTEL_TRACES_EXPORTER", "none");
    if is_disabled {
        return Ok(None);
    }

    let Some(endpoint) = exporter_setting("ENDPOINT") else {
        return Ok(None);
    };
    if !endpoint.starts_with("http://") && !endpoint.starts_with("https://") {
        return Err(
            "OTEL_EXPORTER_OTLP_ENDPOINT must start with `http://` or `https://`".to_owned(),
        );
    }
    if let Some(protocol) =
        exporter_setting("PROTOCOL").filter(|protocol| protocol != "http/protobuf")
    {
        return Err(format!(
            "OTEL_EXPORTER_OTLP_PROTOCOL is `{protocol}`; expected `http/protobuf`"
        ));
    }

    let client = Client::from_environment()?;
    let network_error = Arc::clone(&client.network_error);
    let builder = opentelemetry_otlp::SpanExporter::builder()
        .with_http()
        .with_http_client(client);
    let inner = builder.build().map_err(|error| error.to_string())?;
    let exporter = LoggingExporter {
        inner,
        network_error,
        is_failing: AtomicBool::new(false),
    };

    let provider = PROVIDER.get_or_init(|| {
        SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .build()
    });
    let layer = tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("corriere"))
        .with_location(false)
        .with_threads(false)
        .with_tracked_inactivity(false);
    // The layer has its own filter, so that reducing the log output with `RUST_LOG` does not break
    // traces.
    Ok(Some(layer.with_filter(LevelFilter::INFO).boxed()))
}

/// Exports the buffered spans and stops the exporter.
fn shutdown() {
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

/// The exporter's HTTP client. It blocks, because the exporter has a thread of its own.
#[derive(Debug)]
struct Client {
    agent: ureq::Agent,
    /// Why the last request got no response. The exporter's own error does not tell a refused
    /// connection from an untrusted certificate.
    network_error: Arc<Mutex<Option<String>>>,
}

impl Client {
    fn from_environment() -> Result<Self, String> {
        let files = TlsFiles {
            ca: exporter_setting("CERTIFICATE").map(PathBuf::from),
            certificate: exporter_setting("CLIENT_CERTIFICATE").map(PathBuf::from),
            private_key: exporter_setting("CLIENT_KEY").map(PathBuf::from),
        };
        if files.private_key.is_some() && files.certificate.is_none() {
            return Err(
                "OTEL_EXPORTER_OTLP_CLIENT_KEY requires OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE"
                    .to_owned(),
            );
        }

        let tls = corriere_tls::https_config(&files).map_err(|error| error.to_string())?;
        // The exporter reads the same variable, and also ignores an invalid value.
        let timeout = match exporter_setting("TIMEOUT").and_then(|text| text.parse().ok()) {
            Some(milliseconds) => Duration::from_millis(milliseconds),
            None => OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT,
        };

        // Redirects are turned off, because a redirect could lead to a URL without TLS.
        let config = ureq::Agent::config_builder()
            .tls_config(tls)
            .timeout_global(Some(timeout))
            .http_status_as_error(false)
            .max_redirects(0);
        Ok(Self {
            agent: config.build().into(),
            network_error: Arc::default(),
        })
    }

    fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let (head, mut body) = self.agent.run(request.map(Vec::<u8>::from))?.into_parts();
        Ok(Response::from_parts(head, Bytes::from(body.read_to_vec()?)))
    }
}

#[async_trait]
impl HttpClient for Client {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let result = self.send(request);
        *self.network_error.lock() = result.as_ref().err().map(ToString::to_string);
        result
    }
}

/// An exporter that logs one warning per outage of the collector.
#[derive(Debug)]
struct LoggingExporter {
    inner: opentelemetry_otlp::SpanExporter,
    network_error: Arc<Mutex<Option<String>>>,
    is_failing: AtomicBool,
}

impl SpanExporter for LoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.inner.export(batch).await;
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        if !was_failing && let Err(error) = &result {
            let error = self
                .network_error
                .lock()
                .take()
                .unwrap_or_else(|| error.to_string());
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
