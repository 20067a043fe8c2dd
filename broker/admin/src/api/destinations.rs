//! Listing, creating and deleting queues, topics and durable subscriptions.

use std::time::Duration;

use axum::http::StatusCode;
use corriere_broker::internal::BrokerInternals;
use corriere_broker::{DestinationStats, DestinationStatus, WaitReason};
use corriere_broker_net::security::{Permission, scoped_name};
use corriere_broker_store::SubscriptionName;
use corriere_core::provider::SHARED_CLIENT_ID;
use corriere_core::{DestinationKind, Timestamp};

use crate::body::JsonBody;
use crate::context::{Caller, Context, missing};
use crate::error::{ApiError, ApiResult};
use crate::extract::{Json, Path};
use crate::model::{
    AssignRequest, AssignResponse, Counts, DestinationInfo, Stall, StallReason, SubscriptionInfo,
};

/// The age of the oldest message from which messages that a consumer holds count as a stall.
const HELD_TOO_LONG: Duration = Duration::from_secs(30);

/// Lists the queues.
#[utoipa::path(get, path = "/queues", tag = "queues", responses((status = 200, body = Vec<DestinationInfo>)))]
pub(super) async fn list_queues(caller: Caller) -> Json<Vec<DestinationInfo>> {
    let queues = caller
        .status()
        .destinations
        .into_iter()
        .filter(|it| !it.destination.is_topic());
    Json(
        queues
            .map(|status| describe(&caller.context, &status))
            .collect(),
    )
}

/// Returns the state of a queue.
#[utoipa::path(
    get, path = "/queues/{name}", tag = "queues",
    responses((status = 200, body = DestinationInfo)),
)]
pub(super) async fn get_queue(
    caller: Caller,
    Path(name): Path<String>,
) -> ApiResult<Json<DestinationInfo>> {
    get(&caller, DestinationKind::Queue, &name)
}

/// Creates a queue if it does not exist.
#[utoipa::path(put, path = "/queues/{name}", tag = "queues", responses((status = 204)))]
pub(super) async fn create_queue(
    caller: Caller,
    Path(name): Path<String>,
) -> ApiResult<StatusCode> {
    create(&caller, DestinationKind::Queue, &name).await
}

/// Deletes a queue and its messages. Responds with HTTP 409 if the queue is in use.
#[utoipa::path(delete, path = "/queues/{name}", tag = "queues", responses((status = 204)))]
pub(super) async fn delete_queue(
    caller: Caller,
    Path(name): Path<String>,
) -> ApiResult<StatusCode> {
    delete(&caller, DestinationKind::Queue, &name).await
}

/// Stops dispatching the messages of a queue until it is resumed, even after a restart. Sends are
/// still accepted.
#[utoipa::path(post, path = "/queues/{name}/pause", tag = "queues", responses((status = 204)))]
pub(super) async fn pause_queue(caller: Caller, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let queue = caller.queue(&name, &[Permission::Admin])?;
    queue.pause().await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Resumes a paused queue.
#[utoipa::path(post, path = "/queues/{name}/resume", tag = "queues", responses((status = 204)))]
pub(super) async fn resume_queue(
    caller: Caller,
    Path(name): Path<String>,
) -> ApiResult<StatusCode> {
    let queue = caller.queue(&name, &[Permission::Admin])?;
    queue.resume().await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the topics.
#[utoipa::path(get, path = "/topics", tag = "topics", responses((status = 200, body = Vec<DestinationInfo>)))]
pub(super) async fn list_topics(caller: Caller) -> Json<Vec<DestinationInfo>> {
    let topics = caller
        .status()
        .destinations
        .into_iter()
        .filter(|it| it.destination.is_topic());
    Json(
        topics
            .map(|status| describe(&caller.context, &status))
            .collect(),
    )
}

/// Returns the state of a topic.
#[utoipa::path(
    get, path = "/topics/{name}", tag = "topics",
    responses((status = 200, body = DestinationInfo)),
)]
pub(super) async fn get_topic(
    caller: Caller,
    Path(name): Path<String>,
) -> ApiResult<Json<DestinationInfo>> {
    get(&caller, DestinationKind::Topic, &name)
}

/// Creates a topic if it does not exist.
#[utoipa::path(put, path = "/topics/{name}", tag = "topics", responses((status = 204)))]
pub(super) async fn create_topic(
    caller: Caller,
    Path(name): Path<String>,
) -> ApiResult<StatusCode> {
    create(&caller, DestinationKind::Topic, &name).await
}

/// Deletes a topic and its durable subscriptions. Responds with HTTP 409 if the topic is in use.
#[utoipa::path(delete, path = "/topics/{name}", tag = "topics", responses((status = 204)))]
pub(super) async fn delete_topic(
    caller: Caller,
    Path(name): Path<String>,
) -> ApiResult<StatusCode> {
    delete(&caller, DestinationKind::Topic, &name).await
}

/// Lists the durable subscriptions.
#[utoipa::path(
    get, path = "/subscriptions", tag = "subscriptions",
    responses((status = 200, body = Vec<SubscriptionInfo>)),
)]
pub(super) async fn list_subscriptions(caller: Caller) -> Json<Vec<SubscriptionInfo>> {
    let subscriptions = caller
        .subscriptions()
        .into_iter()
        .map(|it| SubscriptionInfo {
            owner: caller
                .context
                .network
                .subscription_owner(&it.client_id, &it.name)
                .map(str::to_owned),
            client_id: it.client_id.to_string(),
            name: it.name.to_string(),
            topic: it.topic.name().to_owned(),
            selector: it.selector.map(|selector| selector.as_str().to_owned()),
            no_local: it.no_local,
            active: it.is_active,
            consumers: it.consumers,
            counts: counts(&it.counts),
        });
    Json(subscriptions.collect())
}

/// Deletes a durable subscription and its messages. Responds with HTTP 409 if the subscription is
/// in use.
#[utoipa::path(
    delete, path = "/subscriptions/{client_id}/{name}", tag = "subscriptions",
    responses((status = 204)),
)]
pub(super) async fn delete_subscription(
    caller: Caller,
    Path((client_id, name)): Path<(String, String)>,
) -> ApiResult<StatusCode> {
    caller.audit.add(
        "pending",
        caller.subscription(&client_id, &name)?.counts().pending,
    );
    caller
        .broker()
        .delete_subscription(&client_id, &name)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Assigns a durable subscription to a user, who can then resume it with its messages.
///
/// The user's name becomes the prefix of the client id, or of the name of a shared subscription.
/// Responds with HTTP 409 if the subscription has a consumer, or if the user already has a
/// subscription with that client id and name.
#[utoipa::path(
    post, path = "/subscriptions/{client_id}/{name}/assign", tag = "subscriptions", request_body = AssignRequest,
    responses((status = 200, body = AssignResponse)),
)]
pub(super) async fn assign_subscription(
    caller: Caller,
    Path((client_id, name)): Path<(String, String)>,
    body: JsonBody<AssignRequest>,
) -> ApiResult<Json<AssignResponse>> {
    caller.require_admin()?;
    let (request, _turn) = body.read(&caller).await?;
    caller.audit.add("request", &request);
    let from = SubscriptionName {
        client_id: client_id.into(),
        name: name.into(),
    };
    let mut to = from.clone();
    let part = if &*from.client_id == SHARED_CLIENT_ID {
        &mut to.name
    } else {
        &mut to.client_id
    };
    let prefix = request
        .previous_user
        .map_or_default(|user| scoped_name(user, ""));
    let Some(unscoped) = part.strip_prefix(&*prefix) else {
        return Err(ApiError::bad_request(format!(
            "`{part}` does not start with `{prefix}`"
        )));
    };

    *part = scoped_name(&request.user, unscoped);
    if caller
        .context
        .network
        .subscription_owner(&to.client_id, &to.name)
        != Some(request.user.as_str())
    {
        return Err(ApiError::bad_request(format!(
            "user `{}` does not exist",
            request.user
        )));
    }

    let response = AssignResponse {
        client_id: to.client_id.to_string(),
        name: to.name.to_string(),
    };
    caller.broker().rename_subscription(from, to).await?;
    Ok(Json(response))
}

fn get(caller: &Caller, kind: DestinationKind, name: &str) -> ApiResult<Json<DestinationInfo>> {
    let destination = caller.destination(kind, name, &[])?;
    let status = if caller.may_see(&destination) {
        caller.broker().destination_status(&destination)
    } else {
        None
    };
    Ok(Json(describe(
        &caller.context,
        &status.ok_or_else(|| missing(&destination))?,
    )))
}

async fn create(caller: &Caller, kind: DestinationKind, name: &str) -> ApiResult<StatusCode> {
    let destination = caller.destination(kind, name, &[Permission::Admin])?;
    if destination.is_physical() {
        caller.pay_for(&destination).await?;
    }
    caller.broker().create_destination(&destination).await?;
    if !destination.is_topic() && !destination.is_temporary() {
        caller.broker().keep_queue(&destination).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn delete(caller: &Caller, kind: DestinationKind, name: &str) -> ApiResult<StatusCode> {
    let destination = caller.destination(kind, name, &[Permission::Admin])?;
    caller.audit.add(
        "pending",
        caller
            .broker()
            .counts(&destination)
            .ok_or_else(|| missing(&destination))?
            .pending,
    );
    caller.broker().delete_destination(&destination).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) fn describe(context: &Context, status: &DestinationStatus) -> DestinationInfo {
    let history = context.history.lock();
    let is_progressing = history.is_progressing(&status.destination, &status.stats);
    let stalls = status.wait_reasons.iter().filter(|reason| match reason {
        WaitReason::UnmatchedSelector | WaitReason::FlowControl { .. } | WaitReason::Paused => true,
        // Every running handler holds a message.
        WaitReason::OpenTransaction | WaitReason::Unacknowledged => {
            !is_progressing && status.oldest_message_age >= Some(HELD_TOO_LONG)
        }
        // Dead letters are expected to wait for an operator.
        WaitReason::NoConsumer if status.is_dead_letter_queue => false,
        // The progress of other subscribers must not hide an offline subscription.
        WaitReason::NoConsumer if status.destination.is_topic() => true,
        // These reasons also occur in a healthy queue that is busy, or whose clients poll for
        // messages.
        _ => !is_progressing,
    });
    DestinationInfo {
        name: status.destination.name().to_owned(),
        temporary: status.destination.is_temporary(),
        dead_letter_queue: status.is_dead_letter_queue,
        suppressed_duplicates: status.holds_suppressed_duplicates(),
        consumers: status.consumers,
        memory_used: status.memory_used,
        blocked_sends: status.blocked_sends,
        paused: status.is_paused,
        oldest_message_age_seconds: status.oldest_message_age.map(|age| age.as_secs()),
        counts: counts(&status.stats),
        rates: history.rates(&status.destination),
        stalls: stalls
            .map(|reason| explain(reason, status.destination.is_topic(), context.now()))
            .collect(),
    }
}

fn explain(reason: &WaitReason, is_topic: bool, now: Timestamp) -> Stall {
    let stall = |reason, detail: &str| Stall {
        reason,
        detail: detail.to_owned(),
    };
    match reason {
        WaitReason::NoConsumer if is_topic => stall(
            StallReason::NoConsumer,
            "A durable subscription has messages, but its subscriber is offline. Start the subscriber, or \
             delete the subscription if it is no longer needed.",
        ),
        WaitReason::NoConsumer => stall(
            StallReason::NoConsumer,
            "Messages are waiting, but no consumer is attached. Check that the consuming application is \
             running and that its listener is not paused.",
        ),
        WaitReason::PrefetchFull => stall(
            StallReason::PrefetchFull,
            "The consumers accept no more messages and have acknowledged none recently. Check for a \
             blocked handler, a missing acknowledgement or an open transaction.",
        ),
        WaitReason::RedeliveryDelay { until } => stall(
            StallReason::RedeliveryDelay,
            &format!(
                "A message failed and will be redelivered in {} s. Its consumer receives no other \
                 messages until then, unless redelivery is `non_blocking`.",
                until.since(now).as_millis().div_ceil(1000)
            ),
        ),
        WaitReason::UnmatchedSelector => stall(
            StallReason::UnmatchedSelector,
            "The first waiting message matches no consumer's selector. Compare the selectors with the \
             names and types of the message's properties.",
        ),
        WaitReason::Paused => stall(
            StallReason::Paused,
            "An operator has paused the queue. It accepts messages, but dispatches none until it is resumed.",
        ),
        WaitReason::BlockedGroup => stall(
            StallReason::BlockedGroup,
            "The first waiting message belongs to a message group whose consumer is busy, or whose earlier \
             message awaits redelivery. The other consumers may not take it.",
        ),
        WaitReason::OpenTransaction => stall(
            StallReason::OpenTransaction,
            "A transaction has received messages but has not committed. Check the client, or close its \
             connection to roll the transaction back.",
        ),
        WaitReason::PreparedBranch => stall(
            StallReason::PreparedBranch,
            "A prepared XA branch holds messages. Start its transaction manager, or resolve the branch with \
             `corriere transactions`.",
        ),
        WaitReason::Unacknowledged => stall(
            StallReason::Unacknowledged,
            "Consumers have received messages but have acknowledged none recently. Check for a blocked \
             handler or a missing acknowledgement.",
        ),
        WaitReason::FlowControl { limit } => stall(
            StallReason::FlowControl,
            &format!(
                "Producers are blocked because {limit}. Consume or purge messages, or raise the limit."
            ),
        ),
        other => stall(
            StallReason::Other,
            &format!("Messages are waiting: {other:?}."),
        ),
    }
}

fn counts(stats: &DestinationStats) -> Counts {
    Counts {
        pending: stats.pending,
        in_flight: stats.in_flight,
        enqueued: stats.enqueued + stats.moved_in,
        acknowledged: stats.acknowledged,
        redelivered: stats.redelivered,
        dead_lettered: stats.dead_lettered,
        expired: stats.expired,
        dropped: stats.discarded + stats.evicted,
        removed: stats.purged + stats.moved_out,
    }
}
