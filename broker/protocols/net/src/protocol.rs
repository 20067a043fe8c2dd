//! The interface between a network listener and the wire protocol that it serves.

use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::url_option::UrlOption;
use tokio::net::TcpStream;

use crate::client::Client;
use crate::proxy::Proxies;
use crate::stream::{Stream, WebSocketMessage};

/// The server side of a wire protocol.
#[async_trait]
pub trait Protocol: Send + Sync + 'static {
    /// The settings that the protocol reads from its listen URL.
    type Options: Default + Send + 'static;

    /// The name shown to operators, such as `OpenWire`.
    const NAME: &'static str;
    /// The URL schemes that select the protocol without TLS.
    const SCHEMES: &'static [&'static str];
    /// The URL schemes that select the protocol over TLS.
    const TLS_SCHEMES: &'static [&'static str];
    /// Whether the clients of [`Self::SCHEMES`] can upgrade to TLS. They then must if the broker
    /// has a certificate. Without one, the protocol is offered only on loopback addresses.
    /// `auto://` never offers it. Default: `false`.
    const HAS_STARTTLS: bool = false;
    /// The protocol-specific URL options. They are accepted in addition to the options common to
    /// all listeners.
    const URL_OPTIONS: &'static [UrlOption<ListenOptions<Self::Options>>];
    /// The WebSocket subprotocols that select the protocol on a `ws://` listener, most preferred
    /// first. Requires the `websocket` feature. [`Protocol::serve`] then gets a stream that hides
    /// the WebSocket framing. Default: none.
    const SUBPROTOCOLS: &'static [&'static str] = &[];
    /// Whether the protocol listens on a UDP socket. It must then implement [`Protocol::greet`].
    /// Default: `false`.
    #[cfg(feature = "udp")]
    const USES_DATAGRAMS: bool = false;

    /// Answers a datagram from an address that has no connection.
    #[cfg(feature = "udp")]
    fn greet(&self, _address: SocketAddr, _datagram: &[u8]) -> crate::Greeting {
        crate::Greeting::Ignore
    }

    /// Returns the part of `output` that forms the next WebSocket message. `output` is the unsent
    /// rest of a write, and is never empty. By default, messages are binary and need not end where
    /// the protocol's frames do.
    #[must_use]
    fn first_websocket_message(output: &[u8]) -> WebSocketMessage {
        WebSocketMessage::binary(output)
    }

    /// Talks to a client until both sides have agreed to start TLS, and returns the socket for the
    /// handshake. Returns `None` if the client has been rejected. Called only if
    /// [`Self::HAS_STARTTLS`] is set. Implementations must apply their own timeout, and must not
    /// retain any input.
    async fn negotiate_tls(&self, socket: TcpStream, _peer: SocketAddr) -> Option<TcpStream> {
        Some(socket)
    }

    /// Serves a client until it disconnects, [`Client::eviction`] is notified or
    /// [`Client::stopping`] becomes `true`. The listener drops the future if the client does not
    /// authenticate in time, or if the shutdown timeout expires.
    async fn serve(self: Arc<Self>, stream: Stream, client: Arc<Client>);

    /// Rejects a client before its login, usually at a connection limit, and sends `reason` as the
    /// error message. Implementations must apply their own timeout.
    async fn reject(self: Arc<Self>, stream: Stream, reason: String);
}

/// The options of a listen URL.
#[derive(Clone, Debug, Default)]
pub struct ListenOptions<T> {
    /// The connection limit for this listen URL, which applies in addition to the broker-wide
    /// limit.
    pub maximum_connections: Option<usize>,
    /// Whether TLS clients must present a certificate. Default: `true` if a client CA is
    /// configured.
    pub need_client_auth: Option<bool>,
    pub(crate) proxies: Proxies,
    /// The protocol's options.
    pub protocol: T,
}
