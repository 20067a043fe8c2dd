//! The state of the listeners in all instances.

use std::cmp::Reverse;
use std::time::Duration;

use axum::extract::Path;
use axum::http::StatusCode;
use axum::{Extension, Json};
use corriere_container::internal::{
    ListenerContainerInspectionInternals, ListenerContainerInternals,
};
use corriere_container::listener_container::inspection::{RecentFailure, ScheduledRetry};
use corriere_container::listener_container::{
    ContainerState, DeliveryOutcome, HoldReason, ListenerContainer,
};
use corriere_container::service::Instance;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{ListenerPath, WithCaller, WithService};
use crate::counts::{Amount, Counts};
use crate::error::ApiResult;
use crate::instances::Instances;
use crate::meters::millis;
use crate::service::Service;

/// The number of seconds that the list's small chart covers.
const TREND_POINTS: usize = 60;
/// The number of errors in a listener's summary. The listener's details have all remembered errors.
const LATEST_ERRORS: usize = 6;
/// The number of pending retries that a container remembers.
const REMEMBERED_RETRIES: u64 = 200;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RunningId {
    id: String,
}

/// The figures of a listener, added up over the instances.
pub(super) struct Totals {
    workers: usize,
    pub(super) busy: usize,
    pub(super) handled: u64,
    pub(super) failed: u64,
    pub(super) handled_per_s: f64,
    pub(super) failed_per_s: f64,
    /// The highest median latency of any instance. `p99_ms` is the highest 99th percentile.
    p50_ms: Option<f64>,
    p99_ms: Option<f64>,
}

impl Totals {
    pub(super) fn of(
        service: &Service,
        instances: &Instances,
        container: &ListenerContainer,
    ) -> Self {
        let status = container.status();
        let current = service.meters.lock().current(container);
        let mut totals = Self {
            workers: status.workers,
            busy: status.busy,
            handled: status.handled,
            failed: status.failed,
            handled_per_s: current.handled_per_s,
            failed_per_s: current.failed_per_s,
            p50_ms: current.p50_ms,
            p99_ms: current.p99_ms,
        };

        for (_, other) in instances.others(container) {
            totals.workers += other.workers;
            totals.busy += other.busy;
            totals.handled += other.handled;
            totals.failed += other.failed;
            totals.handled_per_s += other.handled_per_s;
            totals.failed_per_s += other.failed_per_s;
            if let Some([median, p99]) = other.latency {
                totals.p50_ms = Some(millis(median).max(totals.p50_ms.unwrap_or(0.0)));
                totals.p99_ms = Some(millis(p99).max(totals.p99_ms.unwrap_or(0.0)));
            }
        }

        totals
    }
}

pub(super) async fn instances(Extension(service): WithService) -> Json<Vec<Instance>> {
    Json(service.instances().await.all.clone())
}

pub(super) async fn list(Extension(service): WithService) -> Json<Vec<Value>> {
    let counts = service.counts().await;
    let instances = service.instances().await;
    let containers = service.registry.all();
    Json(
        containers
            .iter()
            .map(|it| summary(&service, &counts, &instances, it))
            .collect(),
    )
}

pub(super) async fn show(
    Extension(service): WithService,
    Path(ListenerPath { listener: id }): Path<ListenerPath>,
) -> ApiResult<Json<Value>> {
    let counts = service.counts().await;
    let instances = service.instances().await;
    let container = service.registry.get(&id)?;
    let listener = container.listener();
    let settings = container.settings();

    let mut details = summary(&service, &counts, &instances, &container);
    let history = service
        .meters
        .lock()
        .listener(&container)
        .map(|meter| meter.history.clone());
    details["history"] = json!(history.unwrap_or_default());
    details["retries"] = container
        .scheduled_retries()
        .iter()
        .map(describe_retry)
        .collect();
    details["errors"] = json!(errors(&service, &instances, &container));
    details["settings"] = json!({
        "location": listener.location,
        "subscription": settings.subscription.name().map(|name| &**name),
        "selector": settings.selector.as_ref().map(ToString::to_string),
        "send_to": settings.send_to.as_ref().map(ToString::to_string),
        "ack": settings.acknowledge.to_string(),
        "concurrency": settings.concurrency.to_string(),
        "timeout_ms": settings.options.timeout.map(millis),
        "history_ms": settings.options.history.map(millis),
    });

    Ok(Json(details))
}

pub(super) async fn pause(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(ListenerPath { listener: id }): Path<ListenerPath>,
) -> ApiResult<StatusCode> {
    caller.audit(format!("pause listener `{id}`"));
    service
        .api
        .listener(&id)?
        .pause_as(caller.operator().unwrap_or("an operator with the token"))
        .await?;
    service.forget_instances().await;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn resume(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(ListenerPath { listener: id }): Path<ListenerPath>,
) -> ApiResult<StatusCode> {
    caller.audit(format!("resume listener `{id}`"));
    service.api.listener(&id)?.resume().await?;
    service.forget_instances().await;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn cancel(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(ListenerPath { listener }): Path<ListenerPath>,
    Json(RunningId { id }): Json<RunningId>,
) -> ApiResult<Json<Value>> {
    caller.audit(format!(
        "cancel the handler of message `{id}` in listener `{listener}`"
    ));
    service.api.listener(&listener)?.cancel(&id).await?;
    service.forget_instances().await;

    let notice = "The handler was cancelled. Statements outside its inbox or saga, statements on \
                  SQLite and tasks that it has spawned continue.";
    Ok(Json(json!({ "notice": notice })))
}

pub(super) fn summary(
    service: &Service,
    counts: &Counts,
    instances: &Instances,
    container: &ListenerContainer,
) -> Value {
    let listener = container.listener();
    let totals = Totals::of(service, instances, container);
    let count = counts.of(listener.id);
    let trend: Vec<_> = {
        let meters = service.meters.lock();
        let history = meters
            .listener(container)
            .into_iter()
            .flat_map(|meter| meter.history.iter().rev());
        history
            .take(TREND_POINTS)
            .map(|point| point.handled_per_s as f32)
            .collect()
    };

    json!({
        "id": listener.id,
        "saga": listener.saga,
        "is_job": container.settings().job.is_some(),
        "destination": container.settings().destination.to_string(),
        "state": state_name(instances.state(container)),
        "runs_here": container.status().state != ContainerState::Stopped,
        "runs_elsewhere": instances.runs_elsewhere(container),
        "problem": instances.problem_of(container),
        "holds": holds(service, instances, container),
        "limits": limits(container),
        "workers": totals.workers,
        "busy": totals.busy,
        "handled": totals.handled,
        "failed": totals.failed,
        "handled_per_s": totals.handled_per_s,
        "failed_per_s": totals.failed_per_s,
        "p50_ms": totals.p50_ms,
        "p99_ms": totals.p99_ms,
        "trend": trend.into_iter().rev().collect::<Vec<_>>(),
        "retrying": retrying(count.retrying, instances, container),
        "running": running(service, instances, container),
        "stall_threshold_ms": millis(container.settings().options.stall_threshold),
        "queue": count.queue,
        "backlog": count.backlog,
        "dead_letters": counts.dead_letters_of(listener.id),
        "errors": errors(service, instances, container).into_iter().take(LATEST_ERRORS).collect::<Vec<_>>(),
    })
}

fn limits(container: &ListenerContainer) -> Value {
    let options = &container.settings().options;
    let rate_limit = options.rate_limit.map(
        |it| json!({ "messages": it.messages, "per_ms": millis(it.per), "shared": it.shared }),
    );
    let breaker = options
        .circuit_breaker
        .map(|it| json!({ "failures": it.failures, "open_for_ms": millis(it.open_for) }));
    json!({ "rate_limit": rate_limit, "shared_concurrency": options.shared_concurrency, "circuit_breaker": breaker })
}

/// Returns the reasons why the listener is held back.
///
/// If the listener is paused, the pause is the only entry. Otherwise there is one entry for each
/// instance in which the listener is held back.
pub(super) fn holds(
    service: &Service,
    instances: &Instances,
    container: &ListenerContainer,
) -> Vec<Value> {
    let own = container.status().hold;
    if let Some(pause) = own
        .as_ref()
        .filter(|hold| hold.reason == HoldReason::Paused)
        .or(instances.pause_of(container))
    {
        return vec![json!(pause)];
    }

    let others = instances
        .others(container)
        .into_iter()
        .map(|(instance, listener)| (instance, &listener.hold));
    let mut holds = Vec::new();
    for (instance, hold) in [(service.instance.as_str(), &own)]
        .into_iter()
        .chain(others)
    {
        if let Some(hold) = hold {
            let mut described = json!(hold);
            described["instance"] = json!(instance);
            holds.push(described);
        }
    }

    holds
}

/// Returns the number of a listener's retries.
///
/// The `stored` count is used if it is complete or above zero. Otherwise the result is the number
/// of retries that this process knows about.
fn retrying(
    stored: Option<Amount>,
    instances: &Instances,
    container: &ListenerContainer,
) -> Amount {
    if let Some(stored) = stored
        && (stored.is_complete || stored.count > 0)
    {
        return stored;
    }
    let count = container.scheduled_retries().len() as u64;
    let runs_only_here =
        container.status().state != ContainerState::Stopped && !instances.runs_elsewhere(container);
    Amount {
        count,
        is_complete: runs_only_here && count < REMEMBERED_RETRIES,
        is_shared: false,
    }
}

pub(super) fn state_name(state: ContainerState) -> &'static str {
    match state {
        ContainerState::Running => "running",
        ContainerState::Paused => "paused",
        ContainerState::Stopping => "stopping",
        _ => "stopped",
    }
}

fn running(service: &Service, instances: &Instances, container: &ListenerContainer) -> Vec<Value> {
    let mut running = Vec::new();
    let mut add =
        |instance: &str, id: Option<&str>, group: Option<&str>, attempt: u32, elapsed: Duration| {
            running.push(json!({
                "instance": instance,
                "id": id,
                "group": group,
                "attempt": attempt,
                "elapsed_ms": millis(elapsed),
            }));
        };

    for it in container
        .worker_activities()
        .into_iter()
        .filter_map(|worker| worker.message)
    {
        add(
            &service.instance,
            it.id.as_deref(),
            it.group.as_deref(),
            it.attempt,
            it.elapsed,
        );
    }
    for (instance, listener) in instances.others(container) {
        for it in &listener.running {
            add(
                instance,
                it.id.as_deref(),
                it.group.as_deref(),
                it.attempt,
                it.elapsed,
            );
        }
    }

    running
}

/// Returns the errors of all instances, newest first.
fn errors(service: &Service, instances: &Instances, container: &ListenerContainer) -> Vec<Value> {
    let mut errors = Vec::from_iter(
        container
            .recent_failures()
            .iter()
            .map(|it| describe_failure(&service.instance, it)),
    );
    for (instance, listener) in instances.others(container) {
        for error in &listener.errors {
            let mut described = json!(error);
            described["instance"] = json!(instance);
            errors.push(described);
        }
    }
    errors.sort_by_key(|error| Reverse(error["at"].as_u64()));
    errors
}

fn describe_retry(retry: &ScheduledRetry) -> Value {
    json!({
        "message_id": retry.message_id,
        "attempt": retry.attempt,
        "error": retry.error,
        "failed_at": retry.failed_at.0,
        "due_at": retry.due_at.map(|time| time.0),
    })
}

fn describe_failure(instance: &str, failure: &RecentFailure) -> Value {
    let outcome = match failure.outcome {
        DeliveryOutcome::Redelivered | DeliveryOutcome::Stored => "retried",
        DeliveryOutcome::DeadLettered => "dead_lettered",
        DeliveryOutcome::Discarded => "discarded",
        DeliveryOutcome::Settled | DeliveryOutcome::FailedAfterSettling => "already_settled",
        _ => "unsettled",
    };
    json!({
        "instance": instance,
        "at": failure.at.0,
        "message_id": failure.message_id,
        "attempt": failure.attempt,
        "outcome": outcome,
        "error": failure.error,
    })
}
