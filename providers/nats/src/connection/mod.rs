//! Connects to NATS, watches the connection and makes requests.

mod replies;
mod servers;

use std::fmt::Display;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_nats::connection::State;
use async_nats::{
    Client, Event, HeaderMap, PublishError, PublishErrorKind, ServerError, Subject, Subscriber,
};
use bytes::Bytes;
use corriere_core::provider::{ConnectOptions, ProviderError};
use corriere_provider_kit::Context;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use self::replies::Replies;
pub(crate) use self::replies::{REPLY_TIMEOUT, Reply, request_number};
use crate::endpoint::Endpoint;
use crate::error::{Failure, rejected};

/// The pause before a connection attempt or a request is repeated.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The time that `async-nats` gets to reach a server again, before the application learns of the
/// outage.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A limit that outlasts [`RECONNECT_TIMEOUT`]. Without one, `async-nats` keeps trying after its
/// client is dropped.
const MAX_RECONNECTS: usize = 40;
/// The idle time before a ping. A server that stays silent for three of these is given up.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// The time for which a request to the JetStream API is repeated. It covers the election of a
/// leader.
const API_TIMEOUT: Duration = Duration::from_secs(20);

/// A connection to a NATS cluster, which closes when the last reference and the last subscriber are
/// dropped.
pub(crate) struct Connection {
    pub(crate) endpoint: Endpoint,
    pub(crate) context: Arc<Context>,
    pub(crate) client: Client,
    /// The random prefix of the reply subjects.
    inbox: String,
    counter: AtomicU64,
    replies: Replies,
}

impl Connection {
    pub(crate) async fn open(
        endpoint: Endpoint,
        context: Arc<Context>,
    ) -> Result<Arc<Self>, ProviderError> {
        let options = client_options(&endpoint, context.options()).await?;
        let (client, events) = servers::connect_to_any(&endpoint, &options).await?;
        if !client.is_server_compatible(2, 12, 0) {
            let version = client.server_info().version;
            return Err(endpoint.unreachable(format!(
                "NATS {version} is too old; 2.12 or later is required"
            )));
        }

        endpoint.remember_max_payload(client.max_payload());
        let inbox = client.new_inbox();
        let counter = AtomicU64::new(0);
        let replies = Replies::default();
        let connection = Arc::new(Self {
            endpoint,
            context,
            client,
            inbox,
            counter,
            replies,
        });
        let inbox = connection
            .subscribe(format!("{}.*", connection.inbox))
            .await?;

        // The server reports a refused subscription only now, and the echo must exist by then to be
        // told.
        let echo = if connection.can_echo() {
            Some(connection.send_echo().await?)
        } else {
            None
        };
        connection
            .context
            .spawn(connection.replies.clone().dispatch(inbox));
        connection
            .context
            .spawn(Arc::clone(&connection).watch(events));
        if let Some(echo) = echo {
            let echoed = connection.wait_for_echo(echo).await;
            echoed.map_err(|failure| connection.error("cannot receive replies", failure))?;
        }
        Ok(connection)
    }

    async fn watch(self: Arc<Self>, mut events: mpsc::UnboundedReceiver<Event>) {
        while let Some(event) = events.recv().await {
            match event {
                Event::Disconnected => {
                    let reconnected = async {
                        while self.client.connection_state() != State::Connected {
                            sleep(RETRY_DELAY).await;
                        }
                    };
                    if timeout(RECONNECT_TIMEOUT, reconnected).await.is_err() {
                        break;
                    }
                }
                Event::ServerError(ServerError::Other(text)) => self.on_server_error(&text),
                Event::SlowConsumer(_) => self
                    .context
                    .fail("an inbox overflowed, and messages were dropped"),
                _ => {}
            }
        }
        self.context.fail("no server is reachable");
    }

    fn on_server_error(&self, text: &str) {
        let subject = text.split('"').nth(1).unwrap_or_default();
        if text.starts_with("Permissions Violation for Subscription") {
            self.replies.deny_subscription(subject);
            self.context.fail(text);
        } else if text.starts_with("Permissions Violation for Publish") {
            // No caller waits for the result of an ack or a pull, but nothing can be consumed
            // without them.
            let is_vital =
                subject.starts_with("$JS.ACK.") || subject.contains(".API.CONSUMER.MSG.NEXT.");
            if !self.deny(subject) && is_vital {
                self.context.fail(text);
            }
        } else {
            tracing::warn!(error = text, "NATS reported an error");
        }
    }

    /// Fails the requests that the server has refused for lack of the permission for `subject`, if
    /// there are any.
    fn deny(&self, subject: &str) -> bool {
        // A server removes its own domain from a subject before it checks the permissions.
        let in_domain = subject
            .strip_prefix("$JS.API.")
            .map(|operation| self.endpoint.api_subject(operation));
        self.replies
            .deny(in_domain.as_deref().unwrap_or(subject), subject)
    }

    /// Returns a number that this connection has not used before.
    fn next_number(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns a segment of a subject that no connection has used before.
    pub(crate) fn unique_id(&self) -> String {
        format!(
            "{}-{}",
            self.inbox.rsplit('.').next().unwrap_or_default(),
            self.next_number()
        )
    }

    /// Returns whether `subject` is the reply subject of one of this connection's requests.
    pub(crate) fn is_own_inbox(&self, subject: &str) -> bool {
        subject.starts_with(&self.inbox)
    }

    /// Returns a number that changes whenever `async-nats` reconnects.
    pub(crate) fn epoch(&self) -> u64 {
        self.client.statistics().connects.load(Ordering::Relaxed)
    }

    pub(crate) async fn subscribe(&self, subject: String) -> Result<Subscriber, ProviderError> {
        self.client
            .subscribe(subject)
            .await
            .map_err(|_| ProviderError::ConnectionLost)
    }

    /// Sends a message that needs no reply.
    pub(crate) async fn notify(
        &self,
        subject: Subject,
        payload: Bytes,
    ) -> Result<(), ProviderError> {
        self.client
            .publish(subject, payload)
            .await
            .map_err(|error| convert(&error))
    }

    /// Sends a request, which later ones cannot overtake.
    pub(crate) async fn request(
        &self,
        subject: Subject,
        headers: HeaderMap,
        payload: Bytes,
    ) -> Result<Reply, ProviderError> {
        let number = self.next_number();
        let reply = self.replies.register(number, subject.clone());
        let reply_to = format!("{}.{number}", self.inbox);
        let sent = self
            .client
            .publish_with_reply_and_headers(subject, reply_to, headers, payload)
            .await;
        sent.map_err(|error| convert(&error))?;
        Ok(reply)
    }

    /// Waits until the server has processed what was sent so far. `Client::flush` only writes to
    /// the socket.
    pub(crate) async fn round_trip(&self) -> Result<(), Failure> {
        self.wait_for_echo(self.send_echo().await?).await
    }

    /// Waits until the server has had time to answer what was sent so far, or until that is lost
    /// with its socket. On a thin link, a large message can be on its way for any length of time.
    pub(crate) async fn wait_for_transfer(&self) {
        let epoch = self.epoch();
        let reconnection = async {
            while self.epoch() == epoch {
                sleep(RETRY_DELAY).await;
            }
        };
        if self.can_echo()
            && let Ok(echo) = self.send_echo().await
        {
            _ = echo.wait_longer(reconnection).await;
            sleep(RETRY_DELAY).await;
        }
    }

    /// Waits until what was sent so far is safe from the end of the connection.
    pub(crate) async fn flush(&self) -> Result<(), Failure> {
        if self.can_echo() {
            return self.round_trip().await;
        }
        match timeout(RECONNECT_TIMEOUT, self.client.flush()).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(Failure::TimedOut),
        }
    }

    fn can_echo(&self) -> bool {
        !self.endpoint.is_echo_denied.load(Ordering::Relaxed)
    }

    /// A refusal of the echo shows as well as the echo itself that the server has come so far.
    async fn wait_for_echo(&self, echo: Reply) -> Result<(), Failure> {
        match echo.wait().await {
            Ok(_) => {}
            Err(failure) if failure.is_denied() => {
                self.endpoint.is_echo_denied.store(true, Ordering::Relaxed);
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    async fn send_echo(&self) -> Result<Reply, ProviderError> {
        let number = self.next_number();
        let subject = Subject::from(format!("{}.{number}", self.inbox));
        let echo = self.replies.register(number, subject.clone());
        self.notify(subject, Bytes::new()).await?;
        Ok(echo)
    }

    /// Calls an operation of the JetStream API, such as `STREAM.NAMES`, which must be safe to
    /// repeat.
    pub(crate) async fn call<T: DeserializeOwned + Send>(
        &self,
        operation: &str,
        body: Option<serde_json::Value>,
    ) -> Result<T, Failure> {
        let subject = Subject::from(self.endpoint.api_subject(operation));
        let body = Bytes::from(body.map_or_default(|body| body.to_string()));
        let deadline = Instant::now() + API_TIMEOUT;
        loop {
            let reply = self
                .request(subject.clone(), HeaderMap::new(), body.clone())
                .await?;
            match reply.parse::<T>(ready(())).await {
                Err(Failure::NoResponders)
                    if self.endpoint.domain.is_none() && !self.has_jetstream() =>
                {
                    let reason = "JetStream is not enabled; start NATS with `-js`, or set `nats.domain` on a leaf node";
                    return Err(self.endpoint.unreachable(reason).into());
                }
                Err(failure) if failure.is_transient() && Instant::now() < deadline => {}
                Err(Failure::NoResponders) if self.endpoint.domain.is_some() => {
                    let reason = format!(
                        "nothing answers on `{subject}`; check `nats.domain` and the leaf node's link"
                    );
                    return Err(self.endpoint.unreachable(reason).into());
                }
                result => return result,
            }
            sleep(RETRY_DELAY).await;
        }
    }

    fn has_jetstream(&self) -> bool {
        self.client.server_info().jetstream
    }

    /// Converts the failure of an operation on `object`.
    pub(crate) fn error(&self, object: impl Display, failure: Failure) -> ProviderError {
        match failure {
            Failure::Other(error) => error,
            Failure::CannotSubscribe(_) => ProviderError::Security {
                reason: failure.to_string(),
            },
            _ if failure.is_transient() => {
                self.endpoint.unreachable(format!("{object}: {failure}"))
            }
            _ => rejected(format!("{object}: {failure}")),
        }
    }
}

async fn client_options(
    endpoint: &Endpoint,
    options: &ConnectOptions,
) -> Result<async_nats::ConnectOptions, ProviderError> {
    let mut client = async_nats::ConnectOptions::new()
        .name(format!(
            "Corriere {}",
            options
                .client_id
                .as_deref()
                .unwrap_or(options.connection.as_str())
        ))
        .custom_inbox_prefix(endpoint.subjects.inbox_prefix())
        .ping_interval(PING_INTERVAL)
        .max_reconnects(MAX_RECONNECTS)
        .reconnect_delay_callback(|attempt| {
            if attempt > 1 {
                RETRY_DELAY
            } else {
                Duration::ZERO
            }
        });
    let password = options
        .current_password()
        .await?
        .map(|password| password.0.to_string());
    if let Some(user) = &options.user {
        client = client.user_and_password(user.to_string(), password.unwrap_or_default());
    } else if let Some(token) = password {
        client = client.token(token);
    }

    if let Some(path) = &endpoint.credentials {
        client = client
            .credentials_file(path.clone())
            .await
            .map_err(|error| ProviderError::LoginUnavailable {
                reason: format!("`nats.credentials`: {error}"),
            })?;
    }

    if endpoint.uses_tls {
        let tls = corriere_tls::client_config(options.tls.clone()).await;
        client = client
            .require_tls(true)
            .tls_client_config(tls.map_err(|error| endpoint.unreachable(error))?);
    }
    Ok(client)
}

fn convert(error: &PublishError) -> ProviderError {
    match error.kind() {
        PublishErrorKind::Send => ProviderError::ConnectionLost,
        PublishErrorKind::InvalidSubject | PublishErrorKind::MaxPayloadExceeded => {
            rejected(error.to_string())
        }
    }
}
