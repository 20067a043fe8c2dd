//! The HTTP API of the shop.

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use corriere::observability::continue_trace;
use corriere::prelude::*;
use tracing::{Instrument, info_span};

use crate::{ORDERS, Order};

pub(crate) fn router(app: &Application) -> Result<Router, Error> {
    let document = corriere::asyncapi::document("Web shop", env!("CARGO_PKG_VERSION"), app.listeners());
    Ok(Router::new()
        .route("/orders", post(place_order))
        .route("/asyncapi.json", get(Json(document)))
        .with_state(app.template()?))
}

/// Sends the order to the queue, and responds with `202 Accepted` once the broker has persisted it.
async fn place_order(
    State(template): State<JmsTemplate>,
    headers: HeaderMap,
    Json(order): Json<Order>,
) -> StatusCode {
    let span = info_span!("POST /orders", otel.kind = "server");
    continue_trace(&span, |name| headers.get(name)?.to_str().ok());
    match template.convert_and_send_to(ORDERS, &order).instrument(span).await {
        Ok(_) => StatusCode::ACCEPTED,
        Err(error) => {
            tracing::error!(%error, "cannot queue order {}", order.id);
            StatusCode::SERVICE_UNAVAILABLE
        }
    }
}
