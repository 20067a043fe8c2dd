//! The HTTP API of the shop.

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use corriere::observability::continue_trace;
use corriere::prelude::*;
use corriere::sql::sqlx::{self, AnyPool};
use tracing::{Instrument, info_span};

use crate::{ORDERS, Order};

#[derive(Clone)]
struct Shop {
    template: JmsTemplate,
    pool: AnyPool,
}

impl Shop {
    /// Inserts the order and its message atomically. Returns `false` if the order already exists.
    async fn store(&self, order: &Order) -> anyhow::Result<bool> {
        let mut transaction = self.pool.begin_write().await?;

        let insert =
            sqlx::query("INSERT INTO orders VALUES ($1, $2, $3, 'placed') ON CONFLICT DO NOTHING");
        let insert = insert
            .bind(order.id)
            .bind(&order.email)
            .bind(&order.product);
        if insert.execute(&mut *transaction).await?.rows_affected() == 0 {
            return Ok(false);
        }

        self.template
            .to(ORDERS)
            .convert_and_send_in(&mut transaction, order)
            .await?;
        transaction.commit().await?;
        Ok(true)
    }
}

pub(crate) fn router(app: &Application) -> Result<Router, Error> {
    let document =
        corriere::asyncapi::document("Web shop", env!("CARGO_PKG_VERSION"), app.listeners());
    Ok(Router::new()
        .route("/orders", post(place_order))
        .route("/orders/{id}", get(order_status))
        .route("/asyncapi.json", get(Json(document)))
        .with_state(Shop {
            template: app.template()?,
            pool: app.bean("database")?,
        }))
}

/// Responds with `202 Accepted` once the order is committed, or with `409 Conflict` if its id is
/// taken.
async fn place_order(
    State(shop): State<Shop>,
    headers: HeaderMap,
    Json(order): Json<Order>,
) -> StatusCode {
    let span = info_span!("POST /orders", otel.kind = "server");
    continue_trace(&span, |name| headers.get(name)?.to_str().ok());

    match shop.store(&order).instrument(span).await {
        Ok(true) => StatusCode::ACCEPTED,
        Ok(false) => StatusCode::CONFLICT,
        Err(error) => {
            tracing::error!("cannot store order {}: {error:#}", order.id);
            StatusCode::SERVICE_UNAVAILABLE
        }
    }
}

/// Responds with the order's status: `placed` or `confirmed`.
async fn order_status(State(shop): State<Shop>, Path(id): Path<i64>) -> Result<String, StatusCode> {
    let status = sqlx::query_scalar("SELECT status FROM orders WHERE id = $1")
        .bind(id)
        .fetch_optional(&shop.pool);
    status
        .await
        .map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?
        .ok_or(StatusCode::NOT_FOUND)
}
