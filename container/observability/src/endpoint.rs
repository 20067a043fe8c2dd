//! The management endpoint, which serves health checks, Prometheus metrics and the console over
//! HTTP.

use std::io;
use std::net::SocketAddr;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use corriere_container::internal::HealthInternals;
use corriere_container::observability::{Health, HealthReport};
use tokio::net::TcpListener;

pub(super) const CONSOLE_PATH: &str = "/console";

/// Binds the management endpoint's socket and installs the global Prometheus recorder. Returns the
/// socket and its bound address.
pub(super) fn bind(address: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
    let socket = std::net::TcpListener::bind(address)?;
    socket.set_nonblocking(true)?;
    let address = socket.local_addr()?;
    #[cfg(feature = "prometheus")]
    crate::prometheus::install();
    Ok((TcpListener::from_std(socket)?, address))
}

/// Serves requests until the future is dropped.
pub(super) async fn serve(socket: TcpListener, health: Health, console: Option<Router>) {
    let router = Router::new()
        .route(
            "/health/live",
            get(async |State(health): State<Health>| respond(health.liveness())),
        )
        .route("/health/ready", get(readiness))
        .route("/health/cluster", get(cluster));
    #[cfg(feature = "prometheus")]
    let router = router.route("/metrics", get(crate::prometheus::scrape));
    #[cfg(feature = "prometheus")]
    if crate::prometheus::install() {
        health.set_scraped();
    }

    let metrics = if cfg!(feature = "prometheus") {
        "/metrics, "
    } else {
        ""
    };
    let mut paths = format!("{metrics}/health/live, /health/ready, /health/cluster");
    let mut router = router.with_state(health);
    if let Some(console) = console {
        router = router.nest_service(CONSOLE_PATH, console);
        paths = format!("{CONSOLE_PATH}, {paths}");
    }
    let router: Router =
        router.fallback((StatusCode::NOT_FOUND, format!("available paths: {paths}\n")));

    let service = router.into_make_service_with_connect_info::<SocketAddr>();
    if let Err(error) = axum::serve(socket, service).await {
        tracing::error!(%error, "management endpoint failed");
    }
}

async fn readiness(State(health): State<Health>) -> Response {
    respond(health.readiness().await)
}

async fn cluster(State(health): State<Health>) -> Response {
    match health.probe("cluster") {
        Some(report) => respond(report),
        None => (
            StatusCode::NOT_FOUND,
            "this process is not a member of a replicated cluster\n",
        )
            .into_response(),
    }
}

fn respond(report: HealthReport) -> Response {
    let status = if report.is_down() {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::OK
    };
    (status, Json(report)).into_response()
}
