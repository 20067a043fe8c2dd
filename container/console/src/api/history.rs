//! Searches the recorded attempts, and shows the timeline of a message.

use std::collections::HashMap;

use axum::extract::{Path, Query};
use axum::{Extension, Json};
use corriere_container::internal::{HistoryInternals, ListenerContainerInternals};
use corriere_container::service::condition::Condition;
use corriere_container::service::{Attempt, Coverage, History, HistoryPage};
use corriere_core::Message;
use corriere_json::MessageData;
use serde::Deserialize;
use serde_json::{Value, json};

use super::filter::{Filter, SEARCHED_VIEWS};
use super::messages::PAGE_MESSAGES;
use super::{ListenerPath, WithCaller, WithService};
use crate::audit::AuditKind;
use crate::error::{ApiError, ApiResult};
use crate::view::{Viewer, previews};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct OneAttempt {
    id: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct OneKey {
    key: String,
}

/// A page of attempts as the operator sees it.
struct ViewedPage {
    page: HistoryPage,
    /// The view of each attempt's message.
    views: Vec<Message>,
    /// Whether every condition could be checked, although a schema may have been unavailable.
    is_complete: bool,
}

/// Returns the ids of the listeners that keep a history.
pub(super) async fn listeners(Extension(service): WithService) -> Json<Vec<&'static str>> {
    let mut containers = service.registry.all();
    containers.retain(|it| it.settings().options.history.is_some());
    Json(containers.iter().map(|it| it.listener().id).collect())
}

pub(super) async fn list(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(ListenerPath { listener }): Path<ListenerPath>,
    Query(filter): Query<Filter>,
) -> ApiResult<Json<Value>> {
    let Filter {
        queue, cause, ids, ..
    } = &filter;
    if filter.listener.is_some() || queue.is_some() || cause.is_some() || ids.is_some() {
        let reason = "a history takes only `search`, `conditions`, `limit` and `cursor`";
        return Err(ApiError::bad_request(reason));
    }
    filter.check_length()?;

    let history = service.api.listener(&listener)?.history();
    let viewer = service.viewer(Some(&listener));
    let ViewedPage {
        page,
        views,
        is_complete,
    } = search(history, &filter, &viewer).await?;
    if !views.is_empty() {
        let conditions = filter.content_conditions();
        let conditions = String::from_iter(conditions.iter().map(|it| format!(" {it}")));
        let text = format!(
            "list {} attempts of listener `{listener}`{conditions}",
            views.len()
        );
        caller.audit_as(AuditKind::Read, text);
    }

    let attempts = page.attempts.iter().zip(previews(&views));
    Ok(Json(json!({
        "attempts": Vec::from_iter(attempts.map(|(it, preview)| describe(it, preview.as_deref()))),
        "examined": page.examined,
        "next": page.next,
        "is_complete": is_complete,
        "coverage": describe_coverage(&page.coverage),
    })))
}

pub(super) async fn show(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(ListenerPath { listener }): Path<ListenerPath>,
    Query(OneAttempt { id }): Query<OneAttempt>,
) -> ApiResult<Json<Value>> {
    let attempt = service.api.listener(&listener)?.history().get(&id).await?;
    caller.audit_as(
        AuditKind::Read,
        format!("view attempt {id} of listener `{listener}`"),
    );

    let view = service
        .viewer(Some(&listener))
        .examine(&attempt.message)
        .await;
    let mut described = describe(&attempt, None);
    described["is_body_verbatim"] = json!(view.shown.body() == attempt.message.body());
    described["conditions"] = json!(view.exact_conditions());
    described["message"] = json!(MessageData::from(&view.shown));
    Ok(Json(described))
}

pub(super) async fn timeline(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Query(OneKey { key }): Query<OneKey>,
) -> ApiResult<Json<Value>> {
    let timeline = service.api.timeline(&key).await?;
    if !timeline.entries.is_empty() {
        caller.audit_as(
            AuditKind::Read,
            format!("view the timeline of `{key:.200}`"),
        );
    }

    // The viewers share their time for schemas, because they are created together.
    let listeners = timeline.coverage.listeners.iter();
    let viewers = HashMap::<_, _>::from_iter(listeners.map(|id| (*id, service.viewer(Some(id)))));
    let mut entries = Vec::new();
    for entry in &timeline.entries {
        let mut described = Value::Null;
        if let Some(attempt) = &entry.attempt {
            let view = viewers[attempt.listener].view(&attempt.message).await;
            described = describe(attempt, previews(&[view]).pop().flatten().as_deref());
        }
        entries.push(json!({
            "depth": entry.depth,
            "key": entry.key,
            "destination": entry.destination,
            "attempt": described,
        }));
    }
    Ok(Json(json!({
        "entries": entries,
        "is_truncated": timeline.is_truncated,
        "coverage": describe_coverage(&timeline.coverage),
    })))
}

/// Returns a page of the attempts that `filter` selects.
///
/// If messages are decoded or redacted, the conditions are matched against their views. Matching
/// the stored bytes would let an operator discover a redacted value by searching for guesses.
async fn search(
    mut history: History,
    filter: &Filter,
    viewer: &Viewer<'_>,
) -> ApiResult<ViewedPage> {
    let cursor = filter.cursor.as_deref();
    let limit = filter
        .limit
        .unwrap_or(PAGE_MESSAGES)
        .clamp(1, SEARCHED_VIEWS);
    let conditions = filter.content_conditions();
    conditions.iter().try_for_each(Condition::check)?;

    if viewer.is_verbatim() || conditions.is_empty() {
        for condition in conditions {
            history = history.matching(condition);
        }
        return read(history.limit(limit), cursor, &[], limit, viewer).await;
    }
    read(
        history.limit(SEARCHED_VIEWS),
        cursor,
        &conditions,
        limit,
        viewer,
    )
    .await
}

/// Lists a page of `history`, and keeps up to `limit` attempts whose views meet `conditions`.
async fn read(
    history: History,
    cursor: Option<&str>,
    conditions: &[Condition],
    limit: u64,
    viewer: &Viewer<'_>,
) -> ApiResult<ViewedPage> {
    let mut page = match cursor {
        Some(cursor) => history.list_after(cursor).await?,
        None => history.list().await?,
    };

    let mut views = Vec::new();
    let mut is_complete = true;
    let mut dropped_payloads = 0;
    for (position, attempt) in (0..).zip(std::mem::take(&mut page.attempts)) {
        if views.len() as u64 == limit {
            // The id of an attempt is the cursor of the attempts after it.
            page.next = page.attempts.last().map(|it| it.id.clone());
            page.examined = position;
            page.coverage.dropped_payloads = dropped_payloads;
            break;
        }
        dropped_payloads += u64::from(attempt.dropped_payload_bytes.is_some());
        let view = viewer.examine(&attempt.message).await;
        if conditions.iter().all(|condition| view.meets(condition)) {
            page.attempts.push(attempt);
            views.push(view.shown);
        } else if view.could_meet_with_schema(conditions) {
            is_complete = false;
        }
    }
    Ok(ViewedPage {
        page,
        views,
        is_complete,
    })
}

fn describe(attempt: &Attempt, preview: Option<&str>) -> Value {
    json!({
        "id": attempt.id,
        "key": attempt.key,
        "listener": attempt.listener,
        "instance": attempt.instance,
        "number": attempt.number,
        "ended_at": attempt.ended_at.0,
        "duration_ms": attempt.duration.as_secs_f64() * 1_000.0,
        "outcome": attempt.outcome,
        "error": attempt.error,
        "is_dead_letter": attempt.is_dead_letter,
        "batch_size": attempt.batch_size,
        "dropped_payload_bytes": attempt.dropped_payload_bytes,
        "omitted_outputs": attempt.omitted_outputs,
        "preview": preview,
    })
}

fn describe_coverage(coverage: &Coverage) -> Value {
    let gaps = coverage.gaps.iter().map(|gap| {
        json!({
            "listener": gap.listener,
            "from": gap.from.0,
            "until": gap.until.0,
            "records": gap.records,
        })
    });
    json!({
        "since": coverage.since.0,
        "listeners": coverage.listeners,
        "only_instance": coverage.only_instance,
        "gaps": Vec::from_iter(gaps),
        "unwritten": coverage.unwritten,
        "dropped_payloads": coverage.dropped_payloads,
    })
}
