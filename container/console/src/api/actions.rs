//! Runs, retries, deletes and dead-letters selected messages. An action continues after the request
//! that started it has ended.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::Path;
use axum::http::StatusCode;
use axum::{Extension, Json};
use corriere_container::internal::ServiceInternals;
use corriere_container::service::{Action, ActionSummary, Edit, Operation, Progress, Selection};
use corriere_core::Body;
use corriere_json::{BodyData, TypedValue};
use corriere_web::check_stays_json;
use serde::Deserialize;
use tokio::time::{sleep, timeout};

use super::body::LimitedJson;
use super::filter::{Filter, Selected, StatePath};
use super::send::check_property_name;
use super::{WithCaller, WithService};
use crate::access::Caller;
use crate::error::{ApiError, ApiResult};
use crate::redactor::bytes_of;
use crate::service::Service;

/// How long a request waits for its action, before it answers with the progress so far.
const ACTION_WAIT: Duration = Duration::from_secs(1);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The largest deletion for which the audit trail records the message id of each message.
const MAX_AUDITED_MESSAGES: usize = 25;
/// The maximum number of values in a selection. A request has no room for so many different ids.
const MAX_FILTER_VALUES: usize = 2_000_000;

type FilterBody = LimitedJson<Filter, MAX_FILTER_VALUES>;
type ActionResponse = ApiResult<(StatusCode, Json<ActionSummary>)>;

#[derive(Deserialize)]
pub(super) struct ActionPath {
    action: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EditRequest {
    listener: String,
    id: String,
    body: Option<BodyData>,
    #[serde(default)]
    set_properties: BTreeMap<String, TypedValue>,
    #[serde(default)]
    remove_properties: Vec<String>,
}

pub(super) async fn run_now(
    service: WithService,
    caller: WithCaller,
    path: Path<StatePath>,
    filter: FilterBody,
) -> ActionResponse {
    act(
        service,
        caller,
        path,
        filter,
        Operation::RunNow,
        Selection::run_now,
    )
    .await
}

pub(super) async fn retry(
    service: WithService,
    caller: WithCaller,
    path: Path<StatePath>,
    filter: FilterBody,
) -> ActionResponse {
    act(
        service,
        caller,
        path,
        filter,
        Operation::Retry,
        Selection::retry,
    )
    .await
}

pub(super) async fn delete(
    service: WithService,
    caller: WithCaller,
    path: Path<StatePath>,
    filter: FilterBody,
) -> ActionResponse {
    act(
        service,
        caller,
        path,
        filter,
        Operation::Delete,
        Selection::delete,
    )
    .await
}

pub(super) async fn dead_letter(
    service: WithService,
    caller: WithCaller,
    path: Path<StatePath>,
    filter: FilterBody,
) -> ActionResponse {
    act(
        service,
        caller,
        path,
        filter,
        Operation::DeadLetter,
        Selection::dead_letter,
    )
    .await
}

async fn act(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(path): Path<StatePath>,
    LimitedJson(filter): FilterBody,
    operation: Operation,
    action_of: fn(Selection) -> Action,
) -> ActionResponse {
    if filter.all == filter.has_condition() || filter.cursor.is_some() {
        return Err(ApiError::bad_request(
            "expected either `\"all\": true`, or any of `conditions`, `search`, `cause` and `ids`",
        ));
    }

    let selected = Selected::new(&service, &path, filter).await?;
    let (selection, has_searched_all) = selected.resolve().await?;
    if !has_searched_all {
        return Err(ApiError::conflict(
            "not every message could be searched in this request; count the matches, and pass the `ids`",
        ));
    }

    let limit = selected
        .filter
        .limit
        .map_or_default(|limit| format!("up to {limit} of "));
    let message_ids = if operation == Operation::Delete {
        message_ids(&selected.filter, &selection).await
    } else {
        String::new()
    };

    let action = action_of(selection);
    caller.audit(format!(
        "{operation} {limit}{selected}{message_ids} (action {})",
        action.id()
    ));
    begin(&service, caller, action).await
}

/// Returns the message ids of a small selection, for the audit trail. The handlers' log names
/// messages by these ids, whereas the id of a row means nothing once the row is deleted.
async fn message_ids(filter: &Filter, selection: &Selection) -> String {
    if filter
        .ids
        .as_ref()
        .is_none_or(|ids| ids.len() > MAX_AUDITED_MESSAGES)
    {
        return String::new();
    }
    let messages = selection.list().await.map_or_default(|page| page.messages);
    let ids = Vec::from_iter(
        messages
            .iter()
            .filter_map(|queued| queued.message.headers().jms_message_id()),
    );
    format!("; message ids: {}", ids.join(", "))
}

pub(super) async fn retry_edited(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(path): Path<StatePath>,
    LimitedJson(request): LimitedJson<EditRequest>,
) -> ActionResponse {
    caller.check_may_send()?;

    let filter = Filter {
        listener: Some(request.listener),
        ids: Some(vec![request.id.clone()]),
        ..Filter::default()
    };
    let selected = Selected::new(&service, &path, filter).await?;

    let mut edit = Edit::default();
    if let Some(body) = request.body {
        let body = Body::try_from(body).map_err(ApiError::bad_request)?;
        let original = selected.selection.get(&request.id).await?.message;
        if selected.viewer().view(&original).await.body() != original.body() {
            return Err(ApiError::conflict(
                "the body is shown redacted or decoded, so only the properties can be edited",
            ));
        }
        let bytes = |body| bytes_of(body).unwrap_or_default();
        check_stays_json(bytes(original.body()), bytes(&body)).map_err(ApiError::bad_request)?;
        edit = edit.body(body);
    }

    for name in &request.remove_properties {
        edit = edit.remove_property(name);
    }
    for (name, TypedValue(value)) in request.set_properties {
        // An operator may set the message group, although its property has a reserved name. The
        // console allows the same in a send, through a separate field.
        if name != "JMSXGroupID" {
            check_property_name(&name)?;
        }
        edit = edit.set_property(&name, value);
    }

    let action = selected.selection.clone().retry_edited(edit);
    caller.audit(format!(
        "edit and retry {selected} (action {})",
        action.id()
    ));
    begin(&service, caller, action).await
}

pub(super) async fn show(
    Extension(service): WithService,
    Path(ActionPath { action: id }): Path<ActionPath>,
) -> ApiResult<Json<ActionSummary>> {
    Ok(Json(find(&service, id).await?))
}

/// Stops an action after its current step, or when its running handlers have returned. The
/// remaining messages stay as they are.
pub(super) async fn stop(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(ActionPath { action: id }): Path<ActionPath>,
) -> ActionResponse {
    caller.audit(format!("stop action {id}"));
    service.api.stop_action(id).await?;

    let stopped_at = Instant::now();
    while stopped_at.elapsed() < ACTION_WAIT && find(&service, id).await?.is_running {
        sleep(STOP_POLL_INTERVAL).await;
    }
    respond(&service, id).await
}

async fn begin(service: &Arc<Service>, caller: Caller, action: Action) -> ActionResponse {
    if service.is_stopping() {
        return Err(ApiError::unavailable("the application is stopping"));
    }

    let id = action.id();
    // The action ends by itself when the application stops, and its result must still be logged.
    let task = service
        .runtime
        .spawn(run(Arc::clone(service), caller, action));
    if let Ok(ended) = timeout(ACTION_WAIT, task).await {
        ended.map_err(ApiError::unavailable)??;
    }
    respond(service, id).await
}

async fn run(service: Arc<Service>, caller: Caller, action: Action) -> ApiResult<()> {
    let id = action.id();
    let result = action.await;
    service.counter.invalidate();

    let summary = service
        .api
        .actions(&[])
        .into_iter()
        .find(|action| action.id == id);
    let progress = result
        .clone()
        .unwrap_or_else(|_| summary.map_or_default(|action| action.progress));
    let Progress {
        succeeded,
        failed,
        skipped,
        is_complete,
        ..
    } = progress;
    let outcome = match &result {
        Ok(_) if is_complete => "is complete".to_owned(),
        Ok(_) => "has ended early".to_owned(),
        Err(error) => format!("has failed ({error})"),
    };
    caller.audit(format!(
        "action {id} {outcome}: {succeeded} succeeded, {failed} failed again, {skipped} skipped"
    ));

    Ok(result.map(drop)?)
}

/// Answers with status 202 if the action is still running.
async fn respond(service: &Service, id: u64) -> ActionResponse {
    let action = find(service, id).await?;
    Ok((
        if action.is_running {
            StatusCode::ACCEPTED
        } else {
            StatusCode::OK
        },
        Json(action),
    ))
}

async fn find(service: &Service, id: u64) -> ApiResult<ActionSummary> {
    let among = |instances| {
        service
            .api
            .actions(instances)
            .into_iter()
            .find(|action| action.id == id)
    };
    if let Some(own) = among(&[]) {
        return Ok(own);
    }
    let instances = service.api.instances().await?;
    among(&instances).ok_or_else(|| ApiError::not_found(format!("no instance has an action {id}")))
}
