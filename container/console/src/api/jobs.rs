//! Lists the recurring jobs, and starts extra runs.

use std::time::Duration;

use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::job::{Job, RunResult};
use corriere_container::listener_container::{
    ContainerSettings, ContainerState, ListenerContainer,
};
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::{AcknowledgeMode, Body, Message, SendOptions};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::listeners::{Totals, holds, state_name};
use super::{ListenerPath, WithCaller, WithService};
use crate::error::{ApiError, ApiResult};
use crate::meters::millis;
use crate::service::Service;

/// How long the page waits for a job's store, before it shows what this process last saw.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn list(Extension(service): WithService) -> Json<Vec<Value>> {
    let containers = service.registry.all();
    let mut descriptions = Vec::new();
    for container in &containers {
        if let Some(job) = &container.settings().job {
            descriptions.push(describe(&service, container, job));
        }
    }
    Json(join_all(descriptions).await)
}

async fn describe(service: &Service, container: &ListenerContainer, job: &Job) -> Value {
    let refreshed = tokio::time::timeout(REFRESH_TIMEOUT, job.refresh()).await;
    let outage = refreshed
        .ok()
        .and_then(Result::err)
        .map(|error| error.to_string());
    let instances = service.instances().await;
    let status = job.status();

    json!({
        "id": container.listener().id,
        "schedule": job.schedule_text(),
        "state": state_name(instances.state(container)),
        "holds": holds(service, &instances, container),
        "is_running": status.is_running || Totals::of(service, &instances, container).busy > 0,
        "is_failing": status.is_failing,
        "problem": status.problem.or(outage),
        "last_run": status.last_run.map(|time| time.0),
        "next_run": status.next_run.map(|time| time.0),
        "last_success": status.last_success.map(|time| time.0),
        "last_result": status.last_result.as_ref().map(describe_result),
    })
}

fn describe_result(result: &RunResult) -> Value {
    json!({ "at": result.at.0, "elapsed_ms": millis(result.elapsed), "error": result.error })
}

/// Starts an extra run, in whichever process receives it. The schedule does not change.
///
/// If no process can start the run now, the answer says what the run waits for.
pub(super) async fn run(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(ListenerPath { listener: id }): Path<ListenerPath>,
) -> ApiResult<Response> {
    let container = service.registry.get(&id)?;
    if container.settings().job.is_none() {
        return Err(ApiError::not_found(format!("listener `{id}` is not a job")));
    }

    caller.audit(format!("run job `{id}`"));
    send_trigger(container.settings())
        .await
        .map_err(|error| ApiError::unavailable(format!("cannot start job `{id}`: {error}")))?;

    let notice = match service.instances().await.state(&container) {
        ContainerState::Running => return Ok(StatusCode::NO_CONTENT.into_response()),
        ContainerState::Paused => {
            format!("Job `{id}` is paused. The run waits until you resume the job.")
        }
        _ => format!("Job `{id}` runs in no known instance. The run waits until one starts it."),
    };
    Ok((StatusCode::ACCEPTED, Json(json!({ "notice": notice }))).into_response())
}

async fn send_trigger(settings: &ContainerSettings) -> Result<(), corriere_core::JmsError> {
    // Only one connection at a time can use a client id, so this connection must not take the
    // listener's id.
    let connection = settings
        .factory
        .clone()
        .without_client_id()
        .create_connection()
        .await?;
    let session = connection.create_session(AcknowledgeMode::Auto).await?;
    let options = SendOptions::default().with_synchronous(true);
    session
        .send(&settings.destination, &Message::new(Body::Empty), &options)
        .await?;
    connection.close().await
}
