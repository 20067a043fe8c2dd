//! Serves a protocol over UDP, by presenting each peer address as a byte stream.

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

impl<P: Protocol> AcceptLoop<P> {
    pub(super) async fn run_datagrams(self: Arc<Self>, socket: UdpSocket, shutdown_timeout: Duration) {
        let (socket, mut stopping) = (Arc::new(socket), self.stopping.clone());
        let (mut connections, mut rejections) = (JoinSet::<()>::new(), JoinSet::<()>::new());
        let mut links: HashMap<SocketAddr, (Weak<dyn DatagramLink>, Weak<Stranger>)> = HashMap::new();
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
            if let Some((link, stranger)) = links.get(&address)
                && let Some(link) = link.upgrade()
            {
                // The link holds datagrams that arrive out of order, so the stream would never count them.
                if let Some(stranger) = stranger.upgrade() {
                    stranger.count_input(datagram.len());
                }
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
                        links.retain(|_, (link, _)| link.strong_count() > 0);
                    }
                    let admitted = self.admit(address).await;
                    let stranger =
                        admitted.as_ref().map(|it| Arc::downgrade(&it.stranger())).unwrap_or_default();
                    links.insert(address, (Arc::downgrade(&link), stranger));
                    let peer = Peer { socket: Arc::clone(&socket), address, link };
                    match admitted {
                        Ok(admission) => {
                            connections.spawn(Arc::clone(&self).serve_peer(peer, admission));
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

    async fn serve_peer(self: Arc<Self>, peer: Peer, mut admission: Admission) {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let client = Arc::new(self.new_client(peer.address, admission.stranger()));
        let serving = async {
            let relay = peer.link.relay(&peer.socket, far, Some(&*client));
            tokio::join!(self.serve_client(Stream::from_pipe(near), Arc::clone(&client)), relay);
        };
        tokio::select! {
            () = serving => {}
            () = admission.displaced() => self.report_displacement(peer.address),
        }
    }

    async fn reject_peer(self: Arc<Self>, peer: Peer, reason: String, _permit: OwnedSemaphorePermit) {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let relay = peer.link.relay(&peer.socket, far, None);
        tokio::join!(Arc::clone(&self.protocol).reject(Stream::from_pipe(near), reason), relay);
    }
}
