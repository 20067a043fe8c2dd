//! Lists, retries and aborts the instances of sagas.
//!
//! A state is the name of the enum variant that an instance is in, or an empty string if the saga's
//! type is not an enum.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::extract::{Path, Query};
use axum::http::StatusCode;
use axum::{Extension, Json};
use corriere_core::Message;
use corriere_sql::saga::{Event, InstanceSummary, OperationError, SagaStore, Status};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{WithCaller, WithService};
use crate::error::{ApiError, ApiResult};
use crate::service::Service;

#[derive(Deserialize)]
pub(super) struct SagaPath {
    saga: String,
}

/// Selects an instance. A key can be any text, including `..`, so it cannot be a part of the path.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct InstanceKey {
    key: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct InstanceQuery {
    /// The status of the instances to list. Default: running.
    status: Option<Status>,
    state: Option<String>,
    /// The minimum time for which an instance has had the status.
    #[serde(default)]
    min_age_seconds: u64,
}

/// Returns the name of each saga and its number of failing instances, without asking the database.
pub(super) fn summary(service: &Service) -> Vec<Value> {
    let sagas = stores(service).flat_map(|store| store.sagas());
    sagas
        .map(|(name, failing)| json!({ "name": name, "failing": failing }))
        .collect()
}

/// Counts the instances of each saga by status and state.
pub(super) async fn counts(Extension(service): WithService) -> ApiResult<Json<Vec<Value>>> {
    let stores = stores(&service).collect::<Vec<_>>();
    let mut counts = Vec::new();
    for store in stores {
        for (saga, _) in store.sagas() {
            for count in store.counts(saga).await.map_err(unavailable)? {
                counts.push(json!({
                    "saga": saga,
                    "status": count.status,
                    "state": count.state,
                    "instances": count.instances,
                    "oldest_seconds": count.oldest.as_secs(),
                }));
            }
        }
    }
    Ok(Json(counts))
}

/// Lists the 500 oldest instances that match the query.
pub(super) async fn list(
    Extension(service): WithService,
    Path(SagaPath { saga }): Path<SagaPath>,
    Query(query): Query<InstanceQuery>,
) -> ApiResult<Json<Vec<Value>>> {
    let store = store_of(&service, &saga)?;
    let status = query.status.unwrap_or(Status::Running);
    let min_age = Duration::from_secs(query.min_age_seconds);
    let instances = store
        .list(&saga, status.name(), query.state.as_deref(), min_age)
        .await;
    let describe = |it: &InstanceSummary| json!({ "key": it.key, "state": it.state, "age_seconds": it.age.as_secs() });
    Ok(Json(
        instances
            .map_err(unavailable)?
            .iter()
            .map(describe)
            .collect(),
    ))
}

/// Returns the data, the timeouts and the history of an instance.
///
/// A pasted key often has white space around it, which is ignored unless an instance has exactly
/// that key. The answer has the key to pass to an action.
pub(super) async fn show(
    Extension(service): WithService,
    Path(SagaPath { saga }): Path<SagaPath>,
    Query(InstanceKey { key }): Query<InstanceKey>,
) -> ApiResult<Json<Value>> {
    let store = store_of(&service, &saga)?;
    let mut key = key.as_str();
    let mut found = store.find(&saga, key).await.map_err(unavailable)?;
    if found.is_none() && key != key.trim() {
        key = key.trim();
        found = store.find(&saga, key).await.map_err(unavailable)?;
    }
    let Some(instance) = found else {
        return Err(ApiError::not_found(format!(
            "saga `{saga}` has no instance `{key}`"
        )));
    };

    let describe = |it: &Event| json!({ "at": it.at, "method": it.method, "outcome": it.kind.name(), "state": it.state, "detail": it.detail });
    let data = Message::from_text(String::from_utf8_lossy(&instance.state));
    let data = service.viewer(None).view(&data).await;
    let record = &instance.record;
    let timeouts: BTreeMap<_, _> = record
        .timeouts
        .iter()
        .map(|(method, (due_at, _))| (method, due_at))
        .collect();

    Ok(Json(json!({
        "key": key,
        "status": instance.status().name(),
        "ending": record.ending.map(Status::name),
        "state": instance.state_name,
        "data": data.text().unwrap_or_default(),
        "timeouts": timeouts,
        "queued": record.queued.len(),
        "failed": record.failed.len(),
        "traceparent": record.traceparent,
        "history": record.history.iter().map(describe).collect::<Vec<_>>(),
    })))
}

/// Resends the messages that a saga instance has failed to process.
pub(super) async fn retry(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(SagaPath { saga }): Path<SagaPath>,
    Json(InstanceKey { key }): Json<InstanceKey>,
) -> ApiResult<StatusCode> {
    let action = format!("retry instance `{key}` of saga `{saga}`");
    caller.audit(&action);
    answer(&action, store_of(&service, &saga)?.retry(&saga, &key).await)
}

/// Ends an instance without compensation.
pub(super) async fn abort(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(SagaPath { saga }): Path<SagaPath>,
    Json(InstanceKey { key }): Json<InstanceKey>,
) -> ApiResult<StatusCode> {
    let action = format!("abort instance `{key}` of saga `{saga}`");
    caller.audit(&action);
    answer(&action, store_of(&service, &saga)?.abort(&saga, &key).await)
}

/// Makes an instance that has ended forget its failed messages.
pub(super) async fn dismiss(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(SagaPath { saga }): Path<SagaPath>,
    Json(InstanceKey { key }): Json<InstanceKey>,
) -> ApiResult<StatusCode> {
    let action = format!("dismiss the failures of instance `{key}` of saga `{saga}`");
    caller.audit(&action);
    answer(
        &action,
        store_of(&service, &saga)?.dismiss(&saga, &key).await,
    )
}

fn answer(action: &str, result: Result<(), OperationError>) -> ApiResult<StatusCode> {
    match result {
        Ok(()) => Ok(StatusCode::NO_CONTENT),
        Err(OperationError::Refused(reason)) => {
            Err(ApiError::conflict(format!("cannot {action}: {reason}")))
        }
        Err(OperationError::Database(error)) => Err(unavailable(error)),
    }
}

fn stores(service: &Service) -> impl Iterator<Item = Arc<SagaStore>> {
    service.saga_stores.iter().filter_map(Weak::upgrade)
}

fn store_of(service: &Service, saga: &str) -> ApiResult<Arc<SagaStore>> {
    let found = stores(service).find(|store| store.sagas().iter().any(|(name, _)| *name == saga));
    found.ok_or_else(|| ApiError::not_found(format!("saga `{saga}` does not exist")))
}

fn unavailable(error: impl Display) -> ApiError {
    ApiError::unavailable(format!("cannot use the saga's database: {error}"))
}
