//! The management endpoint, which serves Prometheus metrics and health checks over HTTP.

use std::io;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use corriere_container::observability::{Health, HealthReport};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::net::TcpListener;

/// The upper bounds of the buckets of every histogram whose name ends in `_seconds`.
const BUCKET_SECONDS: &[f64] = &[
    0.0001, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0,
];

/// How often the Prometheus recorder aggregates raw histogram samples into buckets. Raw samples accumulate in
/// memory between aggregations.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The global recorder, or the reason why it could not be installed.
static RECORDER: LazyLock<Result<PrometheusHandle, String>> = LazyLock::new(|| {
    install_recorder()
        .map_err(|error| format!("the management endpoint cannot serve /metrics: {error}"))
        .inspect_err(|reason| tracing::warn!("{reason}"))
});

fn install_recorder() -> Result<PrometheusHandle, Box<dyn std::error::Error>> {
    let handle = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), BUCKET_SECONDS)?
        .install_recorder()?;
    // A global recorder outlives every application and runtime, so its upkeep needs a thread of its own.
    let recorder = handle.clone();
    std::thread::Builder::new().name("corriere-metrics".to_owned()).spawn(move || {
        loop {
            std::thread::sleep(UPKEEP_INTERVAL);
            recorder.run_upkeep();
        }
    })?;
    Ok(handle)
}

/// Binds the management endpoint's socket and installs the global Prometheus recorder. Returns the socket and
/// its bound address.
pub(super) fn bind(address: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
    let socket = std::net::TcpListener::bind(address)?;
    socket.set_nonblocking(true)?;
    let address = socket.local_addr()?;
    LazyLock::force(&RECORDER);
    Ok((TcpListener::from_std(socket)?, address))
}

/// Serves requests until the future is dropped.
pub(super) async fn serve(socket: TcpListener, health: Health) {
    let router = Router::new()
        .route("/health/live", get(async |State(health): State<Health>| respond(health.liveness())))
        .route("/health/ready", get(readiness))
        .route("/health/cluster", get(cluster))
        .route("/metrics", get(scrape))
        .fallback((
            StatusCode::NOT_FOUND,
            "available paths: /metrics, /health/live, /health/ready, /health/cluster\n",
        ))
        .with_state(health);
    if let Err(error) = axum::serve(socket, router).await {
        tracing::error!(%error, "management endpoint failed");
    }
}

async fn readiness(State(health): State<Health>) -> Response {
    respond(health.readiness().await)
}

async fn cluster(State(health): State<Health>) -> Response {
    match health.probe("cluster") {
        Some(report) => respond(report),
        None => {
            (StatusCode::NOT_FOUND, "this process is not a member of a replicated cluster\n").into_response()
        }
    }
}

fn respond(report: HealthReport) -> Response {
    let status = if report.is_down() { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    (status, Json(report)).into_response()
}

async fn scrape(State(health): State<Health>) -> Response {
    let recorder = match &*RECORDER {
        Ok(recorder) => recorder,
        Err(reason) => return (StatusCode::NOT_FOUND, reason.as_str()).into_response(),
    };
    // Rendering thousands of series would delay the listeners that share this thread.
    let rendered = tokio::task::spawn_blocking(move || {
        health.sample_metrics();
        recorder.render()
    });
    match rendered.await {
        Ok(text) => {
            ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
        }
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}
