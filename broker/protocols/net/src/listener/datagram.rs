//! Serves a protocol over UDP, by presenting each peer address as a byte stream.
//!
//! One loop receives the datagrams of all peers. Each connection has its own task, which runs the
//! peer's link and the protocol at the two ends of an in-memory pipe:
//!
//! ```text
//! input:  socket -> receive loop -> link -> pipe -> protocol
//! output: socket <----------------- link <- pipe <- protocol
//! ```
//!
//! # Invariants
//!
//! - A source address can be forged. Until the protocol has accepted an address, the loop stores
//!   nothing about it, and never replies with more bytes than it has received.
//! - A connection's task owns its link, and the loop keeps only a weak reference. When the task
//!   ends, the next datagram from that address is treated as coming from a new peer.
//! - After a shutdown has been requested, the loop opens no new connection.
//! - No task outlives the loop, so the port is free when the loop returns.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use socket2::SockRef;
use tokio::net::UdpSocket;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::{AcceptLoop, log_if_panicked};
use crate::client::shutdown_requested;
use crate::datagram::{DatagramLink, Greeting};
use crate::protocol::Protocol;
use crate::slots::Admission;
use crate::strangers::Stranger;
use crate::stream::Stream;

/// The receive buffer that the socket asks for. The operating system may grant less.
const SOCKET_BUFFER_BYTES: usize = 8 * 1024 * 1024;

/// The capacity of each direction of the pipe between a link and its protocol.
const PIPE_BYTES: usize = 32 * 1024;

/// Binds a UDP socket to `address`, and asks for a large receive buffer.
pub(super) fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    // A failure is ignored, because a smaller buffer only means that more datagrams are lost in a
    // burst.
    let _ = SockRef::from(&socket).set_recv_buffer_size(SOCKET_BUFFER_BYTES);
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// What a connection's task needs in order to communicate with its peer.
struct Peer {
    socket: Arc<UdpSocket>,
    address: SocketAddr,
    link: Arc<dyn DatagramLink>,
}

impl<P: Protocol> AcceptLoop<P> {
    /// Receives datagrams and dispatches them to their connections, until the listener shuts down.
    ///
    /// After a shutdown has been requested, open connections have `shutdown_timeout` to close. Any
    /// remaining connections are then aborted.
    pub(super) async fn run_datagrams(
        self: Arc<Self>,
        socket: UdpSocket,
        shutdown_timeout: Duration,
    ) {
        let (socket, mut stopping) = (Arc::new(socket), self.stopping.clone());
        let (mut connections, mut rejections) = (JoinSet::<()>::new(), JoinSet::<()>::new());
        // For each address, the link and the `Stranger`, which counts a connection's input until it
        // has logged in. The entry of an ended connection stays until it is pruned or replaced.
        let mut links: HashMap<SocketAddr, (Weak<dyn DatagramLink>, Weak<Stranger>)> =
            HashMap::new();
        let mut buffer = vec![0_u8; usize::from(u16::MAX)];
        // The deadline is set when a shutdown is requested. Connections still need their datagrams
        // while they close, so the loop continues until they have all ended or the deadline has
        // passed.
        let mut shutdown_deadline: Option<Instant> = None;

        while shutdown_deadline.is_none() || !connections.is_empty() {
            // The socket is polled last, so that a flood of datagrams cannot delay the shutdown or
            // the cleanup of finished tasks.
            let received = tokio::select! {
                biased;
                () = shutdown_requested(&mut stopping), if shutdown_deadline.is_none() => {
                    shutdown_deadline = Some(Instant::now() + shutdown_timeout);
                    continue;
                }
                () = sleep_until(shutdown_deadline.unwrap_or_else(Instant::now)), if shutdown_deadline.is_some() => break,
                Some(result) = connections.join_next() => {
                    log_if_panicked(result);
                    continue;
                }
                Some(result) = rejections.join_next() => {
                    log_if_panicked(result);
                    continue;
                }
                received = socket.recv_from(&mut buffer) => received,
            };

            let (datagram, address) = match received {
                Ok((length, address)) => (&buffer[..length], address),
                // Some systems report here that an earlier datagram was undeliverable.
                Err(error) => {
                    tracing::debug!(%error, "failed to receive a datagram");
                    continue;
                }
            };

            // If the address has a connection, the datagram belongs to that connection's link.
            if let Some((link, stranger)) = links.get(&address)
                && let Some(link) = link.upgrade()
            {
                // The link buffers datagrams that arrive out of order, so counting the bytes of the
                // stream would miss them. The input before the login is counted here instead.
                if let Some(stranger) = stranger.upgrade() {
                    stranger.count_input(datagram.len());
                }
                link.receive(datagram);
                continue;
            }

            // The address has no connection, so the protocol decides how to answer.
            match self.protocol.greet(address, datagram) {
                Greeting::Reply(reply) if reply.len() <= datagram.len() => {
                    // The peer tries again if the reply is lost.
                    let _ = socket.send_to(&reply, address).await;
                }
                Greeting::Accept(link) if shutdown_deadline.is_none() => {
                    // Remove the entries of ended connections. Doing so only when the map is full
                    // keeps the average cost per connection constant.
                    if links.len() == links.capacity() {
                        links.retain(|_, (link, _)| link.strong_count() > 0);
                    }

                    // Apply the connection limits. The link is registered even if the peer is
                    // rejected, because the link needs the peer's datagrams in order to deliver the
                    // rejection.
                    let admitted = self.admit(address).await;
                    let stranger = admitted
                        .as_ref()
                        .map_or_default(|it| Arc::downgrade(&it.stranger()));
                    links.insert(address, (Arc::downgrade(&link), stranger));

                    let peer = Peer {
                        socket: Arc::clone(&socket),
                        address,
                        link,
                    };
                    match admitted {
                        Ok(admission) => {
                            connections.spawn(Arc::clone(&self).serve_peer(peer, admission));
                        }
                        Err(reason) => {
                            tracing::warn!(peer = %address, "connection rejected: {reason}");
                            // The number of concurrent rejections is limited. Without a permit, the
                            // peer is dropped without being told why.
                            if let Some(permit) = self.network.reserve_rejection() {
                                rejections
                                    .spawn(Arc::clone(&self).reject_peer(peer, reason, permit));
                            }
                        }
                    }
                }
                // This arm also drops a reply that is too long, and a peer that was accepted during
                // the shutdown.
                Greeting::Ignore | Greeting::Reply(_) | Greeting::Accept(_) => {}
            }
        }

        // The tasks share the socket, and its port must be free when the listener has stopped.
        connections.shutdown().await;
        rejections.shutdown().await;
    }

    /// Runs the protocol and the link of an admitted peer until both have finished.
    ///
    /// A connection that has not logged in ends early if it is displaced, which means that it must
    /// make way for a newer connection.
    async fn serve_peer(self: Arc<Self>, peer: Peer, mut admission: Admission) {
        let (protocol_end, link_end) = tokio::io::duplex(PIPE_BYTES);
        let client = Arc::new(self.new_client(peer.address, admission.stranger()));
        let serving = async {
            let relay = peer.link.relay(&peer.socket, link_end, Some(&*client));
            tokio::join!(
                self.serve_client(Stream::from_pipe(protocol_end), Arc::clone(&client)),
                relay
            );
        };

        tokio::select! {
            () = serving => {}
            () = admission.displaced() => self.report_displacement(peer.address),
        }
    }

    /// Tells a peer why its connection was rejected. The permit is held until the exchange has
    /// ended.
    async fn reject_peer(
        self: Arc<Self>,
        peer: Peer,
        reason: String,
        _permit: OwnedSemaphorePermit,
    ) {
        let (protocol_end, link_end) = tokio::io::duplex(PIPE_BYTES);
        let relay = peer.link.relay(&peer.socket, link_end, None);
        tokio::join!(
            Arc::clone(&self.protocol).reject(Stream::from_pipe(protocol_end), reason),
            relay
        );
    }
}
