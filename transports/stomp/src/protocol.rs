//! Plugs STOMP and STOMP over WebSocket into the shared network layer.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::url_option::UrlOption;
use corriere_net::web::{AllowedOrigins, rejection};
use corriere_net::{BrokerContext, Client, ListenOptions, Protocol, Stream};
use tokio::time::timeout;
use tokio_tungstenite::accept_hdr_async_with_config;
use tokio_tungstenite::tungstenite::error::{Error as UpgradeError, ProtocolError};
use tokio_tungstenite::tungstenite::handshake::server::{Callback, ErrorResponse, Request, Response};
use tokio_tungstenite::tungstenite::http::{HeaderValue, StatusCode, header};
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

use crate::codec::{Encoder, Framing};
use crate::connection;
use crate::error::Error;
use crate::options::{PLAIN_OPTIONS, StompOptions, WEBSOCKET_OPTIONS};

/// The WebSocket subprotocols, most preferred first.
const SUBPROTOCOLS: [&str; 4] = ["v12.stomp", "v11.stomp", "v10.stomp", "stomp"];

/// STOMP over TCP or TLS.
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

#[async_trait]
impl Protocol for Stomp {
    type Options = StompOptions;

    const NAME: &'static str = "STOMP";
    const SCHEMES: &'static [&'static str] = &["stomp", "stomp+nio"];
    const TLS_SCHEMES: &'static [&'static str] = &["stomp+ssl", "stomp+nio+ssl"];
    const URL_OPTIONS: &'static [UrlOption<ListenOptions<StompOptions>>] = PLAIN_OPTIONS;

    async fn serve(self: Arc<Self>, stream: Stream, client: Arc<Client>) {
        connection::serve(&self.broker, &self.options, stream, Framing::Plain, &client).await;
    }

    async fn reject(self: Arc<Self>, stream: Stream, reason: String) {
        let mut encoder = Encoder::new(Framing::Plain);
        encoder.error(&Error::new(reason));
        stream.close_with(&encoder.buffer).await;
    }
}

/// STOMP over WebSocket, for browsers.
#[derive(Debug)]
pub struct WebSocket(Stomp);

impl WebSocket {
    /// Creates the STOMP-over-WebSocket protocol handler for one of the broker's listen URLs.
    #[must_use]
    pub fn new(broker: BrokerContext, options: StompOptions) -> Self {
        Self(Stomp::new(broker, options))
    }
}

#[async_trait]
impl Protocol for WebSocket {
    type Options = StompOptions;

    const NAME: &'static str = "WebSocket";
    const SCHEMES: &'static [&'static str] = &["ws"];
    const TLS_SCHEMES: &'static [&'static str] = &["wss"];
    const URL_OPTIONS: &'static [UrlOption<ListenOptions<StompOptions>>] = WEBSOCKET_OPTIONS;

    async fn serve(self: Arc<Self>, mut stream: Stream, client: Arc<Client>) {
        let (Stomp { broker, options }, peer) = (&self.0, client.address());
        // Only the handshake is used. It fails if further input follows the request, so no input is lost.
        let config = Some(WebSocketConfig::default().read_buffer_size(0));
        let upgrade = accept_hdr_async_with_config(&mut stream, Upgrade(&options.allowed_origins), config);
        let outcome =
            timeout(options.connect_timeout, Box::pin(upgrade)).await.map(|result| result.map(drop));
        let reason = match outcome {
            Ok(Ok(())) => {
                return connection::serve(broker, options, stream, Framing::WebSocket, &client).await;
            }
            // Health checks connect and close without a handshake.
            Ok(Err(UpgradeError::Io(_) | UpgradeError::Protocol(ProtocolError::HandshakeIncomplete))) => {
                return;
            }
            Ok(Err(UpgradeError::Http(sent))) => {
                let reason = String::from_utf8_lossy(sent.body().as_deref().unwrap_or_default());
                return tracing::warn!(%peer, "connection rejected: {reason}");
            }
            Ok(Err(error)) => format!("invalid WebSocket handshake: {error}"),
            Err(_) => format!("no WebSocket handshake was received within {:?}", options.connect_timeout),
        };
        tracing::warn!(%peer, "connection rejected: {reason}");
        stream.close_with(&rejection("400 Bad Request", &reason)).await;
    }

    async fn reject(self: Arc<Self>, stream: Stream, reason: String) {
        stream.close_with(&rejection("503 Service Unavailable", &reason)).await;
    }
}

/// Checks the origin of an upgrade request and selects the subprotocol.
struct Upgrade<'a>(&'a AllowedOrigins);

impl Callback for Upgrade<'_> {
    fn on_request(self, request: &Request, mut response: Response) -> Result<Response, ErrorResponse> {
        let error = |status, reason| {
            let mut response = ErrorResponse::new(Some(reason));
            *response.status_mut() = status;
            response
        };
        // Browsers always send `Origin`. Other clients could forge the header, so it is not required.
        if let Some(origin) = request.headers().get(header::ORIGIN) {
            self.0.check(origin.as_bytes()).map_err(|reason| error(StatusCode::FORBIDDEN, reason))?;
        }
        let lists = request.headers().get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
        let offered: Vec<_> =
            lists.flat_map(|list| list.to_str().unwrap_or_default().split(',')).map(str::trim).collect();
        if let Some(name) = SUBPROTOCOLS.into_iter().find(|name| offered.contains(name)) {
            response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(name));
        } else if !offered.is_empty() {
            let reason = format!("unsupported WebSocket subprotocol; expected {}", SUBPROTOCOLS.join(", "));
            return Err(error(StatusCode::BAD_REQUEST, reason));
        }
        Ok(response)
    }
}
