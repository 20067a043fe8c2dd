//! The network layer that all of the broker's wire protocols share.
//!
//! A [`Network`] holds the broker-wide state: connection and memory limits, users and certificates.
//! A [`Listener`] binds one URL, enforces the limits, terminates TLS and passes each [`Stream`] to
//! a [`Protocol`]. The protocol reads the client's credentials and calls [`Client::connect`], which
//! authenticates the client and returns a provider connection that authorizes every command. A
//! protocol therefore only translates between its frames and the provider SPI. [`Protocols`]
//! selects the protocol for a listen URL, and implements `auto://`. The [`driver`] performs the
//! socket I/O of a connection.
//!
//! The `security` feature adds users and permissions, and the `tls` feature adds TLS. The `oidc`
//! and `ldap` features add those login methods. The `web` feature adds the code that STOMP,
//! WebSocket and HTTP share. The `websocket` feature adds `ws://` and `wss://`, which carry every
//! protocol that has [`Protocol::SUBPROTOCOLS`]. The `udp` feature adds listeners for protocols
//! that use datagrams.

mod auto;
mod bind_error;
mod client;
#[cfg(feature = "udp")]
mod datagram;
mod descriptors;
pub mod driver;
mod identity;
mod listen_url;
mod listener;
#[cfg(feature = "web")]
pub mod mapping;
mod network;
mod protocol;
mod protocols;
mod proxy;
mod registry;
#[cfg(feature = "security")]
pub mod security;
mod slots;
mod source;
mod strangers;
mod stream;
#[cfg(feature = "tls")]
pub mod tls;
mod upstream;
mod user_id;
#[cfg(feature = "web")]
pub mod web;
#[cfg(feature = "websocket")]
mod websocket;

pub use bind_error::{BindError, describe_bind_error};
pub use client::{Client, ReadAccess, shutdown_requested};
pub use corriere_socket::{ReadHalf, WriteHalf, detect_protocol};
#[cfg(feature = "udp")]
pub use datagram::{DatagramLink, Greeting};
pub use descriptors::raise_descriptor_limit;
pub use driver::{SMALL_FRAME_BYTES, parse_max_frame_size};
pub use identity::Identity;
pub use listen_url::ListenUrl;
pub use listener::Listener;
pub use network::{Network, NetworkOptions, OutgoingPermit};
pub use protocol::{ListenOptions, Protocol};
pub use protocols::{BrokerContext, LinkedProtocol, Protocols};
pub use registry::Registration;
pub use source::source;
#[cfg(feature = "websocket")]
pub use stream::fuzz_websocket;
pub use stream::{CLOSE_LINGER, Stream, WebSocketMessage};
pub use upstream::{
    Inbound, Upstream, abandon_subscription, inbound_channel, release_subscription,
};
pub use user_id::set_user_id;
