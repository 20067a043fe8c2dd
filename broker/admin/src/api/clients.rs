//! API endpoints for connections, producers and consumers.

use std::collections::HashMap;

use axum::http::StatusCode;
use corriere_broker::internal::BrokerInternals;
use corriere_core::Destination;

use crate::context::Caller;
use crate::error::{ApiError, ApiResult};
use crate::extract::{Json, Path, Query};
use crate::model::{ConnectionInfo, ConsumerInfo, DestinationQuery, ProducerInfo};

const MAX_PRODUCERS: usize = 1_000;

/// Lists the open connections.
#[utoipa::path(
    get, path = "/connections", tag = "clients",
    responses((status = 200, body = Vec<ConnectionInfo>)),
)]
pub(super) async fn list_connections(caller: Caller) -> ApiResult<Json<Vec<ConnectionInfo>>> {
    caller.require_monitor()?;
    let now = caller.context.moment().steady;
    let connections = caller.broker().connections().into_iter().map(|it| {
        let peer = it.peer.as_ref();
        ConnectionInfo {
            id: it.number,
            connection_id: it.id.to_string(),
            client_id: it.client_id.as_deref().map(str::to_owned),
            user: peer
                .and_then(|peer| peer.verified_user.as_deref())
                .map(str::to_owned),
            remote_address: peer.map(|peer| peer.address.to_string()),
            protocol: peer.map_or("vm", |peer| peer.protocol).to_owned(),
            tls: peer.is_some_and(|peer| peer.is_tls),
            connected_at: it.connected_at.0,
            sessions: it.sessions,
            producers: it.producers,
            consumers: it.consumers,
            sent: it.sent.total(),
            send_rate: it.sent.rate(now),
            dispatched: it.dispatched.total(),
            dispatch_rate: it.dispatched.rate(now),
        }
    });
    Ok(Json(connections.collect()))
}

/// Closes a connection.
///
/// The broker rolls back the connection's transactions and redelivers its unacknowledged messages.
#[utoipa::path(delete, path = "/connections/{id}", tag = "clients", responses((status = 204)))]
pub(super) async fn close_connection(caller: Caller, Path(id): Path<u64>) -> ApiResult<StatusCode> {
    caller.require_admin()?;
    if !caller.broker().close_connection(id).await? {
        return Err(ApiError::not_found(format!("connection {id} is not open")));
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Lists who has sent to which destination, fastest first, up to 1,000 entries.
#[utoipa::path(
    get, path = "/producers", tag = "clients",
    params(DestinationQuery),
    responses((status = 200, body = Vec<ProducerInfo>)),
)]
pub(super) async fn list_producers(
    caller: Caller,
    Query(query): Query<DestinationQuery>,
) -> ApiResult<Json<Vec<ProducerInfo>>> {
    caller.require_monitor()?;
    let only: Option<Destination> = query.destination.map(|it| it.parse()).transpose()?;
    let (mut senders, now) = (
        caller.broker().senders(only.as_ref()),
        caller.context.moment().steady,
    );
    senders.sort_by(|(_, a), (_, b)| {
        b.rate(now)
            .total_cmp(&a.rate(now))
            .then(b.total().cmp(&a.total()))
    });
    let producers = senders
        .into_iter()
        .take(MAX_PRODUCERS)
        .map(|(sender, counter)| ProducerInfo {
            destination: sender.destination.to_string(),
            connection: sender.connection,
            user: sender.user.as_deref().map(str::to_owned),
            remote_address: sender.address.map(|address| address.to_string()),
            sent: counter.total(),
            send_rate: counter.rate(now),
        });
    Ok(Json(producers.collect()))
}

/// Lists the open consumers.
#[utoipa::path(
    get, path = "/consumers", tag = "clients",
    params(DestinationQuery),
    responses((status = 200, body = Vec<ConsumerInfo>)),
)]
pub(super) async fn list_consumers(
    caller: Caller,
    Query(query): Query<DestinationQuery>,
) -> ApiResult<Json<Vec<ConsumerInfo>>> {
    let only: Option<Destination> = query.destination.map(|it| it.parse()).transpose()?;
    let mut consumers = caller.broker().consumers();
    consumers.retain(|it| {
        only.as_ref()
            .is_none_or(|only| *only == it.destination || it.destination.includes(only))
            && caller.may_see(&it.destination)
    });
    let connections = if caller.principal.is_monitor() {
        caller.broker().connections()
    } else {
        Vec::new()
    };
    let peers: HashMap<_, _> = connections
        .into_iter()
        .filter_map(|it| Some((it.number, it.peer?)))
        .collect();
    let consumers = consumers.into_iter().map(|it| ConsumerInfo {
        connection: it.connection,
        user: peers
            .get(&it.connection)
            .and_then(|peer| peer.verified_user.as_deref())
            .map(str::to_owned),
        remote_address: peers
            .get(&it.connection)
            .map(|peer| peer.address.to_string()),
        id: it.id,
        destination: it.destination.to_string(),
        subscription: it.subscription_name.as_deref().map(str::to_owned),
        selector: it.selector.map(|selector| selector.as_str().to_owned()),
        prefetch: it.prefetch,
        credit: it.credit,
        unacknowledged: it.unacknowledged,
        dispatched: it.dispatched,
    });
    Ok(Json(consumers.collect()))
}
