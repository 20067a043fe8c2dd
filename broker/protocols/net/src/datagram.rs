//! The interface between a UDP listener and its protocol.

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
    /// The listener sends these bytes and remembers nothing. The address may be forged, so the listener does not send
    /// a reply that is longer than the datagram.
    Reply(Vec<u8>),
    /// The peer has proved that it receives datagrams at its address. The listener opens a connection.
    Accept(Arc<dyn DatagramLink>),
}

/// Converts between the datagrams of one peer and the byte stream that [`Protocol::serve`](crate::protocol::Protocol::serve) gets.
#[async_trait]
pub trait DatagramLink: fmt::Debug + Send + Sync {
    /// Takes a datagram from the peer. It runs on the task that reads for all peers, so it must be quick.
    fn receive(&self, datagram: &[u8]);

    /// Moves bytes between the peer and `pipe` until the connection has ended. `client` is `None` if the
    /// connection is being rejected.
    async fn relay(&self, socket: &UdpSocket, pipe: DuplexStream, client: Option<&Client>);
}
