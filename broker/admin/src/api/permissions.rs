//! Tells a user what the user may do, so that the console offers nothing else.

use corriere_broker_net::security::Permission;
use corriere_core::Destination;

use crate::context::Caller;
use crate::error::ApiResult;
use crate::extract::{Json, Path};
use crate::model::Permissions;

/// Returns the user's permissions on a queue, or on `topic://NAME`. The destination need not exist.
#[utoipa::path(
    get, path = "/permissions/{destination}", tag = "monitoring",
    responses((status = 200, body = Permissions)),
)]
pub(super) async fn permissions(
    caller: Caller,
    Path(destination): Path<String>,
) -> ApiResult<Json<Permissions>> {
    let destination: Destination = destination.parse()?;
    let may = |permission| caller.principal.may(permission, &destination);
    Ok(Json(Permissions {
        read: may(Permission::Read),
        write: may(Permission::Write),
        admin: may(Permission::Admin),
    }))
}
