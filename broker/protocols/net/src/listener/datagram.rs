//! Serves a protocol over UDP, by presenting each peer address as a byte stream.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use socket2::SockRef;
use tokio::net::UdpSocket;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

use super::{AcceptLoop, log_if_panicked};
use crate::client::{Client, shutdown_requested};
use crate::datagram::{DatagramLink, Greeting};
use crate::protocol::Protocol;
use crate::stream::Stream;

/// The receive buffer that the socket asks for. The operating system may grant less.
const SOCKET_BUFFER_BYTES: usize = 8 * 1024 * 1024;

/// The capacity of each direction of the pipe between a link and its protocol.
const PIPE_BYTES: usize = 32 * 1024;

/// The most peers of one listener that have not logged in.
const MAX_NEWCOMERS: usize = 512;

pub(super) fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    // Best effort: a smaller buffer only loses more datagrams in a burst.
    let _ = SockRef::from(&socket).set_recv_buffer_size(SOCKET_BUFFER_BYTES);
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

struct Peer {
    socket: Arc<UdpSocket>,
    address: SocketAddr,
    link: Arc<dyn DatagramLink>,
}

/// A peer that may not have logged in yet.
struct Newcomer {
    address: IpAddr,
    client: Weak<Client>,
    task: AbortHandle,
}

/// Removes the oldest newcomer of the address that has the most, so that a flood displaces only its own peers.
fn pop_most_numerous(newcomers: &mut Vec<Newcomer>) -> Option<Newcomer> {
    let mut counts: HashMap<IpAddr, usize> = HashMap::new();
    for newcomer in &*newcomers {
        *counts.entry(newcomer.address).or_default() += 1;
    }
    let index = (0..newcomers.len()).min_by_key(|index| Reverse(counts[&newcomers[*index].address]))?;
    Some(newcomers.remove(index))
}

impl<P: Protocol> AcceptLoop<P> {
    pub(super) async fn run_datagrams(self: Arc<Self>, socket: UdpSocket, shutdown_timeout: Duration) {
        let (socket, mut stopping) = (Arc::new(socket), self.stopping.clone());
        let (mut connections, mut rejections) = (JoinSet::<()>::new(), JoinSet::<()>::new());
        let mut links: HashMap<SocketAddr, Weak<dyn DatagramLink>> = HashMap::new();
        let mut newcomers = Vec::new();
        let mut buffer = vec![0_u8; usize::from(u16::MAX)];
        // Closing connections still need their datagrams, so the loop continues until this deadline.
        let mut stop_at: Option<Instant> = None;
        while stop_at.is_none() || !connections.is_empty() {
            let received = tokio::select! {
                biased;
                () = shutdown_requested(&mut stopping), if stop_at.is_none() => {
                    stop_at = Some(Instant::now() + shutdown_timeout);
                    continue;
                }
                () = sleep_until(stop_at.unwrap_or_else(Instant::now)), if stop_at.is_some() => break,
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
            if let Some(link) = links.get(&address).and_then(Weak::upgrade) {
                link.receive(datagram);
                continue;
            }
            match self.protocol.greet(address, datagram) {
                Greeting::Reply(reply) if reply.len() <= datagram.len() => {
                    // The peer tries again if the reply is lost.
                    let _ = socket.send_to(&reply, address).await;
                }
                Greeting::Accept(link) if stop_at.is_none() => {
                    // Pruning only a full table keeps the average cost of a connection constant.
                    if links.len() == links.capacity() {
                        links.retain(|_, link| link.strong_count() > 0);
                    }
                    links.insert(address, Arc::downgrade(&link));
                    let peer = Peer { socket: Arc::clone(&socket), address, link };
                    self.make_way(&mut newcomers, &mut connections).await;
                    match self.reserve_connection(connections.len()) {
                        Ok(permit) => {
                            let serving = Arc::new(self.new_client(address));
                            let client = Arc::downgrade(&serving);
                            let task = connections.spawn(Arc::clone(&self).serve_peer(peer, serving, permit));
                            newcomers.push(Newcomer { address: address.ip(), client, task });
                        }
                        Err(reason) => {
                            tracing::warn!(peer = %address, "connection rejected: {reason}");
                            if let Some(permit) = self.network.reserve_rejection() {
                                rejections.spawn(Arc::clone(&self).reject_peer(peer, reason, permit));
                            }
                        }
                    }
                }
                Greeting::Ignore | Greeting::Reply(_) | Greeting::Accept(_) => {}
            }
        }
        // The tasks share the socket, and its port must be free when the listener has stopped.
        connections.shutdown().await;
        rejections.shutdown().await;
    }

    /// Closes peers that have not logged in, until they hold fewer connections than are free. Such a peer costs its
    /// owner only two datagrams, so a timeout alone would let one machine keep all users out, also those of TCP.
    async fn make_way(&self, newcomers: &mut Vec<Newcomer>, connections: &mut JoinSet<()>) {
        newcomers.retain(|it| it.client.upgrade().is_some_and(|client| !client.is_authenticated()));
        loop {
            let own = self.maximum_connections.map_or(usize::MAX, |it| it.saturating_sub(connections.len()));
            if newcomers.len() < own.min(self.network.free_connections()).min(MAX_NEWCOMERS) {
                return;
            }
            let Some(displaced) = pop_most_numerous(newcomers) else { return };
            // It may have logged in while an earlier one was closing.
            if displaced.client.upgrade().is_none_or(|client| client.is_authenticated()) {
                continue;
            }
            tracing::debug!(peer = %displaced.address, "closing connection: too many UDP peers have not logged in");
            self.network.count_refusal();
            displaced.task.abort();
            if let Some(result) = connections.join_next().await {
                log_if_panicked(result);
            }
        }
    }

    async fn serve_peer(self: Arc<Self>, peer: Peer, client: Arc<Client>, _permit: OwnedSemaphorePermit) {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let relay = peer.link.relay(&peer.socket, far, Some(&*client));
        tokio::join!(self.serve_client(Stream::from_pipe(near), Arc::clone(&client)), relay);
    }

    async fn reject_peer(self: Arc<Self>, peer: Peer, reason: String, _permit: OwnedSemaphorePermit) {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let relay = peer.link.relay(&peer.socket, far, None);
        tokio::join!(Arc::clone(&self.protocol).reject(Stream::from_pipe(near), reason), relay);
    }
}
