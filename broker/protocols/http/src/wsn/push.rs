//! Posts notifications to consumers.
//!
//! The broker connects only to the origins that its configuration lists. It follows no redirects,
//! uses no proxy, and shows the subscriber nothing of the response.

use std::error::Error;
use std::time::Duration;

use axum::body::Body;
use axum::http::uri::Authority;
use axum::http::{Request, Uri, header};
use corriere_broker_net::driver::Meter;
use corriere_broker_net::mapping::excerpt;
use corriere_broker_net::{Network, OutgoingPermit, Stream, tls};
use corriere_core::Message;
use corriere_core::provider::TlsFiles;
use corriere_core::soap::Version;
use futures_util::StreamExt;
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::response::{self, Reply};
use super::source::Source;
use crate::push_origins::{Origin, PushOrigins};

const PUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause after a failure, which keeps a backlog from flooding a consumer that is down.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
/// How long an unused connection stays open. This is less than most servers allow, so they rarely
/// close it first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_secs(3_600);
const MAX_ADDRESS_BYTES: usize = 2_048;
const MAX_RESPONSE_BYTES: usize = 16 * 1024;

type BoxError = Box<dyn Error + Send + Sync>;

impl PushOrigins {
    /// Checks a consumer's address. The error is a message for the subscriber.
    pub(super) fn target(&self, address: &str, version: Version) -> Result<Target, String> {
        if address.len() <= MAX_ADDRESS_BYTES
            && let Ok(uri) = address.parse::<Uri>()
            && let Some(origin) = Origin::of(&uri)
            && self.contains(&origin)
        {
            return Ok(Target {
                origin,
                uri,
                version,
            });
        }
        Err(format!(
            "consumer `{}` is not allowed; use a pull point, or add its origin to `wsn.pushOrigins` in the listen URL",
            excerpt(address)
        ))
    }
}

/// A consumer at an allowed origin.
#[derive(Debug)]
pub(super) struct Target {
    origin: Origin,
    uri: Uri,
    version: Version,
}

struct Connection {
    sender: SendRequest<Body>,
    /// The task that owns the socket. It ends when the connection is dropped.
    _driver: JoinSet<hyper::Result<()>>,
    permit: OutgoingPermit,
}

/// Posts the messages of `source` one at a time, until the broker ends the subscription.
pub(super) async fn run(source: &Source, target: &Target, network: &Network, mut meter: Meter) {
    let (mut idle, mut is_failing) = (None, false);
    loop {
        let wait = if idle.is_some() {
            IDLE_TIMEOUT
        } else {
            POLL_INTERVAL
        };
        let dispatch = match source.consumer.receive(wait).await {
            Ok(Some(dispatch)) => dispatch,
            Ok(None) => {
                idle = None;
                continue;
            }
            Err(error) => {
                tracing::info!(
                    topic = source.topic.name(),
                    ?error,
                    "WS-Notification subscription has ended"
                );
                return;
            }
        };
        // An outage says nothing about the message, so it waits here without using up its attempts.
        let connection = loop {
            match Box::pin(target.reuse_or_connect(idle.take(), network)).await {
                Ok(connection) => break connection,
                Err(error) => {
                    target.report(source, &format!("cannot connect: {error}"), &mut is_failing);
                }
            }
            sleep(FAILURE_PAUSE).await;
            if source.consumer.is_revoked() {
                return;
            }
        };
        // Each subscription makes a copy of the message, so the copies count towards the user's
        // memory budget.
        meter.reserve(dispatch.message.size()).await;
        let request = target.request(source, &dispatch.message, &mut meter);
        let posted = match request {
            Ok(request) => in_time(Box::pin(post(connection, request, &mut idle))).await,
            Err(error) => Err(error),
        };
        meter.set_buffered(0);
        // If the broker rejects an acknowledgement, it has ended the subscription, and the next
        // receive fails.
        let Err(error) = posted else {
            drop(source.consumer.acknowledge(dispatch.number).await);
            is_failing = false;
            continue;
        };
        let reason = format!("cannot push the notification: {error}");
        target.report(source, &reason, &mut is_failing);
        drop(source.consumer.release(dispatch.number, &reason).await);
        sleep(FAILURE_PAUSE).await;
    }
}

async fn in_time<T>(step: impl Future<Output = Result<T, BoxError>>) -> Result<T, BoxError> {
    timeout(PUSH_TIMEOUT, step)
        .await
        .unwrap_or_else(|_| Err("the consumer did not respond in time".into()))
}

/// Sends a request, and leaves the connection in `idle` if another request can use it.
async fn post(
    mut connection: Connection,
    request: Request<Body>,
    idle: &mut Option<Connection>,
) -> Result<(), BoxError> {
    let response = connection.sender.send_request(request).await?;
    let status = response.status();
    if !status.is_success() {
        return Err(format!("the consumer responded with HTTP {status}").into());
    }
    let (mut chunks, mut bytes) = (Body::new(response.into_body()).into_data_stream(), 0);
    while let Some(chunk) = chunks.next().await {
        match chunk {
            Ok(chunk) if bytes + chunk.len() <= MAX_RESPONSE_BYTES => bytes += chunk.len(),
            _ => return Ok(()),
        }
    }
    if !connection.permit.is_contended() {
        *idle = Some(connection);
    }
    Ok(())
}

impl Target {
    /// Logs the first of a series of failures.
    fn report(&self, source: &Source, reason: &str, is_failing: &mut bool) {
        if !std::mem::replace(is_failing, true) {
            let (topic, host) = (source.topic.name(), self.origin.host.as_str());
            tracing::warn!(topic, host, reason, "WS-Notification consumer is failing");
        }
    }

    /// Builds the request that delivers `message`, and replaces the reservation of `meter` with its
    /// size.
    fn request(
        &self,
        source: &Source,
        message: &Message,
        meter: &mut Meter,
    ) -> Result<Request<Body>, BoxError> {
        let notify = Reply::notify(response::notification(
            &source.address,
            &source.topic,
            message,
        ));
        let envelope = notify.envelope(self.version, None);
        meter.set_buffered(envelope.len());
        meter.release();
        let path = match self.uri.query() {
            Some(query) => format!("{}?{query}", self.uri.path()),
            None => self.uri.path().to_owned(),
        };
        let request = Request::post(path)
            .header(
                header::HOST,
                self.uri.authority().map_or("", Authority::as_str),
            )
            .header(header::CONTENT_TYPE, self.version.content_type())
            .header("soapaction", format!("\"{}\"", notify.action()));
        Ok(request.body(Body::from(envelope))?)
    }

    async fn reuse_or_connect(
        &self,
        idle: Option<Connection>,
        network: &Network,
    ) -> Result<Connection, BoxError> {
        if let Some(mut connection) = idle
            && matches!(
                timeout(PUSH_TIMEOUT, connection.sender.ready()).await,
                Ok(Ok(()))
            )
        {
            return Ok(connection);
        }
        let permit = network.reserve_outgoing().await?;
        in_time(self.connect(permit)).await
    }

    async fn connect(&self, permit: OutgoingPermit) -> Result<Connection, BoxError> {
        let Origin { is_tls, host, port } = &self.origin;
        let socket = TcpStream::connect((host.as_str(), *port)).await?;
        socket.set_nodelay(true)?;
        let stream: Stream = if *is_tls {
            Box::pin(tls::connect(socket, host, TlsFiles::default())).await?
        } else {
            socket.into()
        };
        let mut builder = Builder::new();
        builder.max_buf_size(MAX_RESPONSE_BYTES);
        let (sender, connection) = builder.handshake::<_, Body>(TokioIo::new(stream)).await?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        Ok(Connection {
            sender,
            _driver: driver,
            permit,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumer_must_have_the_scheme_host_and_port_of_a_listed_origin() {
        let origins: PushOrigins = "https://erp.example, http://[::1]:81".parse().unwrap();
        for allowed in [
            "https://ERP.example:443/a?b",
            "https://erp.example",
            "http://[::1]:81/",
        ] {
            origins.target(allowed, Version::V11).unwrap();
        }

        for denied in [
            "http://erp.example/",
            "https://erp.example:444/",
            "https://erp.example:99999/",
            "https://erp.example.evil/",
            "https://erp.example@evil/",
            "https://evil@erp.example/",
            "https://evil/#erp.example",
            "//erp.example",
            "file:///etc/passwd",
        ] {
            assert!(origins.target(denied, Version::V11).is_err(), "{denied}");
        }

        for invalid in [
            "",
            "*",
            "http://*.example",
            "erp.example",
            "http://erp.example/path",
        ] {
            assert!(invalid.parse::<PushOrigins>().is_err(), "{invalid}");
        }
    }
}
