//! Lists the members of a replicated cluster.

use crate::context::Caller;
use crate::error::ApiResult;
use crate::extract::Json;
use crate::model::MemberInfo;

/// Lists the members of the cluster. The list is empty if the broker is not replicated.
#[utoipa::path(
    get, path = "/members", tag = "monitoring",
    responses((status = 200, body = Vec<MemberInfo>)),
)]
pub(super) async fn list_members(caller: Caller) -> ApiResult<Json<Vec<MemberInfo>>> {
    caller.require_monitor()?;
    Ok(Json(caller.members()))
}
