//! The routes below `/api/v1`. The guide's chapter on the console lists them.
//!
//! Times are milliseconds since the Unix epoch, and durations name their unit.

mod dead_letters;
mod flow;
mod jobs;
mod listeners;
mod messages;
#[cfg(feature = "sql")]
mod outbox;
mod overview;
#[cfg(feature = "sql")]
mod sagas;

use std::sync::Arc;

use axum::Router;
use axum::routing::{get, post};
use serde::Deserialize;

use crate::error::ApiError;

/// The extractors of what the guard adds to each request.
type WithService = axum::Extension<Arc<crate::service::Service>>;
type WithCaller = axum::Extension<crate::access::Caller>;

/// Parameters are extracted by name, because the prefix under which the console is mounted can have its own.
#[derive(Deserialize)]
struct ListenerPath {
    listener: String,
}

pub(crate) fn routes() -> Router {
    let router = Router::new()
        .route("/overview", get(overview::overview))
        .route("/flow", get(flow::flow))
        .route("/flow/mermaid", get(flow::mermaid))
        .route("/listeners", get(listeners::list))
        .route("/listeners/{listener}", get(listeners::show))
        .route("/listeners/{listener}/pause", post(listeners::pause))
        .route("/listeners/{listener}/resume", post(listeners::resume))
        .route("/listeners/{listener}/cancel", post(listeners::cancel))
        .route("/instances", get(listeners::instances))
        .route("/messages", get(messages::queues))
        .route("/messages/{state}", get(messages::list))
        .route("/messages/{state}/message", get(messages::show))
        .route("/messages/{state}/run-now", post(messages::run_now))
        .route("/messages/{state}/delete", post(messages::delete))
        .route("/messages/{state}/purge", post(messages::purge))
        .route("/dead-letters", get(dead_letters::list))
        .route("/dead-letters/{listener}/causes", get(dead_letters::causes))
        .route("/dead-letters/{listener}/letters", get(dead_letters::letters))
        .route("/dead-letters/{listener}/search", get(dead_letters::search))
        .route("/dead-letters/{listener}/letter", get(dead_letters::letter))
        .route("/dead-letters/{listener}/file", get(dead_letters::file))
        .route("/dead-letters/{listener}/retry", post(dead_letters::retry))
        .route("/dead-letters/{listener}/retry-edited", post(dead_letters::retry_edited))
        .route("/dead-letters/{listener}/discard", post(dead_letters::discard))
        .route("/tasks/{task}", get(dead_letters::task))
        .route("/tasks/{task}/stop", post(dead_letters::stop_task))
        .route("/jobs", get(jobs::list))
        .route("/jobs/{listener}/run", post(jobs::run));
    #[cfg(feature = "sql")]
    let router = router
        .route("/sagas", get(sagas::counts))
        .route("/sagas/{saga}/instances", get(sagas::list))
        .route("/sagas/{saga}/instance", get(sagas::show))
        .route("/sagas/{saga}/retry", post(sagas::retry))
        .route("/sagas/{saga}/abort", post(sagas::abort))
        .route("/outbox", get(outbox::list))
        .route("/outbox/{data_source}/rows/{row}", get(outbox::message))
        .route("/outbox/{data_source}/rows/{row}/retry", post(outbox::retry))
        .route("/outbox/{data_source}/rows/{row}/discard", post(outbox::discard));
    router.fallback(async || ApiError::not_found("the console's API has no such path"))
}
