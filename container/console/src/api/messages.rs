//! Lists, counts and shows the messages of the service, in any state.

use axum::extract::{Path, Query};
use axum::{Extension, Json};
use corriere_container::internal::QueueSummaryInternals;
use corriere_container::service::{Operation, QueueSummary, QueuedMessage, State};
use corriere_core::{Message, identity};
use corriere_json::MessageData;
use serde_json::{Value, json};

use super::downloads::file_name;
use super::filter::{Filter, OneMessage, Selected, StatePath};
use super::{WithCaller, WithService};
use crate::audit::AuditKind;
use crate::error::ApiResult;
use crate::view::previews;

pub(super) const PAGE_MESSAGES: u64 = 25;

pub(super) async fn queues(Extension(service): WithService) -> ApiResult<Json<Vec<Value>>> {
    Ok(Json(
        service
            .api
            .queues()
            .await?
            .iter()
            .map(describe_queue)
            .collect(),
    ))
}

pub(super) async fn list(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(path): Path<StatePath>,
    Query(mut filter): Query<Filter>,
) -> ApiResult<Json<Value>> {
    filter.limit.get_or_insert(PAGE_MESSAGES);
    let selected = Selected::new(&service, &path, filter).await?;
    let page = selected.page(selected.filter.cursor.as_deref()).await?;
    if !page.messages.is_empty() {
        caller.audit_as(
            AuditKind::Read,
            format!("list {} of {selected}", page.messages.len()),
        );
    }

    let mut messages = Vec::new();
    for ((queued, view), preview) in page
        .messages
        .iter()
        .zip(&page.views)
        .zip(previews(&page.views))
    {
        messages.push(describe_message(queued, view, preview.as_deref()));
    }
    Ok(Json(json!({
        "messages": messages,
        "examined": page.examined,
        "next": page.next,
        "is_complete": page.is_complete,
    })))
}

/// Counts the selected messages.
///
/// The response includes their ids. A client can pass the ids to an action on any instance, and
/// that action then affects only the counted messages.
pub(super) async fn count(
    Extension(service): WithService,
    Path(path): Path<StatePath>,
    Query(filter): Query<Filter>,
) -> ApiResult<Json<Value>> {
    let counted = Selected::new(&service, &path, filter)
        .await?
        .count()
        .await?;
    Ok(Json(
        json!({ "count": counted.messages, "is_complete": counted.is_complete, "ids": counted.ids }),
    ))
}

pub(super) async fn show(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(path): Path<StatePath>,
    Query(one): Query<OneMessage>,
) -> ApiResult<Json<Value>> {
    let selected = Selected::new(&service, &path, one.filter()).await?;
    let queued = selected.selection.get(&one.id).await?;
    caller.audit_as(AuditKind::Read, format!("view {selected}"));

    let examined = selected.viewer().examine(&queued.message).await;
    let conditions = examined.exact_conditions();
    let view = examined.shown;

    let preview = previews(std::slice::from_ref(&view)).pop().flatten();
    let mut described = describe_message(&queued, &view, preview.as_deref());
    described["is_body_verbatim"] = json!(view.body() == queued.message.body());
    described["conditions"] = json!(conditions);
    described["file_name"] = json!(file_name(&selected, &view));
    described["key"] = json!(identity::history_key(&queued.message));
    described["message"] = json!(MessageData::from(&view));
    Ok(Json(described))
}

fn describe_queue(queue: &QueueSummary) -> Value {
    let mut described = json!({
        "name": queue.name,
        "listeners": queue.listeners,
        "is_unconsumed": queue.is_unconsumed,
        "is_dead_letter_queue": queue.is_dead_letter_queue,
        "advice": queue.advice,
    });

    for state in State::ALL.into_iter().filter(|state| *state != State::Dead) {
        let count = queue.count(state);
        described[state.name()] = json!({
            "amount": count.as_ref().map(|it| json!({ "count": it.messages, "is_complete": it.is_complete })),
            "oldest_seconds": count.and_then(|it| it.oldest).map(|age| age.as_secs()),
            "due": count.map(|it| it.due),
            "due_seconds": count.and_then(|it| it.due_for).map(|time| time.as_secs()),
            "can_list": queue.allows(state, Operation::List),
            "can_run_now": queue.allows(state, Operation::RunNow),
            "can_delete": queue.allows(state, Operation::Delete),
        });
    }

    described
}

fn describe_message(queued: &QueuedMessage, view: &Message, preview: Option<&str>) -> Value {
    json!({
        "id": queued.id,
        "message_id": view.headers().jms_message_id(),
        "destination": view.headers().destination.as_ref().map(ToString::to_string),
        "group": view.group_id(),
        "attempts": queued.attempts,
        "last_error": queued.last_error,
        "enqueued_at": queued.enqueued_at.map(|time| time.0),
        "due_at": queued.due_at.map(|time| time.0),
        "failed_at": queued.failed_at.map(|time| time.0),
        "instance": queued.instance,
        "preview": preview,
    })
}
