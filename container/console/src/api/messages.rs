//! The messages in the service's queues. A queue's name and a message's id can be any text, so neither is a part of the path.

use std::time::Duration;

use axum::extract::{Path, Query};
use axum::http::StatusCode;
use axum::{Extension, Json};
use corriere_container::dead_letters::is_found_by;
use corriere_container::messages::{MessagesError, Operation, QueueSummary, QueuedMessage, State};
use corriere_core::Message;
use corriere_json::MessageData;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{WithCaller, WithService};
use crate::error::{ApiError, ApiResult};
use crate::service::Service;
use crate::view::{SEARCHED_VIEWS, Viewer, preview};

const PAGE_MESSAGES: usize = 25;
/// How long a request waits for its purge, which then continues by itself.
const PURGE_WAIT: Duration = Duration::from_secs(20);

#[derive(Deserialize)]
pub(super) struct StatePath {
    state: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PageQuery {
    queue: String,
    search: Option<String>,
    cursor: Option<String>,
    limit: Option<usize>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct OneMessage {
    queue: String,
    id: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct OneQueue {
    queue: String,
}

pub(super) async fn queues(Extension(service): WithService) -> ApiResult<Json<Vec<Value>>> {
    Ok(Json(service.messages.queues().await?.iter().map(describe_queue).collect()))
}

pub(super) async fn list(
    Extension(service): WithService,
    Path(path): Path<StatePath>,
    Query(PageQuery { queue, search, cursor, limit }): Query<PageQuery>,
) -> ApiResult<Json<Value>> {
    let viewer = viewer_of(&service, &queue).await?;
    // A search of the stored bytes would miss decoded values, and confirm a guess at a redacted one.
    let (in_store, in_views, limit) = match search.as_deref() {
        Some(text) if !viewer.is_verbatim() => (None, Some(text), SEARCHED_VIEWS),
        text => (text, None, limit.unwrap_or(PAGE_MESSAGES)),
    };
    let page = service.messages.list(&queue, path.parse()?, in_store, cursor.as_deref(), limit).await?;
    let mut messages = Vec::new();
    for queued in &page.messages {
        let view = viewer.view(&queued.message).await;
        if in_views.is_none_or(|text| is_found_by(&view, text)) {
            messages.push(describe_message(queued, &view));
        }
    }
    Ok(Json(json!({ "messages": messages, "examined": page.examined, "next": page.next })))
}

pub(super) async fn show(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(path): Path<StatePath>,
    Query(OneMessage { queue, id }): Query<OneMessage>,
) -> ApiResult<Json<Value>> {
    let queued = service.messages.get(&queue, path.parse()?, &id).await?;
    caller.audit(format!("view message `{id}` of `{queue}`"));
    let viewer = viewer_of(&service, &queue).await?;
    let view = viewer.view(&queued.message).await;
    let mut described = describe_message(&queued, &view);
    described["message"] = json!(MessageData::from(&view));
    Ok(Json(described))
}

pub(super) async fn run_now(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(path): Path<StatePath>,
    Json(OneMessage { queue, id }): Json<OneMessage>,
) -> ApiResult<StatusCode> {
    caller.audit(format!("run message `{id}` of `{queue}` now"));
    service.messages.run_now(&queue, path.parse()?, &id).await?;
    service.counter.invalidate();
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn delete(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(path): Path<StatePath>,
    Json(OneMessage { queue, id }): Json<OneMessage>,
) -> ApiResult<StatusCode> {
    caller.audit(format!("delete message `{id}` of `{queue}`"));
    service.messages.delete(&queue, path.parse()?, &id).await?;
    service.counter.invalidate();
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn purge(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(path): Path<StatePath>,
    Json(OneQueue { queue }): Json<OneQueue>,
) -> ApiResult<(StatusCode, Json<Value>)> {
    caller.audit(format!("purge the {} messages of `{queue}`", path.state));
    let (messages, state) = (service.messages.clone(), path.parse()?);
    // A long purge must not end halfway when its request times out.
    let purge = service.runtime.spawn(async move { messages.purge(&queue, state).await });
    let Ok(ended) = tokio::time::timeout(PURGE_WAIT, purge).await else {
        return Ok((StatusCode::ACCEPTED, Json(json!({ "deleted": null }))));
    };
    let deleted = ended.map_err(ApiError::unavailable)??;
    service.counter.invalidate();
    Ok((StatusCode::OK, Json(json!({ "deleted": deleted }))))
}

async fn viewer_of<'a>(service: &'a Service, name: &str) -> ApiResult<Viewer<'a>> {
    let queues = service.messages.queues().await?;
    let queue = queues.iter().find(|queue| queue.name == name);
    Ok(service.viewer(queue.and_then(|queue| queue.listeners.first().copied())))
}

impl StatePath {
    fn parse(&self) -> ApiResult<State> {
        State::ALL.into_iter().find(|state| state.name() == self.state).ok_or_else(|| {
            let known = State::ALL.map(State::name).join("`, `");
            ApiError::not_found(format!("unknown state `{}`; expected one of `{known}`", self.state))
        })
    }
}

impl From<MessagesError> for ApiError {
    fn from(error: MessagesError) -> Self {
        match error {
            MessagesError::UnknownQueue { .. } | MessagesError::UnknownMessage { .. } => {
                Self::not_found(error)
            }
            MessagesError::Invalid { .. } => Self::bad_request(error),
            MessagesError::Refused { .. } => Self::conflict(error),
            _ => Self::unavailable(error),
        }
    }
}

fn describe_queue(queue: &QueueSummary) -> Value {
    let mut described = json!({
        "name": queue.name,
        "listeners": queue.listeners,
        "is_unconsumed": queue.is_unconsumed,
        "has_dead_letters": queue.has_dead_letters,
        "advice": queue.advice,
    });
    for state in State::ALL {
        let count = queue.count(state);
        described[state.name()] = json!({
            "amount": count.as_ref().map(|it| json!({ "count": it.messages, "is_complete": it.is_complete })),
            "oldest_seconds": count.and_then(|it| it.oldest).map(|age| age.as_secs()),
            "can_list": queue.allows(state, Operation::List),
            "can_run_now": queue.allows(state, Operation::RunNow),
            "can_delete": queue.allows(state, Operation::Delete),
            "can_purge": queue.allows(state, Operation::Purge),
        });
    }
    described
}

fn describe_message(queued: &QueuedMessage, view: &Message) -> Value {
    json!({
        "id": queued.id,
        "message_id": view.headers().jms_message_id(),
        "group": view.group_id(),
        "attempts": queued.attempts,
        "last_error": queued.last_error,
        "enqueued_at": queued.enqueued_at.map(|time| time.0),
        "due_at": queued.due_at.map(|time| time.0),
        "preview": preview(view.body()),
    })
}
