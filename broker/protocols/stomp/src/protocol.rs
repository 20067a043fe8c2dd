//! Plugs STOMP into the shared network layer.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_broker_net::{
    BrokerContext, Client, LinkedProtocol, ListenOptions, Protocol, Stream, WebSocketMessage,
};
use corriere_core::url_option::UrlOption;

use crate::codec::{Encoder, first_frame};
use crate::connection;
use crate::error::Error;
use crate::options::{StompOptions, URL_OPTIONS};

/// STOMP over TCP, TLS or WebSocket.
#[derive(Debug)]
pub struct Stomp {
    broker: BrokerContext,
    options: StompOptions,
}

impl Stomp {
    /// Creates the STOMP protocol handler for one of the broker's listen addresses.
    #[must_use]
    pub fn new(broker: BrokerContext, options: StompOptions) -> Self {
        Self { broker, options }
    }
}

inventory::submit! {
    LinkedProtocol {
        feature: "broker-stomp",
        add: |protocols| protocols.add(|broker, _, options| Stomp::new(broker, options)),
    }
}

#[async_trait]
impl Protocol for Stomp {
    type Options = StompOptions;

    const NAME: &'static str = "STOMP";
    const SCHEMES: &'static [&'static str] = &["stomp", "stomp+nio"];
    const TLS_SCHEMES: &'static [&'static str] = &["stomp+ssl", "stomp+nio+ssl"];
    const URL_OPTIONS: &'static [UrlOption<ListenOptions<StompOptions>>] = URL_OPTIONS;
    const SUBPROTOCOLS: &'static [&'static str] = &["v12.stomp", "v11.stomp", "v10.stomp", "stomp"];

    /// Browser clients expect one frame per message, and prefer text.
    fn first_websocket_message(output: &[u8]) -> WebSocketMessage {
        let frame = first_frame(output).unwrap_or(output);
        if str::from_utf8(frame).is_ok() {
            WebSocketMessage::Text(frame.len())
        } else {
            WebSocketMessage::Binary(frame.len())
        }
    }

    async fn serve(self: Arc<Self>, stream: Stream, client: Arc<Client>) {
        connection::serve(&self.broker, &self.options, stream, &client).await;
    }

    async fn reject(self: Arc<Self>, stream: Stream, reason: String) {
        let mut encoder = Encoder::new();
        encoder.error(&Error::new(reason));
        stream.close_with(&encoder.buffer).await;
    }
}
