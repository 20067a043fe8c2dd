//! Listing and cancelling scheduled messages.

use corriere_broker::QueueAdmin;
use corriere_broker_net::security::Permission;

use super::browse::browse;
use super::operations::purge;
use crate::body::JsonBody;
use crate::context::Caller;
use crate::error::ApiResult;
use crate::extract::{Json, Path, Query};
use crate::model::{BrowsePage, BrowseQuery, MessageFilter, OperationResult, ScheduleInfo};

/// Lists the destinations that have scheduled messages.
#[utoipa::path(get, path = "/scheduled", tag = "scheduled", responses((status = 200, body = Vec<ScheduleInfo>)))]
pub(super) async fn list_scheduled(caller: Caller) -> Json<Vec<ScheduleInfo>> {
    Json(caller.schedules())
}

/// Returns a page of the messages that are scheduled for a queue, or for `topic://NAME`.
///
/// The properties `scheduledNextTime` and `scheduledDeliveries` report the progress of each
/// schedule. `scheduledBy` names its user, and `scheduledSuspended` is `true` if that user may no
/// longer send the message.
#[utoipa::path(
    get, path = "/scheduled/{destination}/messages", tag = "scheduled",
    params(("destination" = String, Path), BrowseQuery),
    responses((status = 200, body = BrowsePage)),
)]
pub(super) async fn browse_scheduled(
    caller: Caller,
    Path(destination): Path<String>,
    Query(query): Query<BrowseQuery>,
) -> ApiResult<Json<BrowsePage>> {
    browse(&scheduled(&caller, &destination, Permission::Read)?, query)
        .await
        .map(Json)
}

/// Cancels the future deliveries of messages that are scheduled for a queue, or for `topic://NAME`.
#[utoipa::path(
    post, path = "/scheduled/{destination}/purge", tag = "scheduled", request_body = MessageFilter,
    responses((status = 200, body = OperationResult)),
)]
pub(super) async fn purge_scheduled(
    caller: Caller,
    Path(destination): Path<String>,
    body: JsonBody<MessageFilter>,
) -> ApiResult<Json<OperationResult>> {
    let mut jobs = scheduled(&caller, &destination, Permission::Admin)?;
    let (filter, _turn) = body.read(&caller).await?;
    if let Some(ids) = &filter.ids {
        jobs = jobs.with_ids(ids.iter().cloned());
    }
    purge(&caller, jobs, filter).await
}

fn scheduled(caller: &Caller, destination: &str, permission: Permission) -> ApiResult<QueueAdmin> {
    let destination = destination.parse()?;
    caller.require(permission, &destination)?;
    Ok(caller.broker().scheduled(&destination)?)
}
