//! The summary that every page polls.

use axum::{Extension, Json};
use corriere_container::internal::{ListenerContainerInternals, ServiceInternals};
use corriere_container::listener_container::ListenerContainer;
use corriere_container::observability::HealthStatus;
use serde_json::{Value, json};

use super::{WithCaller, WithService};
use crate::instances::Instances;

/// The maximum number of listener problems that the overview describes. The number is limited
/// because every listener has a problem during an outage.
const MAX_PROBLEMS: usize = 3;

pub(super) async fn overview(
    Extension(service): WithService,
    Extension(caller): WithCaller,
) -> Json<Value> {
    let containers = service.registry.all();
    let counts = service.counts().await;
    let jobs: Vec<_> = containers
        .iter()
        .filter_map(|it| Some(it.settings().job.as_ref()?.status()))
        .collect();
    let instances = service.instances().await;

    let mut problems = problems(&instances, &containers);
    if let Some(problem) = &instances.problem {
        problems.insert(
            0,
            format!("The figures of other instances are missing: {problem}"),
        );
    }
    if let Some(broker) = service.health.liveness().components.remove("broker")
        && broker.status != HealthStatus::Up
        && let Some(detail) = broker.detail
    {
        problems.insert(0, format!("Embedded broker: {detail}"));
    }
    if service.is_stopping() {
        problems.insert(0, "The application is stopping.".to_owned());
    }

    #[cfg(feature = "sql")]
    let sagas = super::sagas::summary(&service);
    #[cfg(feature = "sql")]
    let outboxes = super::outbox::summary(&service);
    #[cfg(not(feature = "sql"))]
    let sagas = Vec::<Value>::new();
    #[cfg(not(feature = "sql"))]
    let outboxes = Vec::<Value>::new();

    Json(json!({
        "service": service.name,
        "instance": service.instance,
        "is_shared": service.api.is_shared(),
        "version": env!("CARGO_PKG_VERSION"),
        "now": service.clock.now().0,
        "uptime_seconds": service.started_at.elapsed().as_secs(),
        "operator": caller.operator(),
        "has_token": caller.has_token(),
        "read_only": caller.is_read_only,
        "may_send": caller.may_send,
        "listeners": containers.len(),
        "has_history": containers.iter().any(|it| it.settings().options.history.is_some()),
        "dead_letters": counts.total_dead_letters(),
        "jobs": jobs.len(),
        "failing_jobs": jobs.iter().filter(|job| job.is_failing || job.problem.is_some()).count(),
        "saga_types": sagas,
        "outboxes": outboxes,
        "actions": service.api.actions(&instances.all),
        "problems": problems,
    }))
}

fn problems(instances: &Instances, containers: &[ListenerContainer]) -> Vec<String> {
    let describe = |it: &ListenerContainer| {
        Some(format!(
            "{}: {}",
            it.listener().id,
            instances.problem_of(it)?
        ))
    };
    let mut problems: Vec<_> = containers.iter().filter_map(describe).collect();
    if problems.len() > MAX_PROBLEMS + 1 {
        let others = problems.split_off(MAX_PROBLEMS).len();
        problems.push(format!("{others} more listeners have a problem."));
    }
    problems
}
