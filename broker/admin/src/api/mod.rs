//! The routes of the admin API. The OpenAPI document is generated from the route declarations. Each
//! handler's doc comment becomes the description of the corresponding OpenAPI operation.

mod backup;
mod browse;
mod clients;
mod cluster;
mod dead_letters;
mod destinations;
mod export;
mod import;
mod jolokia;
mod messaging;
mod metrics;
mod monitoring;
mod mqtt;
mod operations;
mod permissions;
mod quotas;
mod schedules;
mod selection;
mod transactions;

use std::sync::Arc;

use axum::extract::DefaultBodyLimit;
use axum::http::{Method, StatusCode, Uri};
use axum::routing::get;
use axum::{Json, Router, middleware};
use serde_json::{Value, json};
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::context::Context;
use crate::error::ApiError;
use crate::guard;
use crate::model::ErrorResponse;

/// The maximum size of a JSON request body.
const MAX_REQUEST_BYTES: usize = 32 * 1024 * 1024;

#[derive(OpenApi)]
#[openapi(info(title = "Corriere admin API"), components(schemas(ErrorResponse)))]
struct Document;

pub(crate) fn router(context: &Arc<Context>) -> Router {
    let versioned = OpenApiRouter::new()
        .routes(routes!(monitoring::overview))
        .routes(routes!(monitoring::history))
        .routes(routes!(permissions::permissions))
        .routes(routes!(cluster::list_members))
        .routes(routes!(destinations::list_queues))
        .routes(routes!(
            destinations::get_queue,
            destinations::create_queue,
            destinations::delete_queue
        ))
        .routes(routes!(destinations::pause_queue))
        .routes(routes!(destinations::resume_queue))
        .routes(routes!(destinations::list_topics))
        .routes(routes!(
            destinations::get_topic,
            destinations::create_topic,
            destinations::delete_topic
        ))
        .routes(routes!(destinations::list_subscriptions))
        .routes(routes!(destinations::delete_subscription))
        .routes(routes!(destinations::assign_subscription))
        .routes(routes!(browse::browse_queue, messaging::send))
        .routes(routes!(browse::browse_subscription))
        .routes(routes!(messaging::publish))
        .routes(routes!(messaging::receive))
        .routes(routes!(messaging::acknowledge_lease))
        .routes(routes!(messaging::release_lease))
        .routes(routes!(operations::purge_queue))
        .routes(routes!(operations::purge_subscription))
        .routes(routes!(operations::move_messages))
        .routes(routes!(operations::retry))
        .routes(routes!(operations::retry_edited))
        .routes(routes!(dead_letters::causes))
        .routes(routes!(schedules::list_scheduled))
        .routes(routes!(schedules::browse_scheduled))
        .routes(routes!(schedules::purge_scheduled))
        .routes(routes!(clients::list_connections))
        .routes(routes!(clients::close_connection))
        .routes(routes!(clients::list_consumers))
        .routes(routes!(clients::list_producers))
        .routes(routes!(mqtt::list_filters))
        .routes(routes!(mqtt::list_retained))
        .routes(routes!(quotas::list_quotas))
        .routes(routes!(transactions::list_transactions))
        .routes(routes!(transactions::commit_transaction))
        .routes(routes!(transactions::roll_back_transaction))
        .routes(routes!(transactions::forget_transaction))
        .routes(routes!(backup::backup))
        .routes(routes!(export::export))
        .routes(routes!(export::export_selection))
        .routes(routes!(import::import))
        .routes(routes!(import::import_declared));
    let (router, document) = OpenApiRouter::with_openapi(Document::openapi())
        .nest("/api/v1", versioned)
        .routes(routes!(metrics::metrics))
        .merge(OpenApiRouter::from(jolokia::router()))
        .route_layer(middleware::from_fn_with_state(
            Arc::clone(context),
            guard::authenticate,
        ))
        // The routes below are public.
        .routes(routes!(monitoring::health))
        .routes(routes!(monitoring::ready))
        .split_for_parts();
    let document = Arc::new(document);
    router
        .route(
            "/api/v1/openapi.json",
            get(move || std::future::ready(Json(with_common_parts(json!(*document))))),
        )
        .method_not_allowed_fallback(|method: Method, uri: Uri| async move {
            ApiError::new(
                StatusCode::METHOD_NOT_ALLOWED,
                format!("`{}` does not support {method}", uri.path()),
            )
        })
        .fallback(|uri: Uri| async move {
            ApiError::not_found(format!(
                "unknown path `{}`; see /api/v1/openapi.json",
                uri.path()
            ))
        })
        .layer(DefaultBodyLimit::max(MAX_REQUEST_BYTES))
        .with_state(Arc::clone(context))
}

/// Extends the OpenAPI document with the authentication scheme and the error response that all
/// operations share.
fn with_common_parts(mut document: Value) -> Value {
    document["components"]["securitySchemes"] = json!({
        "basic": { "type": "http", "scheme": "basic" },
        "bearer": { "type": "http", "scheme": "bearer" },
    });
    document["security"] = json!([{ "basic": [] }, { "bearer": [] }, {}]);
    let paths = document["paths"]
        .as_object_mut()
        .into_iter()
        .flat_map(|paths| paths.values_mut());
    for operation in paths
        .filter_map(Value::as_object_mut)
        .flat_map(|path| path.values_mut())
    {
        operation["responses"]["default"] = json!({
            "description": "The request failed.",
            "content": { "application/json": { "schema": { "$ref": "#/components/schemas/ErrorResponse" } } },
        });
    }
    document
}
