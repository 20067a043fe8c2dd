//! The HTTP routes of the messaging API. The OpenAPI document is generated from their declarations
//! and doc comments.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::{Path, RawQuery};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use corriere_broker_net::SMALL_FRAME_BYTES;
use corriere_core::Selector;
use corriere_core::internal::SelectorInternals;
use serde_json::json;
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::browser::OPENAPI_PATH;
use crate::caller::{Caller, Context};
use crate::consumer::Taken;
use crate::error::{Error, Result};
use crate::parameters::Parameters;
use crate::registry::Lease;
use crate::{body, message};

/// How long a receive request waits for a message by default. ActiveMQ uses the same value.
const DEFAULT_READ_TIMEOUT: Duration = Duration::from_secs(20);

/// The destination name in the path. This is an alias because utoipa cannot analyse an optional
/// `Path`.
type OptionalName = Option<Path<String>>;

#[derive(OpenApi)]
#[openapi(info(title = "Corriere messaging API"), paths(send, receive), security(("basic" = []), ("bearer" = []), ()))]
struct Document;

pub(crate) fn router() -> Router<Arc<Context>> {
    // These routes are added separately because OpenAPI cannot describe a path parameter that
    // contains slashes.
    let messages = get(receive).delete(receive).post(send);
    let (router, document) = OpenApiRouter::with_openapi(Document::openapi())
        .route("/api/message", messages.clone())
        .route("/api/message/", messages.clone())
        .route("/api/message/{*name}", messages)
        .routes(routes!(acknowledge))
        .routes(routes!(release))
        .routes(routes!(extend))
        .split_for_parts();
    let mut document = json!(document);
    document["components"]["securitySchemes"] = json!({
        "basic": { "type": "http", "scheme": "basic" },
        "bearer": { "type": "http", "scheme": "bearer" },
    });
    router
        .route(
            OPENAPI_PATH,
            get(move || std::future::ready(Json(document))),
        )
        .fallback(|| async {
            Error::new(StatusCode::NOT_FOUND, "unknown path; see /api/openapi.json")
        })
}

/// Sends a message.
///
/// Parameters that are not listed here become string properties. Parameters may also be sent as a
/// form, whose `body` field holds the text of the message.
#[utoipa::path(
    post, path = "/api/message/{name}", tag = "messages",
    params(
        ("name" = String, Path, description = "The name of the destination."),
        ("type" = Option<String>, Query, description = "`queue` or `topic`. Default: `topic`."),
        ("destination" = Option<String>, Query, description = "Overrides the path, as in `queue://orders`."),
        ("amq-msg-type" = Option<String>, Query, description = "The JMS body type, such as `bytes` or `map`."),
        ("JMSCorrelationID" = Option<String>, Query, description = "The correlation id."),
        ("JMSReplyTo" = Option<String>, Query, description = "The destination for replies."),
        ("JMSType" = Option<String>, Query, description = "The application's message type."),
        ("JMSPriority" = Option<u8>, Query, description = "0 to 9. Default: 4."),
        ("JMSTimeToLive" = Option<u64>, Query, description = "Milliseconds. Default: unlimited."),
        ("JMSDeliveryMode" = Option<String>, Query, description = "`persistent` (default) or `non_persistent`."),
        ("action" = Option<String>, Query, description = "`unsubscribe` closes a topic subscription instead."),
        ("clientId" = Option<String>, Query, description = "The subscription that `unsubscribe` closes."),
    ),
    request_body(content = String, content_type = "*/*", description = "The body of the message."),
    responses(
        (status = 200, description = "The broker has stored the message.", body = String, headers(("messageID"))),
        (status = "default", description = "The request failed.", body = String),
    ),
)]
async fn send(
    caller: Caller,
    name: OptionalName,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    body: Body,
) -> Result<Response> {
    let Context {
        broker,
        options,
        registry,
        ..
    } = &*caller.context;
    let mut parameters = Parameters::from_query(query.as_deref())?;
    let content_type = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let name = name.as_ref().map(|it| it.as_str());
    let may_be_large = body
        .size_hint()
        .upper()
        .is_none_or(|bytes| bytes > SMALL_FRAME_BYTES as u64);
    let (mut destination, mut denial) = (None, None);
    if !message::is_form(content_type) {
        let destination = destination.insert(parameters.take_destination(name, &headers)?);
        if may_be_large {
            caller.check_write(destination).await?;
        }
    } else if may_be_large {
        // The fields of a form can name another destination, so a denial only limits how much is
        // read.
        denial = match parameters.clone().take_destination(name, &headers) {
            Ok(named) => caller.check_write(&named).await.err(),
            Err(_) => Some(Error::bad_request(format!(
                "a form of more than {SMALL_FRAME_BYTES} bytes needs a valid destination in the URL"
            ))),
        };
    }

    let mut max_bytes = options.max_body_bytes;
    if denial.is_some() {
        max_bytes = max_bytes.min(SMALL_FRAME_BYTES);
    }
    let mut meter = caller.meter();
    let content = body::read(body, max_bytes, &mut meter)
        .await
        .map_err(|error| denial.unwrap_or(error))?;
    let destination = match destination {
        Some(destination) => destination,
        None => {
            parameters.add_form(&content, content_type)?;
            parameters.take_destination(name, &headers)?
        }
    };
    if parameters.has("action", "unsubscribe")
        && let Some(client_id) = parameters.take("clientId")
    {
        registry.unsubscribe(&(caller.user.clone(), client_id, destination));
        return Ok(StatusCode::OK.into_response());
    }

    if parameters.take_flag("sync")? {
        return Err(Error::bad_request(
            "`sync` is not supported; set `JMSReplyTo` and receive the reply",
        ));
    }

    let mut message = message::decode(
        parameters,
        content_type,
        &content,
        broker.provider.clock().now(),
    )?;
    drop(content);
    message.headers_mut().destination = Some(destination);
    let id = caller.send(message, meter).await?;
    Ok(([("messageID", id.to_string())], "Message sent").into_response())
}

/// Receives a message, waiting for one if none is available.
///
/// Without the `lease` parameter, the broker removes the message before it responds. A DELETE
/// request to this path also receives a message.
#[utoipa::path(
    get, path = "/api/message/{name}", tag = "messages",
    params(
        ("name" = String, Path, description = "The name of the destination."),
        ("type" = Option<String>, Query, description = "`queue` or `topic`. Default: `topic`."),
        ("destination" = Option<String>, Query, description = "Overrides the path, as in `queue://orders`."),
        ("readTimeout" = Option<u64>, Query, description = "Milliseconds to wait. Default: 20000."),
        ("lease" = Option<u64>, Query, description = "Milliseconds within which the client must acknowledge."),
        ("selector" = Option<String>, Query, description = "A JMS selector. It may also be sent as a header."),
        ("clientId" = Option<String>, Query, description = "Keeps a topic subscription open between requests."),
        ("oneShot" = Option<bool>, Query, description = "Closes the topic subscription after this request."),
        ("json" = Option<bool>, Query, description = "Labels text without a media type as JSON."),
        ("xml" = Option<bool>, Query, description = "Labels text without a media type as XML."),
    ),
    responses(
        (status = 200, description = "The body of the message.", body = String, content_type = "*/*", headers(
            ("id"), ("destination"), ("correlation-id"), ("reply-to"), ("type"), ("priority"), ("persistent"),
            ("timestamp"), ("expires"), ("redelivered"), ("JMSXDeliveryCount"), ("amq-msg-type"),
            ("properties", description = "The properties of the message, as a JSON object."),
            ("lease-id", description = "The id of the lease, if one was requested."),
        )),
        (status = 204, description = "No message arrived in time."),
        (status = "default", description = "The request failed.", body = String),
    ),
)]
async fn receive(
    caller: Caller,
    name: OptionalName,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response> {
    let mut parameters = Parameters::from_query(query.as_deref())?;
    let destination = parameters.take_destination(name.as_ref().map(|it| it.as_str()), &headers)?;
    let selector = parameters
        .take_or_header("selector", &headers)
        .unwrap_or_default();
    let selector = Selector::parse_converting(&selector).map_err(Error::bad_request)?;
    let wait = parameters
        .take_duration("readTimeout")?
        .unwrap_or(DEFAULT_READ_TIMEOUT);
    let (lease, is_one_shot) = (
        parameters.take_duration("lease")?,
        parameters.take_flag("oneShot")?,
    );
    let text_type = match (parameters.take_flag("json")?, parameters.take_flag("xml")?) {
        (true, _) => "application/json",
        (_, true) => "application/xml",
        _ => "text/plain; charset=utf-8",
    };
    // A queue keeps its messages between requests, so only a topic needs a lasting consumer.
    let client_id = parameters
        .take("clientId")
        .filter(|_| destination.is_topic());
    let key = client_id.map(|id| (caller.user.clone(), id, destination.clone()));
    parameters.finish()?;

    let registry = &caller.context.registry;
    let permit = registry.reserve(caller.user.user())?;
    let open = Box::pin(caller.subscribe(destination, selector.clone()));
    let consumer = match &key {
        Some(key) => registry.subscriber(key, open).await?,
        None => open.await?,
    };
    if consumer.selector != selector {
        return Err(Error::new(
            StatusCode::CONFLICT,
            "the subscription has another selector; unsubscribe first",
        ));
    }
    let received = tokio::select! {
        received = consumer.receive(wait) => received,
        // The subscription stays, so that the client can continue with a new token.
        reason = caller.user.lapsed() => return Err(Error::new(StatusCode::UNAUTHORIZED, reason)),
    };
    if let Some(key) = key.filter(|_| is_one_shot || received.is_err()) {
        registry.unsubscribe(&key);
    }
    let Some(dispatch) = received? else {
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    let (mut taken, mut meter) = (
        Taken(vec![(Arc::clone(&consumer), dispatch.number)]),
        caller.output_meter(),
    );
    body::make_room(&mut meter, dispatch.message.size()).await;
    taken.0.clear();
    let (headers, content) = message::encode(&dispatch.message, dispatch.delivery_count, text_type);
    let response = (headers, body::charged(content, meter)).into_response();
    let Some(duration) = lease else {
        consumer.acknowledge(dispatch.number).await?;
        return Ok(response);
    };
    let lease = Lease {
        consumer,
        number: dispatch.number,
        _permit: permit,
    };
    Ok((
        [(
            "lease-id",
            registry.add_lease(caller.user.clone(), lease, duration),
        )],
        response,
    )
        .into_response())
}

/// Acknowledges a leased message, which removes the message from its destination.
#[utoipa::path(
    post, path = "/api/lease/{id}/ack", tag = "leases",
    responses((status = 204), (status = 404, description = "The lease has expired.", body = String)),
)]
async fn acknowledge(caller: Caller, Path(id): Path<String>) -> Result<StatusCode> {
    let lease = caller.context.registry.take_lease(caller.user, &id)?;
    lease.consumer.acknowledge(lease.number).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Releases a leased message. The broker redelivers or dead-letters it according to the redelivery
/// policy.
#[utoipa::path(
    post, path = "/api/lease/{id}/nack", tag = "leases",
    responses((status = 204), (status = 404, description = "The lease has expired.", body = String)),
)]
async fn release(caller: Caller, Path(id): Path<String>) -> Result<StatusCode> {
    let lease = caller.context.registry.take_lease(caller.user, &id)?;
    lease
        .consumer
        .release(lease.number, "the HTTP client released the message")
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Sets the time that remains until a message's lease expires.
#[utoipa::path(
    post, path = "/api/lease/{id}/extend", tag = "leases",
    params(("id" = String, Path), ("lease" = u64, Query, description = "The remaining time in milliseconds.")),
    responses((status = 204), (status = 404, description = "The lease has expired.", body = String)),
)]
async fn extend(
    caller: Caller,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<StatusCode> {
    let mut parameters = Parameters::from_query(query.as_deref())?;
    let duration = parameters
        .take_duration("lease")?
        .ok_or_else(|| Error::bad_request("`lease` is required"))?;
    parameters.finish()?;
    caller
        .context
        .registry
        .extend_lease(caller.user, &id, duration)?;
    Ok(StatusCode::NO_CONTENT)
}
