//! Authenticates requests and opens their provider connections.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use corriere_broker_net::driver::{BUFFERED_BYTES_SETTING, Meter};
use corriere_broker_net::{BrokerContext, Client, Upstream, inbound_channel, web};
use corriere_core::provider::{ConnectOptions, Password, ProviderError};
use corriere_core::{ConnectionId, Destination, Message, MessageId, Selector, TransactionId};
use futures_util::FutureExt;
use parking_lot::Mutex;

use crate::browser;
use crate::consumer::Consumer;
use crate::error::{Error, Result};
use crate::options::HttpOptions;
use crate::registry::{Registry, User};

/// The state that all connections of a listener share.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) broker: BrokerContext,
    pub(crate) options: HttpOptions,
    pub(crate) registry: Arc<Registry>,
}

impl Context {
    pub(crate) fn new(broker: BrokerContext, options: HttpOptions) -> Self {
        let registry = Registry::start(broker.provider.clock(), options.max_consumers);
        Self {
            broker,
            options,
            registry,
        }
    }
}

/// The state of one HTTP connection.
#[derive(Debug)]
pub(crate) struct Peer {
    client: Arc<Client>,
    /// The provider connection that the previous send used, cached for reuse. The user is stored
    /// with it, because a proxy may send several users' requests over one socket.
    producer: Mutex<Option<(User, Upstream)>>,
}

impl Peer {
    pub(crate) fn new(client: Arc<Client>) -> Self {
        Self {
            client,
            producer: Mutex::default(),
        }
    }
}

/// The authenticated sender of a request. It is extracted before the request body is read.
#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) context: Arc<Context>,
    pub(crate) user: User,
    peer: Arc<Peer>,
    credentials: ConnectOptions,
}

impl FromRequestParts<Arc<Context>> for Caller {
    type Rejection = Error;

    async fn from_request_parts(request: &mut Parts, context: &Arc<Context>) -> Result<Self> {
        let peer = request
            .extensions
            .remove::<Arc<Peer>>()
            .expect("the server adds the peer to every request");
        let mut credentials = ConnectOptions::new(ConnectionId::unique());
        if let Some(value) = request.headers.get(header::AUTHORIZATION) {
            let (user, password) =
                value
                    .to_str()
                    .ok()
                    .and_then(web::credentials)
                    .ok_or_else(|| {
                        Error::new(
                            StatusCode::UNAUTHORIZED,
                            "invalid `Authorization` header: expected Basic or Bearer",
                        )
                    })?;
            (credentials.user, credentials.password) =
                (Some(user.into()), Some(Password(password.into())));
        }

        let user = peer.client.authenticate(&credentials).await;
        let user = user.map_err(|error| match error {
            ProviderError::Security { .. } => Error::new(StatusCode::UNAUTHORIZED, error),
            _ => error.into(),
        })?;

        // A broker without users relies on being unreachable from other machines, which rebinding
        // defeats.
        if user.user().is_none() && peer.client.address().ip().to_canonical().is_loopback() {
            browser::check_host(&context.options.allowed_origins, &request.headers)?;
        }

        Ok(Self {
            context: Arc::clone(context),
            user,
            peer,
            credentials,
        })
    }
}

impl Caller {
    /// Returns the options for a new provider connection. One request can open several, and a
    /// connection evicts an earlier one with the same id.
    fn connect_options(&self) -> ConnectOptions {
        ConnectOptions {
            connection: ConnectionId::unique(),
            ..self.credentials.clone()
        }
    }

    /// Returns the socket's provider connection if it belongs to this user, or opens a new one.
    async fn take_producer(&self) -> Result<Upstream> {
        let Peer { client, producer } = &*self.peer;
        let is_evicted = client.eviction().notified().now_or_never().is_some();
        let cached = producer
            .lock()
            .take()
            .filter(|(user, _)| *user == self.user && !is_evicted);
        if let Some((_, upstream)) = cached {
            return Ok(upstream);
        }
        let provider = &*self.context.broker.provider;
        Ok(Upstream::open(
            client,
            provider,
            self.connect_options(),
            inbound_channel().0,
        )
        .await?)
    }

    /// Checks that the user may send to `destination`, before the broker spends memory on a large
    /// body.
    pub(crate) async fn check_write(&self, destination: &Destination) -> Result {
        let upstream = self.take_producer().await?;
        upstream.check_write(destination).await?;
        *self.peer.producer.lock() = Some((self.user.clone(), upstream));
        Ok(())
    }

    #[cfg(feature = "wsn")]
    pub(crate) fn is_tls(&self) -> bool {
        self.peer.client.is_tls()
    }

    /// Returns a flag that becomes `true` when the listener stops.
    #[cfg(feature = "wsn")]
    pub(crate) fn stopping(&self) -> tokio::sync::watch::Receiver<bool> {
        self.peer.client.stopping()
    }

    /// Creates a meter that charges this request to its user's memory budget.
    pub(crate) fn meter(&self) -> Meter {
        self.peer.client.budget().input_meter()
    }

    /// Creates a meter that charges the response to its user's memory budget.
    pub(crate) fn output_meter(&self) -> Meter {
        self.peer.client.budget().output_meter()
    }

    /// Sends a message and waits for the broker's confirmation. If the future is dropped while flow
    /// control is blocking the send, the message is discarded.
    pub(crate) async fn send(&self, mut message: Message, mut meter: Meter) -> Result<MessageId> {
        let may_block = charge(&mut meter, message.size());
        let upstream = self.take_producer().await?;
        let id = upstream.next_message_id();
        message.headers_mut().message_id = Some(id.clone());
        send_on(&upstream, message, None, may_block).await?;
        *self.peer.producer.lock() = Some((self.user.clone(), upstream));
        Ok(id)
    }

    /// Sends all of the messages or none. An error or a cancellation drops the provider connection,
    /// which rolls back.
    #[cfg(feature = "wsn")]
    pub(crate) async fn send_all(&self, messages: Vec<Message>, mut meter: Meter) -> Result {
        use corriere_core::provider::Command;

        let may_block = charge(&mut meter, messages.iter().map(Message::size).sum());
        let upstream = self.take_producer().await?;
        let mut transaction = None;
        if messages.len() > 1 {
            // The connection is reused, so each transaction needs a new number.
            let id = TransactionId::Local(upstream.next_message_id().sequence);
            upstream
                .submit(Command::Begin {
                    transaction: id.clone(),
                })
                .await?;
            transaction = Some(id);
        }
        for message in messages {
            send_on(&upstream, message, transaction.clone(), may_block).await?;
        }
        if let Some(transaction) = transaction {
            upstream
                .submit(Command::Commit {
                    transaction,
                    one_phase: true,
                })
                .await?;
        }
        *self.peer.producer.lock() = Some((self.user.clone(), upstream));
        Ok(())
    }

    /// Opens a consumer on its own provider connection, so that the consumer can outlive the
    /// socket.
    pub(crate) async fn subscribe(
        &self,
        destination: Destination,
        selector: Option<Selector>,
    ) -> Result<Arc<Consumer>> {
        let (client, provider) = (self.peer.client.fork(), &*self.context.broker.provider);
        Consumer::open(
            client,
            provider,
            self.connect_options(),
            destination,
            selector,
        )
        .await
        .map(Arc::new)
    }
}

/// Charges `meter` for messages of `bytes` bytes, and returns whether their sends may block. A
/// small body is read even if the user's budget is full, so its send then must not.
fn charge(meter: &mut Meter, bytes: usize) -> bool {
    let may_block = !meter.is_full(bytes, false);
    meter.set_buffered(bytes);
    meter.release();
    may_block
}

async fn send_on(
    upstream: &Upstream,
    message: Message,
    transaction: Option<TransactionId>,
    may_block: bool,
) -> Result {
    match upstream
        .send(message, transaction, (!may_block).then_some(Duration::ZERO))
        .await
    {
        Ok(_) => Ok(()),
        Err(error) if !may_block && error.is_resource_exhausted() => {
            let reason =
                format!("{error}; too many sends are already waiting ({BUFFERED_BYTES_SETTING})");
            Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, reason))
        }
        Err(error) => Err(error.into()),
    }
}
