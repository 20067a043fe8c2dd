//! Lists, retries and aborts the instances of the application's sagas.

use std::fmt::Display;
use std::sync::Arc;

use axum::http::StatusCode;
use serde::Deserialize;

use crate::application::ManagedSaga;
use crate::body::JsonBody;
use crate::context::Caller;
use crate::error::{ApiError, ApiResult};
use crate::extract::{Json, Path, Query};
use crate::model::{SagaCount, SagaInstance, SagaQuery, SagaSummary};

const STATUSES: [&str; 5] = ["waiting", "running", "failing", "completed", "aborted"];

/// Selects an instance. A key can be any text, including `..`, so it cannot be a part of the path.
#[derive(Deserialize, utoipa::IntoParams, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct InstanceKey {
    /// The instance's key.
    key: String,
}

/// Counts the instances of each saga by status and state. The counts of a status with 10,000 instances or more can be a
/// minute old.
#[utoipa::path(get, path = "/sagas", tag = "sagas", responses((status = 200, body = Vec<SagaCount>)))]
pub(super) async fn count_sagas(caller: Caller) -> ApiResult<Json<Vec<SagaCount>>> {
    caller.require_monitor()?;
    let mut counts = Vec::new();
    for saga in caller.sagas() {
        counts.extend(saga.counts().await.map_err(unavailable)?);
    }
    Ok(Json(counts))
}

/// Lists the 500 oldest instances of a saga that match the query.
#[utoipa::path(
    get, path = "/sagas/{name}/instances", tag = "sagas",
    params(("name" = String, Path), SagaQuery),
    responses((status = 200, body = Vec<SagaSummary>)),
)]
pub(super) async fn list_saga_instances(
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<SagaQuery>,
) -> ApiResult<Json<Vec<SagaSummary>>> {
    caller.require_monitor()?;
    if let Some(status) = &query.status
        && !STATUSES.contains(&status.as_str())
    {
        return Err(ApiError::bad_request(format!(
            "`status` is `{status}`: expected {}",
            STATUSES.join(", ")
        )));
    }
    Ok(Json(saga(&caller, &name)?.list(&query).await.map_err(unavailable)?))
}

/// Returns the data and the history of an instance.
#[utoipa::path(
    get, path = "/sagas/{name}/instance", tag = "sagas",
    params(("name" = String, Path), InstanceKey),
    responses((status = 200, body = SagaInstance)),
)]
pub(super) async fn get_saga_instance(
    caller: Caller,
    Path(name): Path<String>,
    Query(InstanceKey { key }): Query<InstanceKey>,
) -> ApiResult<Json<SagaInstance>> {
    caller.require_admin()?;
    let found = saga(&caller, &name)?.find(&key).await.map_err(unavailable)?;
    found.map(Json).ok_or_else(|| ApiError::not_found(format!("saga `{name}` has no instance `{key}`")))
}

/// Sends the messages that an instance has failed to process again.
#[utoipa::path(
    post, path = "/sagas/{name}/retry", tag = "sagas",
    request_body = InstanceKey,
    responses((status = 204)),
)]
pub(super) async fn retry_saga_instance(
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody<InstanceKey>,
) -> ApiResult<StatusCode> {
    caller.require_admin()?;
    let (InstanceKey { key }, _) = body.read(&caller).await?;
    caller.audit.add("key", &key);
    if saga(&caller, &name)?.retry(&key).await.map_err(unavailable)? {
        return Ok(StatusCode::NO_CONTENT);
    }
    Err(ApiError::new(StatusCode::CONFLICT, format!("saga `{name}` has no failing instance `{key}`")))
}

/// Ends an instance without compensation. Its timeouts are cancelled, and its later messages are dead-lettered
/// unless the saga ignores them.
#[utoipa::path(
    post, path = "/sagas/{name}/abort", tag = "sagas",
    request_body = InstanceKey,
    responses((status = 204)),
)]
pub(super) async fn abort_saga_instance(
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody<InstanceKey>,
) -> ApiResult<StatusCode> {
    caller.require_admin()?;
    let (InstanceKey { key }, _) = body.read(&caller).await?;
    caller.audit.add("key", &key);
    if saga(&caller, &name)?.abort(&key).await.map_err(unavailable)? {
        return Ok(StatusCode::NO_CONTENT);
    }
    Err(ApiError::new(StatusCode::CONFLICT, format!("saga `{name}` has no unfinished instance `{key}`")))
}

fn saga(caller: &Caller, name: &str) -> ApiResult<Arc<dyn ManagedSaga>> {
    let found = caller.sagas().into_iter().find(|saga| saga.name() == name);
    found.ok_or_else(|| ApiError::not_found(format!("saga `{name}` does not exist")))
}

fn unavailable(error: impl Display) -> ApiError {
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, format!("cannot use the saga's database: {error}"))
}
