//! The API endpoint for the users' quotas.

use corriere_core::quota::Resource;

use crate::context::Caller;
use crate::extract::Json;
use crate::model::QuotaInfo;

/// Lists the quotas of the users who are connected or hold something.
///
/// A user outside the groups `monitors` and `admins` sees only its own quotas.
#[utoipa::path(get, path = "/quotas", tag = "clients", responses((status = 200, body = Vec<QuotaInfo>)))]
pub(super) async fn list_quotas(caller: Caller) -> Json<Vec<QuotaInfo>> {
    Json(visible_to(&caller))
}

pub(super) fn visible_to(caller: &Caller) -> Vec<QuotaInfo> {
    let (own, mut quotas) = (caller.principal.to_string(), Vec::new());
    for account in caller.context.network.ledger().accounts() {
        let Some(user) = account.user() else { continue };
        if caller.principal.is_monitor() || **user == *own {
            quotas.extend(Resource::ALL.map(|resource| QuotaInfo {
                user: user.to_string(),
                resource: resource.key().to_owned(),
                used: account.used(resource),
                limit: account.limit(resource),
            }));
        }
    }
    quotas
}
