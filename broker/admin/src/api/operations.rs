//! Purging, moving and retrying messages.
//!
//! Each message is processed atomically, but an operation as a whole is not atomic. If the HTTP
//! client disconnects, the operation stops after the current batch of messages.

use std::sync::atomic::{AtomicU64, Ordering};

use corriere_broker::internal::{QueueAdminInternals, QueueCursorInternals};
use corriere_broker::{OperationCounts, PendingMessage, QueueAdmin};
use corriere_broker_net::security::Permission;
use corriere_core::internal::MessageInternals;
use corriere_core::{Body, Message};
use corriere_web::check_stays_json;

use super::selection::{compile_filter, narrow, resolve_ids};
use crate::body::JsonBody;
use crate::context::Caller;
use crate::error::{ApiError, ApiResult};
use crate::extract::{Json, Path};
use crate::model::{
    EditRequest, MessageData, MessageFilter, MoveRequest, OperationResult, parse_target,
};

/// Deletes messages from a queue. Messages that are in flight are skipped.
#[utoipa::path(
    post, path = "/queues/{name}/purge", tag = "queues", request_body = MessageFilter,
    responses((status = 200, body = OperationResult)),
)]
pub(super) async fn purge_queue(
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody<MessageFilter>,
) -> ApiResult<Json<OperationResult>> {
    let queue = caller.queue(&name, &[Permission::Admin])?;
    let (filter, _turn) = body.read(&caller).await?;
    purge(&caller, queue, filter).await
}

/// Deletes messages from a durable subscription. Messages that are in flight are skipped.
#[utoipa::path(
    post, path = "/subscriptions/{client_id}/{name}/purge", tag = "subscriptions", request_body = MessageFilter,
    responses((status = 200, body = OperationResult)),
)]
pub(super) async fn purge_subscription(
    caller: Caller,
    Path((client_id, name)): Path<(String, String)>,
    body: JsonBody<MessageFilter>,
) -> ApiResult<Json<OperationResult>> {
    let subscription = caller.subscription(&client_id, &name)?;
    let (filter, _turn) = body.read(&caller).await?;
    purge(&caller, subscription, filter).await
}

pub(super) async fn purge(
    caller: &Caller,
    queue: QueueAdmin,
    mut filter: MessageFilter,
) -> ApiResult<Json<OperationResult>> {
    caller.audit.add("filter", &filter);
    authorize_filter(caller, &queue, &filter)?;
    let unreadable = resolve_ids(caller, &queue, &mut filter).await?;
    let mut counts = narrow(queue, &filter)
        .purge(compile_filter(filter)?)
        .await?;
    counts.unreadable += unreadable;
    Ok(report(caller, counts, 0))
}

/// Moves or copies messages to another queue or topic.
#[utoipa::path(
    post, path = "/queues/{name}/move", tag = "queues", request_body = MoveRequest,
    responses((status = 200, body = OperationResult)),
)]
pub(super) async fn move_messages(
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody<MoveRequest>,
) -> ApiResult<Json<OperationResult>> {
    // Without the read permission, a user could read the messages by moving them to another queue.
    let queue = caller.queue(&name, &[Permission::Admin, Permission::Read])?;
    let (mut request, _turn) = body.read(&caller).await?;
    caller.audit.add("request", &request);
    let target = parse_target(&request.to)?;
    caller.require(Permission::Write, &target)?;
    let unreadable = if request.copy {
        0
    } else {
        resolve_ids(&caller, &queue, &mut request.filter).await?
    };
    let queue = narrow(queue, &request.filter);
    let matches = compile_filter(request.filter)?;
    caller.pay_for(&target).await?;
    let mut counts = if request.copy {
        queue.copy_to(&target, matches).await?
    } else {
        queue.move_to(&target, matches).await?
    };
    counts.unreadable += unreadable;
    Ok(report(&caller, counts, 0))
}

/// Moves dead letters back to their original destinations and resets their delivery counts.
#[utoipa::path(
    post, path = "/queues/{name}/retry", tag = "queues", request_body = MessageFilter,
    responses((status = 200, body = OperationResult)),
)]
pub(super) async fn retry(
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody<MessageFilter>,
) -> ApiResult<Json<OperationResult>> {
    let queue = caller.queue(&name, &[Permission::Admin])?;
    let (mut filter, _turn) = body.read(&caller).await?;
    caller.audit.add("filter", &filter);
    authorize_filter(&caller, &queue, &filter)?;
    let unreadable = resolve_ids(&caller, &queue, &mut filter).await?;
    let queue = narrow(queue, &filter).with_payer(caller.payer());
    let (matches, denied) = (compile_filter(filter)?, AtomicU64::new(0));
    // The original destination is a message property, which any sender can set.
    let is_allowed = |message: &Message| {
        let is_allowed = message
            .original_destination()
            .is_none_or(|to| caller.principal.may(Permission::Write, &to));
        denied.fetch_add(u64::from(!is_allowed), Ordering::Relaxed);
        is_allowed
    };
    let mut counts = queue
        .retry(|message| matches(message) && is_allowed(message))
        .await?;
    counts.unreadable += unreadable;
    Ok(report(&caller, counts, denied.into_inner()))
}

/// Changes the body or the properties of one dead letter and retries it, in one atomic step.
///
/// The caller becomes the message's `JMSXUserID`. If the retry is not done, the dead letter is
/// unchanged. Otherwise the answer contains the original.
#[utoipa::path(
    post, path = "/queues/{name}/retry-edited", tag = "queues", request_body = EditRequest,
    responses((status = 200, body = OperationResult)),
)]
pub(super) async fn retry_edited(
    caller: Caller,
    Path(name): Path<String>,
    body: JsonBody<EditRequest>,
) -> ApiResult<Json<OperationResult>> {
    let queue = caller.queue(&name, &[Permission::Admin, Permission::Read])?;
    let (request, _turn) = body.read(&caller).await?;
    // The audit log must not contain the content of messages.
    caller.audit.add("entry", &request.entry);
    caller.audit.add("id", &request.id);
    caller.audit.add("body_replaced", request.body.is_some());
    caller.audit.add(
        "set_properties",
        Vec::from_iter(request.set_properties.keys()),
    );
    caller
        .audit
        .add("remove_properties", &request.remove_properties);

    let pending = find_letter(&caller, &queue, &request).await?;
    // A parked message without an original destination is retried where it was sent, which may not
    // be this queue.
    let sent_to = pending
        .message
        .headers()
        .destination
        .as_ref()
        .unwrap_or(queue.destination());
    let target = pending
        .message
        .original_destination()
        .unwrap_or_else(|| sent_to.clone());
    caller.require(Permission::Write, &target)?;
    let mut edited = edit(&pending.message, request)?;
    // Consumers trust this property to name the author of the content.
    corriere_broker_net::set_user_id(&mut edited, caller.principal.user());
    caller.pay_for(&target).await?;
    let original = MessageData::from(&*pending.message);
    let counts = queue.retry_edited(pending, edited).await?;
    let Json(mut result) = report(&caller, counts, 0);
    result.original = (result.done > 0).then_some(original);
    Ok(Json(result))
}

async fn find_letter(
    caller: &Caller,
    queue: &QueueAdmin,
    request: &EditRequest,
) -> ApiResult<PendingMessage> {
    let mut filter = MessageFilter {
        entries: request.entry.clone().map(|entry| vec![entry]),
        ..MessageFilter::default()
    };
    if !request.id.is_empty() {
        filter.ids = Some(vec![request.id.clone()]);
    } else if request.entry.is_none() {
        return Err(ApiError::bad_request(
            "name the dead letter with the field `entry` or `id`",
        ));
    }
    resolve_ids(caller, queue, &mut filter).await?;

    let mut cursor = narrow(queue.clone(), &filter).candidates();
    match cursor.next_with_state().await {
        Some(Ok(pending)) => Ok(pending),
        _ => Err(ApiError::not_found(format!(
            "queue `{}` has no readable message `{}`; browse the queue again",
            queue.destination().name(),
            request.entry.as_ref().unwrap_or(&request.id)
        ))),
    }
}

/// Returns `original` with the requested changes, and without the AMQP encoding that holds its old
/// content.
fn edit(original: &Message, request: EditRequest) -> ApiResult<Message> {
    let EditRequest {
        body,
        set_properties,
        remove_properties,
        ..
    } = request;
    for name in set_properties.keys().chain(&remove_properties) {
        if name.starts_with("dlq") || name.starts_with("AMQ_SCHEDULE") || name == "JMSXUserID" {
            return Err(ApiError::bad_request(format!(
                "property `{name}` cannot be edited"
            )));
        }
    }

    let mut edited = Message::new(match body {
        Some(body) => Body::try_from(body)?,
        None => original.body().clone(),
    });
    check_stays_json(bytes_of(original.body()), bytes_of(edited.body()))
        .map_err(ApiError::bad_request)?;
    *edited.headers_mut() = original.headers().clone();
    *edited.properties_mut_unchecked() = original.properties().clone();
    for name in remove_properties {
        if edited.properties_mut_unchecked().remove(&name).is_none() {
            return Err(ApiError::bad_request(format!(
                "the message has no property `{name}`"
            )));
        }
    }

    for (name, value) in set_properties {
        edited.set_property(&name, value.0)?;
    }
    Ok(edited)
}

fn bytes_of(body: &Body) -> &[u8] {
    match body {
        Body::Text(Some(text)) => text.as_bytes(),
        Body::Bytes(bytes) => bytes.as_bytes(),
        _ => &[],
    }
}

/// Checks that the caller has read permission on the queue if the filter has a selector or a
/// failure cause. Without this check, a user could infer message properties from the number of
/// matches.
fn authorize_filter(caller: &Caller, queue: &QueueAdmin, filter: &MessageFilter) -> ApiResult<()> {
    if filter.selector.is_some() || filter.cause.is_some() {
        caller.require(Permission::Read, queue.destination())?;
    }
    Ok(())
}

fn report(caller: &Caller, counts: OperationCounts, denied: u64) -> Json<OperationResult> {
    let OperationCounts {
        matched,
        done,
        skipped,
        without_destination,
        rejected_full,
        unreadable,
        ..
    } = counts;
    caller.audit.add("done", done);
    let matched = matched + denied;
    Json(OperationResult {
        matched,
        done,
        skipped,
        without_destination,
        rejected_full,
        denied,
        unreadable,
        original: None,
    })
}
