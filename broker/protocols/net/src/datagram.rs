//! The interface between a UDP listener and its protocol.
//!
//! UDP has no connections, but a protocol is served on a byte stream. The listener and the protocol
//! bridge this gap as follows:
//!
//! 1. The listener passes each datagram from an address without a connection to `Protocol::greet`,
//!    which returns a `Greeting`.
//! 2. A source address can be forged, so the protocol first replies with a challenge. The listener
//!    stores nothing about the peer at this stage.
//! 3. Once the peer has proved that it receives datagrams at its address, the protocol accepts the
//!    peer and provides a `DatagramLink`.
//! 4. The listener passes all further datagrams from that address to the link, until the link is
//!    dropped.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use tokio::io::DuplexStream;
use tokio::net::UdpSocket;

use crate::client::Client;

/// How a protocol answers a datagram from an address that has no connection.
#[derive(Debug)]
pub enum Greeting {
    /// The datagram gets no answer.
    Ignore,
    /// The listener sends these bytes to the address, and keeps no state for the peer.
    ///
    /// The address may be forged. To prevent amplification attacks, the listener does not send a
    /// reply that is longer than the received datagram.
    Reply(Vec<u8>),
    /// The peer has proved that it receives datagrams at its address. The listener opens a
    /// connection.
    Accept(Arc<dyn DatagramLink>),
}

/// Converts between the datagrams of one peer and the byte stream that
/// [`Protocol::serve`](crate::protocol::Protocol::serve) uses.
///
/// The listener calls `relay` at most once, on the connection's own task. It calls `receive` from
/// another task, possibly before `relay` has started. The link itself must deal with lost,
/// duplicated and reordered datagrams.
///
/// The listener treats the address as connected for as long as the link exists, so the protocol
/// must not keep its own strong reference to the link.
#[async_trait]
pub trait DatagramLink: fmt::Debug + Send + Sync {
    /// Handles a datagram from the peer.
    ///
    /// This method runs on the task that reads the datagrams of all peers, so it must return
    /// quickly.
    fn receive(&self, datagram: &[u8]);

    /// Moves bytes between the peer and `pipe` until the connection has ended.
    ///
    /// The link writes the peer's input to `pipe`, and sends what it reads from `pipe` through
    /// `socket`. All peers share the socket, so the link must not receive from it. `client` is
    /// `None` if the connection is being rejected.
    async fn relay(&self, socket: &UdpSocket, pipe: DuplexStream, client: Option<&Client>);
}
