//! Serves messages as the files that the test kit's `replay` reads.

use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::{Path, Query};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use corriere_container::service::QueuedMessage;
use corriere_core::{Clock, Message};
use corriere_json::{DeadLetterBundle, DeadLetterFile, MessageData};
use serde::Serialize;

use super::filter::{Filter, OneMessage, Selected, StatePath};
use super::{WithCaller, WithService};
use crate::audit::AuditKind;
use crate::error::{ApiError, ApiResult};

/// The total size of the messages after which a download ends. It is built in memory.
const MAX_BUNDLE_BYTES: usize = 32 << 20;
/// The time after which a download reads no further page. The console's requests end after 30 s.
const MAX_BUNDLE_TIME: Duration = Duration::from_secs(15);
/// The length of the longest listener id or message id in a file's name.
const MAX_NAME_CHARS: usize = 100;

pub(super) async fn one(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(path): Path<StatePath>,
    Query(one): Query<OneMessage>,
) -> ApiResult<Response> {
    let selected = Selected::new(&service, &path, one.filter()).await?;
    let queued = selected.selection.get(&one.id).await?;
    caller.audit_as(AuditKind::Read, format!("download {selected}"));

    let view = selected.viewer().view(&queued.message).await;
    attachment(
        &file_name(&selected, &view),
        &file_of(&selected, queued, &view),
    )
}

pub(super) async fn selection(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Path(path): Path<StatePath>,
    Query(filter): Query<Filter>,
) -> ApiResult<Response> {
    if filter.cursor.is_some() {
        return Err(ApiError::bad_request("a download takes no `cursor`"));
    }
    let selected = Selected::new(&service, &path, filter).await?;
    let bundle = bundle_of(&selected).await?;
    let count = bundle.letters.len();
    caller.audit_as(AuditKind::Read, format!("download {count} of {selected}"));

    let now = Clock::system().now().0;
    attachment(&format!("{}s-{now}.json", prefix(&selected)), &bundle)
}

async fn bundle_of(selected: &Selected<'_>) -> ApiResult<DeadLetterBundle> {
    let limit = selected.filter.limit.unwrap_or(u64::MAX);
    let started_at = Instant::now();
    let mut bundle = DeadLetterBundle {
        is_complete: true,
        letters: Vec::new(),
    };
    let mut bytes = 0;
    let mut cursor = None;

    loop {
        let page = selected.page(cursor.as_deref()).await?;
        bundle.is_complete &= page.is_complete;
        for (queued, view) in page.messages.into_iter().zip(&page.views) {
            if bundle.letters.len() as u64 == limit {
                break;
            }
            bytes += view.size();
            bundle.letters.push(file_of(selected, queued, view));
        }

        cursor = page.next;
        if cursor.is_none() || bundle.letters.len() as u64 == limit {
            return Ok(bundle);
        }
        if bytes >= MAX_BUNDLE_BYTES || started_at.elapsed() >= MAX_BUNDLE_TIME {
            bundle.is_complete = false;
            return Ok(bundle);
        }
    }
}

fn file_of(selected: &Selected<'_>, queued: QueuedMessage, view: &Message) -> DeadLetterFile {
    DeadLetterFile {
        listener: selected.listener.clone().unwrap_or_default(),
        cause: queued.last_error.unwrap_or_default(),
        message: MessageData::from(view),
    }
}

/// Returns the name under which one message is downloaded.
pub(super) fn file_name(selected: &Selected<'_>, view: &Message) -> String {
    let id = view.headers().jms_message_id().unwrap_or_default();
    format!("{}-{}.json", prefix(selected), harmless(&id))
}

fn prefix(selected: &Selected<'_>) -> String {
    let listener = selected.listener.as_deref().unwrap_or("queue");
    format!("{}-dead-letter", harmless(listener))
}

/// Replaces the characters that could have a meaning in a header or in a path.
fn harmless(text: &str) -> String {
    let replace = |it: char| {
        if it.is_ascii_alphanumeric() || it == '_' {
            it
        } else {
            '-'
        }
    };
    text.chars().take(MAX_NAME_CHARS).map(replace).collect()
}

fn attachment(name: &str, content: &impl Serialize) -> ApiResult<Response> {
    let text = serde_json::to_string_pretty(content).map_err(ApiError::unavailable)?;
    let headers = [
        (header::CONTENT_TYPE, "application/json".to_owned()),
        (
            header::CONTENT_DISPOSITION,
            format!("attachment; filename=\"{name}\""),
        ),
    ];
    Ok((headers, text + "\n").into_response())
}
