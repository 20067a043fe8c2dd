//! Health checks and broker-wide statistics.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use corriere_core::{Destination, DiscardReason};

use crate::context::{Caller, Context, missing};
use crate::error::ApiResult;
use crate::extract::{Json, Query};
use crate::model::{DestinationQuery, Health, Overview, Sample};

/// Checks that neither the broker nor the application has failed.
///
/// Use this endpoint as a liveness probe. It needs no credentials. A problem that a restart does
/// not solve, such as a full store, passes the check with the status `DEGRADED`.
#[utoipa::path(
    get, path = "/health", tag = "monitoring",
    responses((status = 200, body = Health), (status = 503, body = Health)),
)]
pub(super) async fn health(State(context): State<Arc<Context>>) -> (StatusCode, Json<Health>) {
    let is_live = context
        .application
        .as_ref()
        .is_none_or(|application| application.is_live());
    verdict(&context, is_live)
}

/// Checks that the broker and the application's listeners are able to process messages.
///
/// Use this endpoint as a readiness probe. It needs no credentials. A full store does not fail the
/// check, because consumers must still reach the broker to free space.
#[utoipa::path(
    get, path = "/ready", tag = "monitoring",
    responses((status = 200, body = Health), (status = 503, body = Health)),
)]
pub(super) async fn ready(State(context): State<Arc<Context>>) -> (StatusCode, Json<Health>) {
    let is_ready = match &context.application {
        Some(application) => application.is_ready().await,
        None => true,
    };
    verdict(&context, is_ready)
}

fn verdict(context: &Context, application_passes: bool) -> (StatusCode, Json<Health>) {
    let problems = context.problems();
    let ok = application_passes && !problems.iter().any(|it| it.is_fatal);
    let summaries = problems.iter().map(|it| it.summary.to_owned()).collect();
    (
        if ok {
            StatusCode::OK
        } else {
            StatusCode::SERVICE_UNAVAILABLE
        },
        Json(Health::new(ok, summaries)),
    )
}

/// Returns a summary of the broker.
#[utoipa::path(get, path = "/overview", tag = "monitoring", responses((status = 200, body = Overview)))]
pub(super) async fn overview(caller: Caller) -> Json<Overview> {
    let (context, status) = (&caller.context, caller.status());
    let storage = context.disk.read(&status).await;
    let mut overview = Overview {
        broker: context.broker.name().to_owned(),
        user: caller.principal.user().map(ToString::to_string),
        is_monitor: caller.principal.is_monitor(),
        is_admin: caller.principal.is_admin(),
        may_create: caller.principal.may_administer_any(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_seconds: context.started.elapsed().as_secs(),
        listen_urls: context.listen_urls.clone(),
        memory_used: status.memory_used,
        memory_limit: status.memory_limit,
        storage,
        problems: caller.problems(),
        subscriptions: caller.subscriptions().len(),
        scheduled: caller.schedules().iter().map(|it| it.messages).sum(),
        connections: status.connections,
        members: caller.members().len(),
        ..Overview::default()
    };
    if overview.is_monitor {
        overview.discarded = DiscardReason::ALL
            .iter()
            .map(|it| (it.to_string(), it.total()))
            .collect();
    }

    let history = context.history.lock();
    for status in &status.destinations {
        let rates = history.rates(&status.destination);
        overview.topics += usize::from(status.destination.is_topic());
        overview.queues += usize::from(!status.destination.is_topic());
        overview.consumers += status.consumers;
        overview.pending += status.stats.pending;
        overview.in_flight += status.stats.in_flight;
        if status.is_dead_letter_queue && !status.holds_suppressed_duplicates() {
            overview.dead_letters += status.stats.pending;
        }
        overview.rates.enqueued += rates.enqueued;
        overview.rates.acknowledged += rates.acknowledged;
    }
    Json(overview)
}

/// Returns the recent history of queue depth and message rates. Samples are two seconds apart and
/// cover at most the last 15 minutes.
#[utoipa::path(
    get, path = "/history", tag = "monitoring",
    params(DestinationQuery),
    responses((status = 200, body = Vec<Sample>)),
)]
pub(super) async fn history(
    caller: Caller,
    Query(query): Query<DestinationQuery>,
) -> ApiResult<Json<Vec<Sample>>> {
    let destination: Option<Destination> = query.destination.map(|it| it.parse()).transpose()?;
    match &destination {
        None => caller.require_monitor()?,
        Some(it) if caller.may_see(it) && caller.broker().counts(it).is_some() => {}
        Some(it) => return Err(missing(it)),
    }
    Ok(Json(
        caller
            .context
            .history
            .lock()
            .samples(destination.as_ref())
            .cloned()
            .collect(),
    ))
}
