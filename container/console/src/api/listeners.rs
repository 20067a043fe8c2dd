//! The state of the listeners in this process.

use axum::extract::Path;
use axum::http::StatusCode;
use axum::{Extension, Json};
use corriere_container::listener_container::inspection::{PendingRetry, RecentFailure, WorkerActivity};
use corriere_container::listener_container::{ContainerState, DeliveryOutcome, ListenerContainer};
use serde_json::{Value, json};

use super::{ListenerPath, WithCaller, WithService};
use crate::counts::Counts;
use crate::error::ApiResult;
use crate::meters::millis;
use crate::service::Service;

/// The number of seconds that the list's small chart covers.
const TREND_POINTS: usize = 60;
/// The number of errors in a listener's summary. Its details have all that are remembered.
const LATEST_ERRORS: usize = 6;

pub(super) async fn list(Extension(service): WithService) -> Json<Vec<Value>> {
    let counts = service.counts().await;
    Json(service.registry.all().iter().map(|container| summary(&service, &counts, container)).collect())
}

pub(super) async fn show(
    Extension(service): WithService,
    Path(ListenerPath { listener: id }): Path<ListenerPath>,
) -> ApiResult<Json<Value>> {
    let counts = service.counts().await;
    let container = service.registry.get(&id)?;
    let (listener, settings) = (container.listener(), container.settings());
    let mut details = summary(&service, &counts, &container);
    let history = service.meters.lock().listener(&container).map(|meter| meter.history.clone());
    details["history"] = json!(history.unwrap_or_default());
    details["activities"] = container.worker_activities().iter().map(describe_worker).collect();
    details["retries"] = container.pending_retries().iter().map(describe_retry).collect();
    details["errors"] = container.recent_failures().iter().map(describe_failure).collect();
    details["settings"] = json!({
        "location": listener.location,
        "subscription": settings.subscription.name().map(|name| &**name),
        "selector": settings.selector.as_ref().map(ToString::to_string),
        "send_to": settings.send_to.as_ref().map(ToString::to_string),
        "ack": settings.acknowledge.to_string(),
        "concurrency": settings.concurrency.to_string(),
        "timeout_ms": settings.options.timeout.map(millis),
        "stall_threshold_ms": millis(settings.options.stall_threshold),
    });
    Ok(Json(details))
}

pub(super) async fn pause(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(ListenerPath { listener: id }): Path<ListenerPath>,
) -> ApiResult<StatusCode> {
    caller.audit(format!("pause listener `{id}`"));
    service.registry.pause(&id)?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn resume(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(ListenerPath { listener: id }): Path<ListenerPath>,
) -> ApiResult<StatusCode> {
    caller.audit(format!("resume listener `{id}`"));
    service.registry.resume(&id)?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) fn summary(service: &Service, counts: &Counts, container: &ListenerContainer) -> Value {
    let (listener, status) = (container.listener(), container.status());
    let (current, trend) = {
        let meters = service.meters.lock();
        let history = meters.listener(container).into_iter().flat_map(|meter| meter.history.iter().rev());
        let trend: Vec<_> = history.take(TREND_POINTS).map(|point| point.handled_per_s as f32).collect();
        (meters.current(container), trend)
    };
    json!({
        "id": listener.id,
        "saga": listener.saga,
        "is_job": container.settings().job.is_some(),
        "destination": container.settings().destination.to_string(),
        "state": state_name(status.state),
        "problem": status.problem(),
        "workers": status.workers,
        "busy": status.busy,
        "handled": status.handled,
        "failed": status.failed,
        "handled_per_s": current.handled_per_s,
        "failed_per_s": current.failed_per_s,
        "p50_ms": current.p50_ms,
        "p99_ms": current.p99_ms,
        "trend": trend.into_iter().rev().collect::<Vec<_>>(),
        "retrying": container.pending_retries().len(),
        "backlog": counts.of(listener.id).backlog,
        "dead_letters": counts.dead_letters_of(listener.id),
        "errors": container.recent_failures().iter().take(LATEST_ERRORS).map(describe_failure).collect::<Vec<_>>(),
    })
}

pub(super) fn state_name(state: ContainerState) -> &'static str {
    match state {
        ContainerState::Running => "running",
        ContainerState::Paused => "paused",
        ContainerState::Stopping => "stopping",
        _ => "stopped",
    }
}

fn describe_worker(activity: &WorkerActivity) -> Value {
    let message = activity.message.as_ref().map(|message| {
        json!({
            "id": message.id,
            "group": message.group.as_deref(),
            "attempt": message.attempt,
            "elapsed_ms": millis(message.elapsed),
            "is_settling": message.is_settling,
        })
    });
    json!({ "worker": activity.worker, "message": message })
}

fn describe_retry(retry: &PendingRetry) -> Value {
    json!({
        "message_id": retry.message_id,
        "attempt": retry.attempt,
        "error": retry.error,
        "failed_at": retry.failed_at.0,
        "due_at": retry.due_at.map(|time| time.0),
    })
}

fn describe_failure(failure: &RecentFailure) -> Value {
    let outcome = match failure.outcome {
        DeliveryOutcome::Redelivered | DeliveryOutcome::Stored => "retried",
        DeliveryOutcome::DeadLettered => "dead_lettered",
        DeliveryOutcome::Discarded => "discarded",
        DeliveryOutcome::Settled | DeliveryOutcome::FailedAfterSettling => "already_settled",
        _ => "unsettled",
    };
    json!({
        "at": failure.at.0,
        "message_id": failure.message_id,
        "attempt": failure.attempt,
        "outcome": outcome,
        "error": failure.error,
    })
}
