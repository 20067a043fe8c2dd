//! Records the metrics, and renders them for Prometheus.

use std::sync::LazyLock;
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use corriere_container::internal::HealthInternals;
use corriere_container::observability::Health;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

use crate::escaping::EscapingRecorder;

/// The upper bounds of the buckets of every histogram whose name ends in `_seconds`.
const BUCKET_SECONDS: &[f64] = &[
    0.0001, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
    30.0, 60.0,
];

/// How often the Prometheus recorder aggregates raw histogram samples into buckets. Raw samples
/// accumulate in memory between aggregations.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The global recorder, or the reason why it could not be installed.
static RECORDER: LazyLock<Result<PrometheusHandle, String>> = LazyLock::new(|| {
    install_recorder()
        .map_err(|error| format!("the management endpoint cannot serve /metrics: {error}"))
        .inspect_err(|reason| tracing::warn!("{reason}"))
});

fn install_recorder() -> Result<PrometheusHandle, Box<dyn std::error::Error>> {
    let recorder = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), BUCKET_SECONDS)?
        .build_recorder();
    let handle = recorder.handle();
    metrics::set_global_recorder(EscapingRecorder(recorder))
        .map_err(|_| "the application has already installed a recorder")?;

    // A global recorder outlives every application and runtime, so its upkeep needs a thread of its
    // own.
    let recorder = handle.clone();
    std::thread::Builder::new()
        .name("corriere-metrics".to_owned())
        .spawn(move || {
            loop {
                std::thread::sleep(UPKEEP_INTERVAL);
                recorder.run_upkeep();
            }
        })?;
    Ok(handle)
}

/// Installs the global recorder, unless that has been tried. Returns whether this endpoint serves
/// the metrics.
pub(crate) fn install() -> bool {
    RECORDER.is_ok()
}

pub(crate) async fn scrape(State(health): State<Health>) -> Response {
    let recorder = match &*RECORDER {
        Ok(recorder) => recorder,
        Err(reason) => return (StatusCode::NOT_FOUND, reason.as_str()).into_response(),
    };

    // A recorder never forgets a series, and queues come and go, so each scrape writes their gauges
    // into a new recorder.
    let queues = EscapingRecorder(PrometheusBuilder::new().build_recorder());
    health.record_gauges(&queues).await;
    let queues = queues.0.handle();

    // Rendering thousands of series would delay the listeners that share this thread.
    let rendered = tokio::task::spawn_blocking(move || {
        health.sample_metrics();
        recorder.render() + &queues.render()
    });

    match rendered.await {
        Ok(text) => (
            [(
                header::CONTENT_TYPE,
                "text/plain; version=0.0.4; charset=utf-8",
            )],
            text,
        )
            .into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}
