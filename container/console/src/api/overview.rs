//! The summary that every page polls.

use axum::{Extension, Json};
use corriere_container::listener_container::ListenerContainer;
use corriere_container::service::ActionsOfService;
use serde_json::{Value, json};

use super::{WithCaller, WithService};
use crate::fleet::Fleet;

/// The number of problems that are spelled out. An outage gives every listener one.
const MAX_PROBLEMS: usize = 3;

pub(super) async fn overview(Extension(service): WithService, Extension(caller): WithCaller) -> Json<Value> {
    let (containers, counts) = (service.registry.all(), service.counts().await);
    let jobs: Vec<_> =
        containers.iter().filter_map(|it| Some(it.settings().job.as_ref()?.status())).collect();
    let fleet = service.fleet().await;
    let mut problems = problems(&fleet, &containers);
    if let Some(problem) = &fleet.problem {
        problems.insert(0, format!("The figures of other instances are missing: {problem}"));
    }
    if service.is_stopping() {
        problems.insert(0, "The application is stopping.".to_owned());
    }
    #[cfg(feature = "sql")]
    let (sagas, outboxes) = (super::sagas::summary(&service), super::outbox::summary(&service));
    #[cfg(not(feature = "sql"))]
    let (sagas, outboxes) = (Vec::<Value>::new(), Vec::<Value>::new());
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
        "dead_letters": counts.total_dead_letters(),
        "jobs": jobs.len(),
        "failing_jobs": jobs.iter().filter(|job| job.is_failing || job.problem.is_some()).count(),
        "saga_types": sagas,
        "outboxes": outboxes,
        "actions": service.api.actions(&fleet.instances),
        "problems": problems,
    }))
}

fn problems(fleet: &Fleet, containers: &[ListenerContainer]) -> Vec<String> {
    let describe = |it: &ListenerContainer| Some(format!("{}: {}", it.listener().id, fleet.problem_of(it)?));
    let mut problems: Vec<_> = containers.iter().filter_map(describe).collect();
    if problems.len() > MAX_PROBLEMS + 1 {
        let others = problems.split_off(MAX_PROBLEMS).len();
        problems.push(format!("{others} more listeners have a problem."));
    }
    problems
}
