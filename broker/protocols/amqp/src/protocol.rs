//! Plugs AMQP into the shared network layer.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_broker_net::{
    BrokerContext, CLOSE_LINGER, Client, LinkedProtocol, ListenOptions, Protocol, Stream, Upstream,
    WebSocketMessage, inbound_channel,
};
use corriere_core::provider::{ConnectOptions, DeliverySink, ProviderError};
use corriere_core::url_option::UrlOption;
use fe2o3_amqp_types::definitions::{self, AmqpError, ErrorCondition, Fields};
use fe2o3_amqp_types::performatives::{ChannelMax, Close, MaxFrameSize, Open};
use serde_amqp::Value;
use tokio::time::timeout;

use crate::codec::{FrameKind, MAX_FRAME_BYTES, has_symbol, symbols};
use crate::connection::{Connection, MAX_CHANNEL, SHARED_SUBSCRIPTIONS};
use crate::error::{Condition, Error};
use crate::handshake::Handshake;
use crate::options::{AmqpOptions, URL_OPTIONS};
use crate::socket::{Disconnect, Socket};

/// The capability that a client requests to get exclusive use of its container id.
const SOLE_CONNECTION: &str = "sole-connection-for-container";
const CAPABILITIES: &[&str] = &[
    "ANONYMOUS-RELAY",
    "DELAYED_DELIVERY",
    SHARED_SUBSCRIPTIONS,
    SOLE_CONNECTION,
];

/// The server side of AMQP 1.0.
///
/// ```
/// let mut protocols = corriere_broker_net::Protocols::default();
/// protocols.add(|broker, _, options| corriere_broker_amqp::Amqp::new(broker, options));
/// ```
#[derive(Debug)]
pub struct Amqp {
    broker: BrokerContext,
    options: AmqpOptions,
}

impl Amqp {
    /// Creates a protocol handler for `broker`. Clients see the broker's name as its container id.
    #[must_use]
    pub fn new(broker: BrokerContext, options: AmqpOptions) -> Self {
        Self { broker, options }
    }

    fn handshake(&self, stream: Stream) -> Handshake {
        Handshake::new(Socket::new(stream, &self.options))
    }

    /// Opens the connection. Returns the provider connection and the client's container id.
    async fn open(
        &self,
        handshake: &mut Handshake,
        client: &Client,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<(Upstream, String), Disconnect> {
        let (options, open) = timeout(self.options.connect_timeout, handshake.run(Some(client)))
            .await
            .map_err(|_| {
                Condition::RESOURCE_LIMIT_EXCEEDED.error(
                    "the connection was not opened in time (wireFormat.connectAttemptTimeout)",
                )
            })??;
        let client_id = (!open.container_id.is_empty()).then(|| open.container_id.as_str().into());
        let identified = ConnectOptions {
            client_id,
            ..options.clone()
        };
        let mut result = Upstream::open(
            client,
            &*self.broker.provider,
            identified,
            Arc::clone(&sink),
        )
        .await;

        // Unlike a JMS client id, a container id may have several connections. The first one owns
        // the client id.
        if matches!(result, Err(ProviderError::ClientIdInUse { .. }))
            && !has_symbol(open.desired_capabilities.as_ref(), SOLE_CONNECTION)
        {
            result = Upstream::open(client, &*self.broker.provider, options, sink).await;
        }

        let upstream = result.map_err(Error::from)?;
        handshake
            .output
            .performative(0, &self.open_frame(Fields::new()))?;
        Ok((upstream, open.container_id))
    }

    fn open_frame(&self, mut properties: Fields) -> Open {
        properties.insert("product".into(), Value::from("Corriere"));
        properties.insert("version".into(), Value::from(env!("CARGO_PKG_VERSION")));
        // Qpid JMS then removes the prefix from a `reply-to` address, which other clients need.
        properties.insert("topic-prefix".into(), Value::from("topic://"));
        Open {
            container_id: self.broker.name.to_string(),
            hostname: None,
            max_frame_size: MaxFrameSize(MAX_FRAME_BYTES as u32),
            channel_max: ChannelMax(MAX_CHANNEL),
            idle_time_out: self
                .options
                .idle_timeout
                .and_then(|limit| limit.as_millis().div_ceil(2).try_into().ok()),
            outgoing_locales: None,
            incoming_locales: None,
            offered_capabilities: Some(symbols(CAPABILITIES)),
            desired_capabilities: None,
            properties: Some(properties),
        }
    }

    /// Ends a connection that was never opened. AMQP requires an `open` frame before the `close`
    /// frame.
    async fn abort(&self, handshake: Handshake, error: Error) {
        let Handshake {
            socket,
            mut output,
            is_negotiated,
        } = handshake;
        if is_negotiated {
            let mut properties = Fields::new();
            properties.insert(
                "amqp:connection-establishment-failed".into(),
                Value::Bool(true),
            );
            let _ = output.performative(0, &self.open_frame(properties));
            let _ = output.performative(
                0,
                &Close {
                    error: Some(refusal(error)),
                },
            );
        }
        socket
            .close(&mut output, self.broker.network.limits().close_linger)
            .await;
    }
}

/// Converts the reason for rejecting a connection to an AMQP error. A duplicate container id is
/// reported as the `sole-connection-for-container` capability specifies, so that JMS clients throw
/// `InvalidClientIDException`.
fn refusal(error: Error) -> definitions::Error {
    let is_container_in_use = error.condition == Condition::RESOURCE_LOCKED;
    let mut error = definitions::Error::from(error);
    if is_container_in_use {
        error.condition = ErrorCondition::AmqpError(AmqpError::InvalidField);
        let info = error.info.insert(Box::new(Fields::new()));
        info.insert("invalid-field".into(), Value::Symbol("container-id".into()));
    }
    error
}

inventory::submit! {
    LinkedProtocol {
        feature: "broker-amqp",
        add: |protocols| protocols.add(|broker, _, options| Amqp::new(broker, options)),
    }
}

#[async_trait]
impl Protocol for Amqp {
    type Options = AmqpOptions;

    const NAME: &'static str = "AMQP";
    const SCHEMES: &'static [&'static str] = &["amqp", "amqp+nio"];
    const TLS_SCHEMES: &'static [&'static str] = &["amqps", "amqp+ssl", "amqp+nio+ssl"];
    const URL_OPTIONS: &'static [UrlOption<ListenOptions<AmqpOptions>>] = URL_OPTIONS;
    /// The second name comes from a draft of the WebSocket binding, and some clients offer only
    /// that one.
    const SUBPROTOCOLS: &'static [&'static str] = &["amqp", "AMQPWSB10"];

    /// The WebSocket binding gives a protocol header a message of its own. Frames may be divided
    /// anywhere.
    fn first_websocket_message(output: &[u8]) -> WebSocketMessage {
        if output.starts_with(b"AMQP") {
            return WebSocketMessage::Binary(FrameKind::Amqp.protocol_header().len());
        }
        WebSocketMessage::binary(output)
    }

    async fn serve(self: Arc<Self>, stream: Stream, client: Arc<Client>) {
        let (mut handshake, (sink, inbound)) = (self.handshake(stream), inbound_channel());
        let peer = client.address();
        match Box::pin(self.open(&mut handshake, &client, sink)).await {
            Ok((upstream, container_id)) => {
                let Handshake { socket, output, .. } = handshake;
                let connection = Connection::new(
                    &self.broker,
                    upstream,
                    inbound,
                    output,
                    container_id,
                    self.options.max_message_bytes,
                );
                connection.serve(socket, &client).await;
            }
            Err(Disconnect::Io(error)) => {
                tracing::debug!(%peer, %error, "client disconnected during the AMQP handshake");
            }
            Err(Disconnect::Amqp(error)) => {
                tracing::warn!(%peer, "AMQP connection rejected: {error}");
                self.abort(handshake, error).await;
            }
        }
    }

    async fn reject(self: Arc<Self>, stream: Stream, reason: String) {
        let mut handshake = self.handshake(stream);
        let _ = timeout(CLOSE_LINGER, handshake.run(None)).await;
        self.abort(handshake, Condition::RESOURCE_LIMIT_EXCEEDED.error(reason))
            .await;
    }
}
