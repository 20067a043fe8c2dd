//! The admin port of a member of a cluster that does not lead, and therefore has no broker.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use corriere_broker_net::tls::ServerTls;

use crate::error::ApiError;
use crate::model::Health;

const CERTIFICATE_RELOAD_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) fn router(explain: Arc<dyn Fn() -> String + Send + Sync>) -> Router {
    let refuse =
        move || std::future::ready(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, explain()));
    Router::new()
        .route("/health", get(async || Json(Health::new(true, Vec::new()))))
        .route(
            "/ready",
            get(async || {
                (
                    StatusCode::SERVICE_UNAVAILABLE,
                    Json(Health::new(false, Vec::new())),
                )
            }),
        )
        .fallback(refuse)
}

/// Keeps the certificate current, which is otherwise the broker's job. Never returns.
pub(crate) async fn reload_certificate(tls: Option<ServerTls>) {
    let Some(tls) = tls else {
        return std::future::pending().await;
    };
    loop {
        tokio::time::sleep(CERTIFICATE_RELOAD_INTERVAL).await;
        let tls = tls.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || tls.reload()).await {
            tracing::warn!(%error, "cannot reload the certificate of the admin port");
        }
    }
}
