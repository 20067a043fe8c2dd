//! Sending and receiving messages. These handlers are ordinary clients of the broker, so
//! permissions, flow control, message groups and redelivery apply to them.

use std::time::{Duration, Instant};

use axum::http::StatusCode;
use corriere_broker_net::security::Permission;
use corriere_core::{AcknowledgeMode, ConsumerOptions, DestinationKind, Message, SendOptions};

use crate::body::JsonBody;
use crate::context::Caller;
use crate::error::{ApiError, ApiResult};
use crate::extract::{Json, Path, in_range, parse_selector};
use crate::leases::Lease;
use crate::model::{MessageData, ReceiveRequest, ReceiveResponse, SendRequest, SendResponse};

/// The size limit for the messages that one receive request leases to the caller. No more messages
/// are added once their total size reaches this limit.
const MAX_LEASE_BYTES: usize = 4 * 1024 * 1024;

/// Sends messages to a queue in one transaction. The queue is created if it does not exist.
#[utoipa::path(
    post, path = "/queues/{name}/messages", tag = "queues", request_body = SendRequest,
    responses((status = 200, body = SendResponse)),
)]
pub(super) async fn send(
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody<SendRequest>,
) -> ApiResult<Json<SendResponse>> {
    send_to(&caller, DestinationKind::Queue, &name, body)
        .await
        .map(Json)
}

/// Publishes messages to a topic in one transaction.
#[utoipa::path(
    post, path = "/topics/{name}/messages", tag = "topics", request_body = SendRequest,
    responses((status = 200, body = SendResponse)),
)]
pub(super) async fn publish(
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody<SendRequest>,
) -> ApiResult<Json<SendResponse>> {
    send_to(&caller, DestinationKind::Topic, &name, body)
        .await
        .map(Json)
}

async fn send_to(
    caller: &Caller,
    kind: DestinationKind,
    name: &str,
    body: JsonBody<SendRequest>,
) -> ApiResult<SendResponse> {
    let destination = caller.destination(kind, name, &[Permission::Write])?;
    let (request, _turn) = body.read(caller).await?;
    caller.audit.add("messages", request.messages.len());
    let messages = request
        .messages
        .into_iter()
        .map(outgoing_message)
        .collect::<ApiResult<Vec<_>>>()?;
    let connection = caller.connect().await?;
    let session = connection
        .jms
        .create_session(AcknowledgeMode::Transacted)
        .await?;
    let mut ids = Vec::new();
    for message in messages {
        let options = SendOptions::default()
            .with_delivery_mode(message.headers().delivery_mode)
            .with_priority(message.headers().priority)
            .with_time_to_live(request.time_to_live_ms.map(Duration::from_millis));
        ids.push(
            session
                .send(&destination, &message, &options)
                .await?
                .to_string(),
        );
    }
    session.commit().await?;
    Ok(SendResponse { ids })
}

/// Converts a JSON message into a `Message` for sending. Fails if a property is invalid, or if the
/// message sets a header that the broker assigns.
fn outgoing_message(mut data: MessageData) -> ApiResult<Message> {
    let assigned = [
        ("id", data.id.is_some()),
        ("send_id", data.send_id.is_some()),
        ("amqp_sections", data.amqp_sections.is_some()),
        ("destination", data.destination.is_some()),
        ("timestamp", data.timestamp.is_some()),
        ("expiration", data.expiration.is_some()),
        ("delivery_count", data.delivery_count.is_some()),
    ];
    if let Some((field, _)) = assigned.into_iter().find(|(_, is_set)| *is_set) {
        return Err(ApiError::bad_request(format!(
            "message field `{field}` is assigned by the broker"
        )));
    }
    let properties = std::mem::take(&mut data.properties);
    let mut message = Message::try_from(data)?;
    for (name, value) in properties {
        message.set_property(&name, value.0)?;
    }
    Ok(message)
}

/// Receives messages from a queue and leases them to the client for a limited time.
///
/// The messages stay in the queue until the client acknowledges the lease. If the lease expires or
/// the client releases it, the broker records a failed delivery attempt for each message.
#[utoipa::path(
    post, path = "/queues/{name}/receive", tag = "queues", request_body = ReceiveRequest,
    responses((status = 200, body = ReceiveResponse)),
)]
pub(super) async fn receive(
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody<ReceiveRequest>,
) -> ApiResult<Json<ReceiveResponse>> {
    let queue = caller.destination(DestinationKind::Queue, &name, &[Permission::Read])?;
    let (request, _turn) = body.read(&caller).await?;
    let limit = in_range("limit", request.limit.unwrap_or(1), 1..=1000)? as usize;
    let timeout = in_range("timeout_ms", request.timeout_ms.unwrap_or(0), 0..=60_000)?;
    let lease_time = in_range("lease_ms", request.lease_ms.unwrap_or(30_000), 1..=600_000)?;
    let selector = parse_selector(request.selector.as_deref())?;
    caller
        .context
        .leases
        .check_capacity(caller.principal.user())?;

    let connection = caller.connect().await?;
    connection.jms.start()?;
    let session = connection
        .jms
        .create_session(AcknowledgeMode::Client)
        .await?;
    // A pull for each of many messages would cost far more than returning a surplus.
    let prefetch = if limit == 1 { 0 } else { limit as u32 };
    let options = ConsumerOptions::default()
        .with_prefetch(prefetch)
        .with_selector(selector);
    let consumer = session.create_consumer_with(&queue, &options).await?;
    let (mut messages, mut bytes) = (Vec::new(), 0);
    while messages.len() < limit && bytes < MAX_LEASE_BYTES {
        let delivery = if messages.is_empty() && timeout > 0 {
            consumer
                .receive_timeout(Duration::from_millis(timeout))
                .await?
        } else {
            consumer.receive_no_wait().await?
        };
        let Some(delivery) = delivery else { break };
        bytes += delivery.message().size();
        messages.push(MessageData::from(delivery.message()));
    }
    consumer.close().await?;

    caller.audit.add("messages", messages.len());
    let (principal, deadline) = (
        caller.principal.clone(),
        Instant::now() + Duration::from_millis(lease_time),
    );
    let lease = (!messages.is_empty()).then(|| {
        caller.context.leases.insert(Lease {
            session,
            connection,
            principal,
            queue,
            deadline,
        })
    });
    Ok(Json(ReceiveResponse { lease, messages }))
}

/// Acknowledges the messages of a lease, which removes them from their queue.
#[utoipa::path(post, path = "/leases/{id}/ack", tag = "queues", responses((status = 204)))]
pub(super) async fn acknowledge_lease(
    caller: Caller,
    Path(id): Path<String>,
) -> ApiResult<StatusCode> {
    let lease = caller.context.leases.take(&id, caller.principal.user())?;
    lease.session.acknowledge().await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Releases the messages of a lease for redelivery.
#[utoipa::path(delete, path = "/leases/{id}", tag = "queues", responses((status = 204)))]
pub(super) async fn release_lease(caller: Caller, Path(id): Path<String>) -> ApiResult<StatusCode> {
    let lease = caller.context.leases.take(&id, caller.principal.user())?;
    lease.connection.jms.close().await?;
    Ok(StatusCode::NO_CONTENT)
}
