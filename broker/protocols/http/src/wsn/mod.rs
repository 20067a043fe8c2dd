//! WS-BaseNotification 1.3 at `/wsn`.
//!
//! A subscription is a non-durable topic consumer, so the broker holds its backlog and applies flow
//! control and the redelivery policy. A pull point is a list of subscriptions, and holds no
//! messages itself.

mod push;
mod request;
mod resources;
mod response;
mod source;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Path;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Router};
use corriere_broker_net::driver::Meter;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::provider::ProviderError;
use corriere_core::soap::{Envelope, Fault, FaultCode, Version};
use corriere_core::{Destination, Message, Properties, Timestamp, encoding, xml};

use self::request::{LEVELS, Operation};
use self::resources::{Resources, Sink};
use self::response::{ADDRESSING, fault};
use crate::body;
use crate::caller::{Caller, Context};
use crate::consumer::Taken;
use crate::error::Error;

const MAX_REQUEST_BYTES: usize = 1024 * 1024;
/// The size at which a `GetMessages` response takes no further message.
const FULL_RESPONSE_BYTES: usize = 1024 * 1024;
const SUBSCRIPTIONS_PATH: &str = "/wsn/subscriptions/";
const PULL_POINTS_PATH: &str = "/wsn/pull-points/";

/// Errors of the broker keep the HTTP status that they have in the REST API. Those of the protocol
/// are SOAP faults.
#[derive(Debug)]
enum Failure {
    Http(Error),
    Soap(Fault),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Http(error)
    }
}

impl From<ProviderError> for Failure {
    fn from(error: ProviderError) -> Self {
        Self::Http(error.into())
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        Self::Soap(fault)
    }
}

pub(crate) fn router() -> Router<Arc<Context>> {
    Router::new()
        .route("/wsn", post(serve))
        .route("/wsn/subscriptions/{id}", post(serve))
        .route("/wsn/pull-points/{id}", post(serve))
        .layer(Extension(Arc::new(Resources::default())))
}

async fn serve(
    caller: Caller,
    Extension(resources): Extension<Arc<Resources>>,
    id: Option<Path<String>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Error> {
    let host = headers
        .get(header::HOST)
        .and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let host = host.ok_or_else(|| Error::bad_request("the request has no valid `Host` header"))?;
    let origin = format!(
        "{}://{host}",
        if caller.is_tls() { "https" } else { "http" }
    );
    let mut meter = caller.meter();
    let max_bytes = caller.context.options.max_body_bytes.min(MAX_REQUEST_BYTES);
    let content = body::read(body, max_bytes, &mut meter).await?;
    meter.set_buffered(content.len());
    meter.release();
    let now = caller.context.broker.provider.clock().now();
    let charset = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| encoding::charset(value.to_str().ok()?));
    let (version, message_id, operation) = decode(&content, charset, now);
    drop(content);

    let id = id.map_or_default(|Path(id)| id);
    let call = Call {
        caller,
        resources,
        id,
        origin,
        version,
        now,
    };
    let mut output = call.caller.output_meter();
    let result = match operation {
        Ok(operation) => Box::pin(call.run(operation, meter, &mut output)).await,
        Err(fault) => Err(fault.into()),
    };
    let (status, envelope) = match result {
        Ok(None) => return Ok(StatusCode::ACCEPTED.into_response()),
        Ok(Some(reply)) => (
            StatusCode::OK,
            reply.envelope(version, message_id.as_deref()),
        ),
        Err(Failure::Soap(fault)) => (response::status(&fault, version), version.fault(&fault)),
        Err(Failure::Http(error)) => return Err(error),
    };
    let envelope = body::charged(envelope.into_bytes(), output);
    Ok((
        status,
        [(header::CONTENT_TYPE, version.content_type())],
        envelope,
    )
        .into_response())
}

/// Returns the SOAP version of a request, its WS-Addressing message id and its operation.
fn decode(
    content: &[u8],
    charset: Option<&str>,
    now: Timestamp,
) -> (Version, Option<String>, Result<Operation, Fault>) {
    let text = match encoding::decode_xml(content, charset) {
        Ok(text) => text,
        Err(error) => {
            let fault = Fault::new(FaultCode::Sender, error);
            return (Version::default(), None, Err(fault));
        }
    };
    let envelope = match Envelope::parse(text.as_bytes(), LEVELS) {
        Ok(envelope) => envelope,
        Err(fault) => return (Version::default(), None, Err(fault)),
    };
    let message_id = envelope
        .headers()
        .iter()
        .find(|header| header.is(ADDRESSING, "MessageID"));
    (
        envelope.version,
        message_id.map(|id| id.text.trim().to_owned()),
        request::read(&envelope, now),
    )
}

/// Decodes a request, and writes the notifications or the fault that would result from it.
///
/// # Panics
/// Panics if the output is not well-formed.
pub fn fuzz(data: &[u8]) {
    let (version, _, operation) = decode(data, None, Timestamp(1_700_000_000_000));
    match operation {
        Ok(Operation::Notify(notifications)) => {
            for (topic, payload) in notifications {
                let notification = response::notification("", &topic, &Message::from_text(payload));
                if let Err(error) = xml::parse(&response::Reply::notify(notification).element(), 1)
                {
                    // The elements around the payload add declarations.
                    assert!(error.to_string().contains("namespaces exceed"), "{error}");
                }
            }
        }
        Ok(_) => {}
        Err(fault) => {
            xml::parse(&version.fault(&fault), 1).expect("a fault should be well-formed");
        }
    }
}

fn to_message((topic, payload): (Destination, String)) -> Message {
    let mut message = Message::from_text(payload);
    message
        .properties_mut_unchecked()
        .set_unchecked(Properties::CONTENT_TYPE, "application/xml".into());
    message.headers_mut().destination = Some(topic);
    message
}

/// An authenticated request.
struct Call {
    caller: Caller,
    resources: Arc<Resources>,
    /// The subscription or pull point in the path. Empty for `/wsn`.
    id: String,
    /// The scheme and the authority by which the client has reached the broker.
    origin: String,
    version: Version,
    now: Timestamp,
}

impl Call {
    async fn run(
        &self,
        operation: Operation,
        input: Meter,
        output: &mut Meter,
    ) -> Result<Option<response::Reply>, Failure> {
        let Self {
            caller,
            resources,
            id,
            origin,
            now,
            ..
        } = self;
        let is_for_broker = matches!(
            operation,
            Operation::Notify(_) | Operation::Subscribe { .. } | Operation::CreatePullPoint
        );
        if is_for_broker && !id.is_empty() {
            return Err(Fault::new(FaultCode::Sender, "send this request to `/wsn`").into());
        }

        let unknown = || {
            let reason = "the subscription or pull point has ended or does not exist";
            fault("wsrf-r:ResourceUnknownFault", *now, reason)
        };
        Ok(Some(match operation {
            Operation::Notify(notifications) => {
                self.caller
                    .send_all(notifications.into_iter().map(to_message).collect(), input)
                    .await?;
                return Ok(None);
            }
            Operation::Subscribe {
                consumer,
                topic,
                ends,
            } => {
                let address = self.subscribe(&consumer, topic, ends).await?;
                response::Reply::subscribed(&address, *now, ends)
            }
            Operation::Renew { ends } => {
                resources
                    .renew(&caller.user, id, ends)
                    .ok_or_else(unknown)?;
                response::Reply::renewed(*now, ends)
            }
            Operation::Unsubscribe => {
                resources
                    .unsubscribe(&caller.user, id)
                    .ok_or_else(unknown)?;
                response::Reply::UNSUBSCRIBED
            }
            Operation::CreatePullPoint => {
                let id = resources.create_pull_point(caller)?;
                response::Reply::pull_point_created(&format!("{origin}{PULL_POINTS_PATH}{id}"))
            }
            Operation::GetMessages { maximum } => {
                let sources = resources
                    .sources(&caller.user, id, *now)
                    .ok_or_else(unknown)?;
                response::Reply::messages(self.pull(sources, maximum, output).await?)
            }
            Operation::DestroyPullPoint => {
                resources
                    .destroy_pull_point(&caller.user, id)
                    .ok_or_else(unknown)?;
                response::Reply::PULL_POINT_DESTROYED
            }
        }))
    }

    /// Creates a subscription for the consumer at `address`, and returns the subscription's own
    /// address.
    async fn subscribe(
        &self,
        address: &str,
        topic: Destination,
        ends: Timestamp,
    ) -> Result<String, Failure> {
        let Self {
            caller,
            resources,
            origin,
            version,
            now,
            ..
        } = self;
        let failed = |reason: &str| fault("wsnt:SubscribeCreationFailedFault", *now, reason);
        let sink = match address.strip_prefix(&format!("{origin}{PULL_POINTS_PATH}")) {
            Some(id) => Sink::PullPoint(id.to_owned()),
            None => {
                let target = caller
                    .context
                    .options
                    .push_origins
                    .target(address, *version);
                Sink::Push(Box::new(target.map_err(|reason| failed(&reason))?))
            }
        };
        let prefix = format!("{origin}{SUBSCRIPTIONS_PATH}");
        let created = resources
            .subscribe(caller, &prefix, topic, sink, ends)
            .await?;
        Ok(created.ok_or_else(|| failed("the pull point has ended or does not exist"))?)
    }

    /// Takes the available messages from `sources` in turn, and returns their XML.
    async fn pull(
        &self,
        mut sources: VecDeque<Arc<source::Source>>,
        maximum: usize,
        meter: &mut Meter,
    ) -> Result<String, Failure> {
        let _permit = self
            .caller
            .context
            .registry
            .reserve(self.caller.user.user())?;
        let (mut taken, mut notifications) = (Taken(Vec::new()), String::new());
        while taken.0.len() < maximum
            && notifications.len() < FULL_RESPONSE_BYTES
            && let Some(source) = sources.pop_front()
        {
            match source.consumer.receive(Duration::ZERO).await {
                Ok(Some(dispatch)) => {
                    taken
                        .0
                        .push((Arc::clone(&source.consumer), dispatch.number));
                    body::make_room(meter, notifications.len() + dispatch.message.size()).await;
                    notifications +=
                        &response::notification(&source.address, &source.topic, &dispatch.message);
                    sources.push_back(source);
                }
                Ok(None) => {}
                Err(error) => {
                    // The broker has ended this subscription, which must not fail later requests
                    // too.
                    self.resources.unsubscribe(&self.caller.user, &source.id);
                    return Err(error.into());
                }
            }
        }

        let receipts: Vec<_> = taken
            .0
            .drain(..)
            .map(|(consumer, number)| consumer.acknowledge(number))
            .collect();
        for receipt in receipts {
            // The other messages are already removed, so the response must deliver them.
            if let Err(error) = receipt.await {
                tracing::debug!(%error, "cannot acknowledge a pulled notification");
            }
        }
        Ok(notifications)
    }
}
