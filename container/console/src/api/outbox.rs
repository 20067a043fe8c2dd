//! The lag of the outboxes, and their failing rows.

use std::sync::Arc;

use axum::extract::Path;
use axum::http::StatusCode;
use axum::{Extension, Json};
use corriere_json::MessageData;
use corriere_sql::internal::{OutboxInternals, OutboxOperationsInternals};
use corriere_sql::{FailingRow, Outbox};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{WithCaller, WithService};
use crate::audit::AuditKind;
use crate::error::{ApiError, ApiResult};
use crate::meters::millis;
use crate::service::Service;

#[derive(Deserialize)]
pub(super) struct RowPath {
    data_source: String,
    row: i64,
}

/// Returns the name of each data source and its number of failing rows, without asking the
/// database.
pub(super) fn summary(service: &Service) -> Vec<Value> {
    let describe = |(name, outbox): (&str, Arc<Outbox>)| json!({ "name": name, "failing": outbox.last_status().failing });
    outboxes(service).into_iter().map(describe).collect()
}

pub(super) async fn list(Extension(service): WithService) -> ApiResult<Json<Vec<Value>>> {
    let mut described = Vec::new();
    for (name, outbox) in outboxes(&service) {
        let status = outbox.status().await.map_err(ApiError::unavailable)?;
        let mut rows = Vec::new();
        if status.failing > 0 {
            rows = outbox.failing_rows().await.map_err(ApiError::unavailable)?;
        }

        described.push(json!({
            "name": name,
            "pending": status.pending,
            "failing": status.failing,
            "lag_ms": millis(status.lag),
            "rows": rows.iter().map(describe_row).collect::<Vec<_>>(),
        }));
    }
    Ok(Json(described))
}

pub(super) async fn message(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(RowPath {
        data_source: name,
        row,
    }): Path<RowPath>,
) -> ApiResult<Json<MessageData>> {
    caller.audit_as(
        AuditKind::Read,
        format!("view row {row} of outbox `{name}`"),
    );
    match outbox_of(&service, &name)?
        .failing_message(row)
        .await
        .map_err(ApiError::unavailable)?
    {
        Some(message) => Ok(Json(MessageData::from(
            &service.viewer(None).view(&message).await,
        ))),
        None => Err(ApiError::not_found(format!(
            "row {row} of outbox `{name}` is corrupt or no longer failing"
        ))),
    }
}

pub(super) async fn retry(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(RowPath {
        data_source: name,
        row,
    }): Path<RowPath>,
) -> ApiResult<StatusCode> {
    caller.audit(format!("retry row {row} of outbox `{name}`"));
    let is_found = outbox_of(&service, &name)?
        .retry_row(row)
        .await
        .map_err(ApiError::unavailable)?;
    confirm(is_found, &name, row)
}

pub(super) async fn discard(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(RowPath {
        data_source: name,
        row,
    }): Path<RowPath>,
) -> ApiResult<StatusCode> {
    caller.audit(format!("discard row {row} of outbox `{name}`"));
    let is_found = outbox_of(&service, &name)?
        .discard_row(row)
        .await
        .map_err(ApiError::unavailable)?;
    confirm(is_found, &name, row)
}

fn confirm(is_found: bool, name: &str, row: i64) -> ApiResult<StatusCode> {
    if is_found {
        return Ok(StatusCode::NO_CONTENT);
    }
    Err(ApiError::not_found(format!(
        "outbox `{name}` has no failing row {row}"
    )))
}

fn describe_row(row: &FailingRow) -> Value {
    json!({
        "id": row.id,
        "destination": row.destination,
        "is_grouped": row.is_grouped,
        "attempts": row.attempts,
        "error": row.error,
        "age_ms": millis(row.age),
        "retry_in_ms": millis(row.retry_in),
    })
}

fn outboxes(service: &Service) -> Vec<(&str, Arc<Outbox>)> {
    service
        .outboxes
        .iter()
        .filter_map(|(name, outbox)| Some((name.as_str(), outbox.upgrade()?)))
        .collect()
}

fn outbox_of(service: &Service, name: &str) -> ApiResult<Arc<Outbox>> {
    match outboxes(service)
        .into_iter()
        .find(|(known, _)| *known == name)
    {
        Some((_, outbox)) => Ok(outbox),
        None => Err(ApiError::not_found(format!(
            "data source `{name}` does not exist"
        ))),
    }
}
