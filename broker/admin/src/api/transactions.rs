//! Lists and resolves in-doubt XA transactions.

use axum::http::StatusCode;
use corriere_broker::internal::BrokerInternals;
use corriere_broker::{BranchState, Resolution};

use crate::context::Caller;
use crate::error::{ApiError, ApiResult};
use crate::extract::{Json, Path};
use crate::model::TransactionInfo;

/// Lists the prepared XA branches, and the branches that an operator has completed.
#[utoipa::path(
    get, path = "/transactions", tag = "transactions",
    responses((status = 200, body = Vec<TransactionInfo>)),
)]
pub(super) async fn list_transactions(caller: Caller) -> ApiResult<Json<Vec<TransactionInfo>>> {
    caller.require_monitor()?;
    let branches = caller
        .broker()
        .in_doubt_branches()
        .into_iter()
        .map(|it| TransactionInfo {
            xid: it.xid.to_string(),
            state: String::from(match it.state {
                BranchState::Prepared => "prepared",
                BranchState::HeuristicCommit => "heuristic_commit",
                BranchState::HeuristicRollback => "heuristic_rollback",
            }),
            age_seconds: it
                .prepared_at
                .map(|time| caller.context.now().since(time).as_secs()),
            sent: it.sent,
            received: it.received,
        });
    Ok(Json(branches.collect()))
}

/// Commits a prepared XA branch heuristically, bypassing its transaction manager.
#[utoipa::path(post, path = "/transactions/{xid}/commit", tag = "transactions", responses((status = 204)))]
pub(super) async fn commit_transaction(
    caller: Caller,
    Path(xid): Path<String>,
) -> ApiResult<StatusCode> {
    resolve(&caller, &xid, Resolution::Commit).await
}

/// Rolls back a prepared XA branch without its transaction manager.
#[utoipa::path(post, path = "/transactions/{xid}/rollback", tag = "transactions", responses((status = 204)))]
pub(super) async fn roll_back_transaction(
    caller: Caller,
    Path(xid): Path<String>,
) -> ApiResult<StatusCode> {
    resolve(&caller, &xid, Resolution::Rollback).await
}

/// Deletes the record of an XA branch that an operator has completed.
#[utoipa::path(post, path = "/transactions/{xid}/forget", tag = "transactions", responses((status = 204)))]
pub(super) async fn forget_transaction(
    caller: Caller,
    Path(xid): Path<String>,
) -> ApiResult<StatusCode> {
    resolve(&caller, &xid, Resolution::Forget).await
}

async fn resolve(caller: &Caller, xid: &str, resolution: Resolution) -> ApiResult<StatusCode> {
    caller.require_admin()?;
    let branch = caller
        .broker()
        .in_doubt_branches()
        .into_iter()
        .find(|it| it.xid.to_string() == xid);
    let branch =
        branch.ok_or_else(|| ApiError::not_found(format!("XA branch `{xid}` is not in doubt")))?;
    caller
        .broker()
        .resolve_branch(&branch.xid, resolution)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}
