//! Lists, retries and discards the dead letters of the listeners.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Query};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use corriere_container::dead_letters::{
    Access, Action, CauseGroup, DeadLetter, DeadLetterError, Edit, Selection, Summary, is_found_by,
};
use corriere_core::{Body, Message};
use corriere_json::{BodyData, DeadLetterFile, MessageData, TypedValue};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{ListenerPath, WithCaller, WithService};
use crate::access::Caller;
use crate::error::{ApiError, ApiResult};
use crate::service::Service;
use crate::tasks::{Order, State, Task, TaskStatus};
use crate::view::{SEARCHED_VIEWS, preview};

const PAGE_LETTERS: usize = 25;
/// How long a request waits for its action, before it answers with the progress so far.
const ACTION_WAIT: Duration = Duration::from_secs(1);

type TaskResponse = ApiResult<(StatusCode, Json<TaskStatus>)>;

#[derive(Deserialize)]
pub(super) struct TaskPath {
    task: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PageQuery {
    cause: Option<String>,
    cursor: Option<String>,
    limit: Option<usize>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SearchQuery {
    search: String,
    cursor: Option<String>,
}

/// An id can be any text, so it cannot be a part of the path.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LetterId {
    id: String,
}

/// The letters of an action. An empty object selects none, so that a script's mistake cannot discard them all.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Filter {
    #[serde(default)]
    all: bool,
    cause: Option<String>,
    ids: Option<Vec<String>>,
    limit: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EditRequest {
    id: String,
    body: Option<BodyData>,
    #[serde(default)]
    set_properties: BTreeMap<String, TypedValue>,
    #[serde(default)]
    remove_properties: Vec<String>,
}

/// Returns the latest summary of each listener, which can be a minute old if it has very many letters.
pub(super) async fn list(Extension(service): WithService) -> Json<Vec<Value>> {
    let counts = service.counts().await;
    let describe = |listener: &str| match counts.of(listener).summary.as_deref() {
        Some(Ok(summary)) => {
            let mut described = describe_summary(listener, summary);
            described["is_shared"] = json!(counts.dead_letters_of(listener).is_some_and(|it| it.is_shared));
            described
        }
        Some(Err(error)) => json!({ "listener": listener, "error": error }),
        None => json!({ "listener": listener }),
    };
    Json(service.registry.all().iter().map(|container| describe(container.listener().id)).collect())
}

/// Counts and groups the letters of one listener afresh.
pub(super) async fn causes(
    Extension(service): WithService,
    Path(ListenerPath { listener }): Path<ListenerPath>,
) -> ApiResult<Json<Value>> {
    let summary = service.dead_letters.summary(&listener).await?;
    Ok(Json(describe_summary(&listener, &summary)))
}

pub(super) async fn letters(
    Extension(service): WithService,
    Path(ListenerPath { listener }): Path<ListenerPath>,
    Query(PageQuery { cause, cursor, limit }): Query<PageQuery>,
) -> ApiResult<Json<Value>> {
    let limit = limit.unwrap_or(PAGE_LETTERS);
    let page = service.dead_letters.list(&listener, cause.as_deref(), cursor.as_deref(), limit).await?;
    let viewer = service.viewer(Some(listener.as_str()));
    let mut letters = Vec::new();
    for letter in &page.letters {
        letters.push(describe_letter(letter, &viewer.view(&letter.message).await));
    }
    Ok(Json(json!({ "letters": letters, "next": page.next })))
}

/// Searches what the operator sees, so that a result cannot confirm a guess at a redacted value.
pub(super) async fn search(
    Extension(service): WithService,
    Path(ListenerPath { listener }): Path<ListenerPath>,
    Query(SearchQuery { search, cursor }): Query<SearchQuery>,
) -> ApiResult<Json<Value>> {
    let page = service.dead_letters.list(&listener, None, cursor.as_deref(), SEARCHED_VIEWS).await?;
    let viewer = service.viewer(Some(listener.as_str()));
    let mut letters = Vec::new();
    for letter in &page.letters {
        let view = viewer.view(&letter.message).await;
        if is_found_by(&view, &search) {
            letters.push(describe_letter(letter, &view));
        }
    }
    Ok(Json(json!({ "letters": letters, "examined": page.examined, "next": page.next })))
}

pub(super) async fn letter(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(ListenerPath { listener }): Path<ListenerPath>,
    Query(LetterId { id }): Query<LetterId>,
) -> ApiResult<Json<Value>> {
    let letter = service.dead_letters.get(&listener, &id).await?;
    caller.audit(format!("view the dead letter `{id}` of listener `{listener}`"));
    let view = service.viewer(Some(listener.as_str())).view(&letter.message).await;
    let mut described = describe_letter(&letter, &view);
    described["is_body_verbatim"] = json!(view.body() == letter.message.body());
    described["message"] = json!(MessageData::from(&view));
    Ok(Json(described))
}

/// Returns a letter as the file that the test kit's `replay` reads.
pub(super) async fn file(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(ListenerPath { listener }): Path<ListenerPath>,
    Query(LetterId { id }): Query<LetterId>,
) -> ApiResult<impl IntoResponse> {
    let DeadLetter { cause, message, .. } = service.dead_letters.get(&listener, &id).await?;
    caller.audit(format!("download the dead letter `{id}` of listener `{listener}`"));
    let view = service.viewer(Some(listener.as_str())).view(&message).await;
    let file = DeadLetterFile { listener, cause, message: MessageData::from(&view) };
    let text = serde_json::to_string_pretty(&file).map_err(ApiError::unavailable)?;
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (header::CONTENT_DISPOSITION, "attachment; filename=\"dead-letter.json\""),
    ];
    Ok((headers, text + "\n"))
}

pub(super) async fn retry(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(ListenerPath { listener }): Path<ListenerPath>,
    Json(filter): Json<Filter>,
) -> TaskResponse {
    let action = service.dead_letters.retry(&listener, filter.selection()?);
    caller.audit(format!("retry {} of listener `{listener}`", filter.describe()));
    let order = filter.into_order("retry", listener, &service);
    begin(&service, caller, order, action).await
}

pub(super) async fn discard(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(ListenerPath { listener }): Path<ListenerPath>,
    Json(filter): Json<Filter>,
) -> TaskResponse {
    let action = service.dead_letters.discard(&listener, filter.selection()?);
    caller.audit(format!("discard {} of listener `{listener}`", filter.describe()));
    let order = filter.into_order("discard", listener, &service);
    begin(&service, caller, order, action).await
}

pub(super) async fn retry_edited(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(ListenerPath { listener }): Path<ListenerPath>,
    Json(request): Json<EditRequest>,
) -> TaskResponse {
    let mut edit = Edit::default();
    if let Some(body) = request.body {
        edit = edit.body(Body::try_from(body).map_err(ApiError::bad_request)?);
        let original = service.dead_letters.get(&listener, &request.id).await?.message;
        let view = service.viewer(Some(listener.as_str())).view(&original).await;
        if view.body() != original.body() {
            return Err(ApiError::conflict(
                "the body is shown redacted or decoded, so only the properties can be edited",
            ));
        }
    }
    for name in &request.remove_properties {
        edit = edit.remove_property(name);
    }
    for (name, TypedValue(value)) in request.set_properties {
        edit = edit.set_property(&name, value);
    }
    caller.audit(format!("edit and retry the dead letter `{}` of listener `{listener}`", request.id));
    let action = service.dead_letters.retry_edited(&listener, &request.id, edit);
    begin(&service, caller, Order { action: "retry", listener, cause: None, total: Some(1) }, action).await
}

pub(super) async fn task(
    Extension(service): WithService,
    Path(TaskPath { task: id }): Path<TaskPath>,
) -> ApiResult<Json<TaskStatus>> {
    Ok(Json(service.tasks.get(id)?.status()))
}

/// Ends a task after the handlers that are running. The other letters stay.
pub(super) async fn stop_task(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(TaskPath { task: id }): Path<TaskPath>,
) -> TaskResponse {
    let task = service.tasks.get(id)?;
    caller.audit(format!("stop task {id}"));
    task.stop.cancel();
    respond(&task).await
}

async fn begin(service: &Arc<Service>, caller: Caller, order: Order, action: Action) -> TaskResponse {
    if service.is_stopping() {
        return Err(ApiError::unavailable("the application is stopping"));
    }
    let task = service.tasks.add(order);
    // The action ends by itself when the application stops, and its result must still be logged.
    service.runtime.spawn(run(Arc::clone(service), caller, Arc::clone(&task), action));
    respond(&task).await
}

async fn run(service: Arc<Service>, caller: Caller, task: Arc<Task>, action: Action) {
    let reporter = Arc::clone(&task);
    let action = action.on_progress(move |progress| *reporter.progress.lock() = progress);
    let state = match action.stop_on(task.stop.clone().cancelled_owned()).await {
        Ok(progress) => {
            *task.progress.lock() = progress;
            let is_interrupted = task.stop.is_cancelled() || service.is_stopping();
            if is_interrupted && !progress.is_complete { State::Stopped } else { State::Done }
        }
        Err(error) => State::Failed(error.into()),
    };
    service.counter.invalidate();
    task.state.send_replace(state);
    let TaskStatus { id, state, handled, failed, discarded, .. } = task.status();
    caller
        .audit(format!("task {id} {state}: {handled} handled, {failed} failed again, {discarded} discarded"));
}

/// Answers with the task's result if it ends at once, and otherwise with status 202.
async fn respond(task: &Task) -> TaskResponse {
    let mut state = task.state.subscribe();
    _ = tokio::time::timeout(ACTION_WAIT, state.wait_for(|state| !matches!(state, State::Running))).await;
    let status = match &*state.borrow() {
        State::Running => StatusCode::ACCEPTED,
        State::Done | State::Stopped => StatusCode::OK,
        State::Failed(error) => return Err(error.clone()),
    };
    Ok((status, Json(task.status())))
}

impl Filter {
    fn selection(&self) -> ApiResult<Selection> {
        let selection = match (self.all, &self.cause, &self.ids) {
            (true, None, None) => Selection::all(),
            (false, Some(cause), None) => Selection::cause(cause),
            (false, None, Some(ids)) => Selection::ids(ids),
            _ => {
                return Err(ApiError::bad_request(
                    "expected exactly one of `\"all\": true`, `cause` and `ids`",
                ));
            }
        };
        Ok(match self.limit {
            Some(limit) => selection.limit(limit),
            None => selection,
        })
    }

    fn describe(&self) -> String {
        let letters = match (&self.cause, &self.ids) {
            (Some(cause), _) => format!("the dead letters with the cause `{cause:.500}`"),
            (None, Some(ids)) => format!("the dead letters {:.500}", ids.join(", ")),
            (None, None) => "all dead letters".to_owned(),
        };
        match self.limit {
            Some(limit) => format!("up to {limit} of {letters}"),
            None => letters,
        }
    }

    fn into_order(self, action: &'static str, listener: String, service: &Service) -> Order {
        let summary = service.counter.latest().of(&listener).summary;
        let selected = match (&self.ids, summary.as_deref(), &self.cause) {
            (Some(ids), ..) => Some(ids.len() as u64),
            (None, Some(Ok(summary)), None) if summary.is_complete => Some(summary.count),
            (None, Some(Ok(summary)), Some(cause)) if summary.is_complete => {
                summary.groups.iter().find(|group| group.cause == *cause).map(|group| group.count)
            }
            (None, ..) => None,
        };
        Order { action, listener, cause: self.cause, total: selected.into_iter().chain(self.limit).min() }
    }
}

impl From<DeadLetterError> for ApiError {
    fn from(error: DeadLetterError) -> Self {
        match error {
            DeadLetterError::UnknownListener { .. } | DeadLetterError::UnknownLetter { .. } => {
                Self::not_found(error)
            }
            DeadLetterError::Invalid { .. } => Self::bad_request(error),
            DeadLetterError::Refused { .. } => Self::conflict(error),
            _ => Self::unavailable(error),
        }
    }
}

fn describe_summary(listener: &str, summary: &Summary) -> Value {
    let access = match summary.access {
        Access::Full => "full",
        Access::Ordered => "ordered",
        _ => "none",
    };
    let describe = |group: &CauseGroup| {
        let last_failed_at = group.last_failed_at.map(|time| time.0);
        json!({ "cause": group.cause, "count": group.count, "last_failed_at": last_failed_at })
    };
    json!({
        "listener": listener,
        "access": access,
        "queues": summary.queues.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "is_collected": summary.is_collected,
        "count": (summary.is_complete || summary.count > 0).then_some(summary.count),
        "is_complete": summary.is_complete,
        "groups": summary.groups.iter().map(describe).collect::<Vec<_>>(),
        "advice": summary.advice,
    })
}

fn describe_letter(letter: &DeadLetter, view: &Message) -> Value {
    json!({
        "id": letter.id,
        "cause": letter.cause,
        "failed_at": letter.failed_at.map(|time| time.0),
        "attempts": letter.attempts,
        "origin": letter.origin.to_string(),
        "preview": preview(view.body()),
    })
}
