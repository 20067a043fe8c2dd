//! The `ws://` and `wss://` listeners, which carry every protocol that has
//! [`Protocol::SUBPROTOCOLS`].
//!
//! The handshake checks the origin and selects the protocol. That protocol then gets a [`Stream`]
//! that adds and removes the WebSocket framing, so its code, its limits and its memory accounting
//! are the same as over TCP.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::url_option::{UrlOption, milliseconds};
use tokio::time::timeout;
use tokio_tungstenite::accept_hdr_async_with_config;
use tokio_tungstenite::tungstenite::error::{Error as UpgradeError, ProtocolError};
use tokio_tungstenite::tungstenite::handshake::server::{
    Callback, ErrorResponse, Request, Response,
};
use tokio_tungstenite::tungstenite::http::{HeaderValue, StatusCode, header};
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

use crate::auto::Handler;
use crate::client::Client;
use crate::protocol::{ListenOptions, Protocol};
use crate::stream::{Framed, Stream};
use crate::web::{AllowedOrigins, is_fixed_host, rejection};

/// The protocol of a client that offers no subprotocol, as in ActiveMQ.
const DEFAULT_PROTOCOL: &str = "STOMP";

pub(crate) struct WebSocketOptions {
    allowed_origins: AllowedOrigins,
    handshake_timeout: Duration,
}

impl Default for WebSocketOptions {
    fn default() -> Self {
        Self {
            allowed_origins: AllowedOrigins::default(),
            handshake_timeout: Duration::from_secs(30),
        }
    }
}

pub(crate) struct WebSocket {
    pub(crate) handlers: Vec<Arc<dyn Handler>>,
    pub(crate) options: WebSocketOptions,
}

#[async_trait]
impl Protocol for WebSocket {
    type Options = WebSocketOptions;

    const NAME: &'static str = "WebSocket";
    const SCHEMES: &'static [&'static str] = &["ws"];
    const TLS_SCHEMES: &'static [&'static str] = &["wss"];
    const URL_OPTIONS: &'static [UrlOption<ListenOptions<WebSocketOptions>>] = &[
        UrlOption {
            name: "allowedOrigins",
            set: |options, value| {
                value
                    .parse()
                    .map(|origins| options.protocol.allowed_origins = origins)
            },
        },
        UrlOption {
            name: "transport.connectAttemptTimeout",
            set: |options, value| {
                let limit = milliseconds(value).ok().filter(|limit| !limit.is_zero());
                options.protocol.handshake_timeout =
                    limit.ok_or("a positive number of milliseconds")?;
                Ok(())
            },
        },
    ];

    async fn serve(self: Arc<Self>, mut stream: Stream, client: Arc<Client>) {
        let (peer, limit, mut selected) = (client.address(), self.options.handshake_timeout, None);
        // Only the handshake is used. It fails if further input follows the request, so no input is
        // lost.
        let config = Some(WebSocketConfig::default().read_buffer_size(0));
        let callback = Upgrade {
            listener: &self,
            client: &client,
            selected: &mut selected,
        };
        let upgrade = Box::pin(accept_hdr_async_with_config(&mut stream, callback, config));
        let outcome = timeout(limit, upgrade).await.map(|result| result.map(drop));
        let reason = match outcome {
            Ok(Ok(())) => {
                let handler = selected.expect("an accepted handshake has selected a protocol");
                let framed = Framed::new(stream, peer, handler.first_message());
                return handler
                    .serve_boxed(Stream::from_websocket(framed), client)
                    .await;
            }
            // Health checks connect and close without a handshake.
            Ok(Err(
                UpgradeError::Io(_) | UpgradeError::Protocol(ProtocolError::HandshakeIncomplete),
            )) => {
                return;
            }
            Ok(Err(UpgradeError::Http(sent))) => {
                let reason = String::from_utf8_lossy(sent.body().as_deref().unwrap_or_default());
                return tracing::warn!(%peer, "connection rejected: {reason}");
            }
            Ok(Err(error)) => format!("invalid WebSocket handshake: {error}"),
            Err(_) => format!("no WebSocket handshake was received within {limit:?}"),
        };
        tracing::warn!(%peer, "connection rejected: {reason}");
        stream
            .close_with(&rejection("400 Bad Request", &reason))
            .await;
    }

    async fn reject(self: Arc<Self>, stream: Stream, reason: String) {
        stream
            .close_with(&rejection("503 Service Unavailable", &reason))
            .await;
    }
}

/// Returns whether `origin` names the listener itself, as Python's clients do, and DNS rebinding is
/// harmless. The listener serves no pages, so a page has this origin only if its site has pointed
/// its own name at the broker.
fn is_own_origin(origin: &HeaderValue, request: &Request, client: &Client) -> bool {
    let Some(host) = request.headers().get(header::HOST) else {
        return false;
    };
    let (Ok(origin), Ok(host)) = (origin.to_str(), host.to_str()) else {
        return false;
    };
    let authority = match origin.split_once("://") {
        // Paho 1 sends `https` even without TLS.
        Some(("https", authority)) => authority,
        // With default ports, `http://HOST` is another server than `wss://HOST`, and its pages can
        // be forged.
        Some(("http", authority)) if !client.is_tls() => authority,
        _ => return false,
    };
    // A rebound name does not match the broker's certificate, and its page has no credentials.
    authority.eq_ignore_ascii_case(host)
        && (client.is_tls() || is_fixed_host(host) || client.must_log_in())
}

/// Checks the origin of an upgrade request and selects the protocol.
struct Upgrade<'a> {
    listener: &'a WebSocket,
    client: &'a Client,
    selected: &'a mut Option<Arc<dyn Handler>>,
}

impl Callback for Upgrade<'_> {
    fn on_request(
        self,
        request: &Request,
        mut response: Response,
    ) -> Result<Response, ErrorResponse> {
        let WebSocket { handlers, options } = self.listener;
        let error = |status, reason| {
            let mut response = ErrorResponse::new(Some(reason));
            *response.status_mut() = status;
            response
        };

        // Browsers always send `Origin`. Other clients could forge the header, so it is not
        // required.
        if let Some(origin) = request.headers().get(header::ORIGIN)
            && !is_own_origin(origin, request, self.client)
            && let Err(reason) = options.allowed_origins.check(origin.as_bytes())
        {
            return Err(error(StatusCode::FORBIDDEN, reason));
        }

        let lists = request
            .headers()
            .get_all(header::SEC_WEBSOCKET_PROTOCOL)
            .iter();
        let offered: Vec<_> = lists
            .flat_map(|list| list.to_str().unwrap_or_default().split(','))
            .map(str::trim)
            .collect();
        for handler in handlers {
            if let Some(&name) = handler
                .subprotocols()
                .iter()
                .find(|name| offered.contains(*name))
            {
                response.headers_mut().insert(
                    header::SEC_WEBSOCKET_PROTOCOL,
                    HeaderValue::from_static(name),
                );
            } else if !offered.is_empty() || handler.name() != DEFAULT_PROTOCOL {
                continue;
            }
            *self.selected = Some(Arc::clone(handler));
            return Ok(response);
        }

        let known: Vec<_> = handlers
            .iter()
            .flat_map(|handler| handler.subprotocols())
            .copied()
            .collect();
        let reason = format!(
            "unsupported WebSocket subprotocol; expected {}",
            known.join(", ")
        );
        Err(error(StatusCode::BAD_REQUEST, reason))
    }
}
