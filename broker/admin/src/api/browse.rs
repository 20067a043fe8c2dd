//! The endpoints that read pending messages without consuming them.

use corriere_broker::internal::{QueueAdminInternals, QueueCursorInternals};
use corriere_broker::{PendingMessage, QueueAdmin};
use corriere_broker_net::security::Permission;

use super::selection::compile_filter;
use crate::context::Caller;
use crate::error::{ApiError, ApiResult};
use crate::extract::{Json, Path, Query, in_range};
use crate::model::{BrowsePage, BrowseQuery, BrowsedMessage, MessageFilter, MessageState};

/// The maximum number of messages that one browse request scans. At this limit, the request returns
/// the matches found so far and a cursor for the next page.
const MAX_EXAMINED_MESSAGES: usize = 10_000;
/// The size limit of a page of browse results. No more messages are added once their total size
/// reaches this limit.
const MAX_PAGE_BYTES: usize = 4 * 1024 * 1024;

/// Returns a page of a queue's messages without consuming them.
#[utoipa::path(
    get, path = "/queues/{name}/messages", tag = "queues",
    params(("name" = String, Path), BrowseQuery),
    responses((status = 200, body = BrowsePage)),
)]
pub(super) async fn browse_queue(
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<BrowseQuery>,
) -> ApiResult<Json<BrowsePage>> {
    browse(&caller.queue(&name, &[Permission::Read])?, query)
        .await
        .map(Json)
}

/// Returns a page of a durable subscription's messages without consuming them.
#[utoipa::path(
    get, path = "/subscriptions/{client_id}/{name}/messages", tag = "subscriptions",
    params(("client_id" = String, Path), ("name" = String, Path), BrowseQuery),
    responses((status = 200, body = BrowsePage)),
)]
pub(super) async fn browse_subscription(
    caller: Caller,
    Path((client_id, name)): Path<(String, String)>,
    Query(query): Query<BrowseQuery>,
) -> ApiResult<Json<BrowsePage>> {
    let subscription = caller.subscription(&client_id, &name)?;
    caller.require(Permission::Read, subscription.destination())?;
    browse(&subscription, query).await.map(Json)
}

pub(super) async fn browse(queue: &QueueAdmin, query: BrowseQuery) -> ApiResult<BrowsePage> {
    let BrowseQuery {
        selector,
        cause,
        limit,
        cursor,
    } = query;
    let limit = in_range("limit", limit.unwrap_or(50), 1..=1000)? as usize;
    let matches = compile_filter(MessageFilter {
        selector,
        cause,
        ..MessageFilter::default()
    })?;
    let mut cursor = cursor
        .map_or_else(|| Some(queue.browse()), |token| queue.browse_from(&token))
        .ok_or_else(|| {
            ApiError::bad_request("invalid `cursor`: expected the `next` value of a previous page")
        })?;
    let (mut page, mut examined, mut bytes) = (BrowsePage::default(), 0, 0);
    while let Some(result) = cursor.next_with_state().await {
        let Ok(pending) = result else {
            page.unreadable += 1;
            continue;
        };
        examined += 1;
        if matches(&pending.message) {
            bytes += pending.message.size();
            page.messages.push(describe(queue, &pending));
        }
        if page.messages.len() == limit
            || examined == MAX_EXAMINED_MESSAGES
            || bytes >= MAX_PAGE_BYTES
        {
            page.next = cursor
                .next()
                .await
                .and_then(|_| cursor.token_after(&pending));
            break;
        }
    }

    if page.next.is_none() {
        page.unreadable += cursor.unreachable();
    }
    Ok(page)
}

fn describe(queue: &QueueAdmin, pending: &PendingMessage) -> BrowsedMessage {
    BrowsedMessage {
        entry: queue.entry_of(pending),
        state: match pending.state {
            corriere_broker::MessageState::Ready => MessageState::Ready,
            corriere_broker::MessageState::InFlight => MessageState::InFlight,
            corriere_broker::MessageState::Delayed => MessageState::Delayed,
            corriere_broker::MessageState::Parked => MessageState::Parked,
        },
        failed_deliveries: pending.failed_deliveries,
        size: pending.message.body().size(),
        message: pending.message.as_ref().into(),
    }
}
