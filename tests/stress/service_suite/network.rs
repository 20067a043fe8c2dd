//! The network between one process and all its servers.
//!
//! Unlike a `FaultProxy`, it also covers the addresses that a cluster advertises, and delivers what
//! it has held back when a silence ends, as TCP does.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

const HOST: &str = "127.0.0.1";

/// Dropping the network closes its connections, once their last bytes have passed.
pub(super) struct Network {
    shared: Arc<Shared>,
    _acceptors: JoinSet<()>,
}

struct Shared {
    routes: Vec<Route>,
    state: watch::Sender<State>,
    /// The oldest is first.
    connections: Mutex<VecDeque<AbortHandle>>,
}

#[derive(Clone, Copy)]
struct Route {
    server: u16,
    proxy: u16,
}

#[derive(Default)]
struct State {
    is_silent: bool,
    /// The port of the server that has replaced the original one.
    successor: Option<u16>,
}

impl Network {
    pub(super) fn start(server_ports: &[u16]) -> Self {
        let (mut routes, mut listeners) = (Vec::new(), Vec::new());
        for &server in server_ports {
            let listener = std::net::TcpListener::bind((HOST, 0)).unwrap();
            listener.set_nonblocking(true).unwrap();
            routes.push(Route {
                server,
                proxy: listener.local_addr().unwrap().port(),
            });
            listeners.push((TcpListener::from_std(listener).unwrap(), server));
        }

        let shared = Arc::new(Shared {
            routes,
            state: watch::Sender::default(),
            connections: Mutex::default(),
        });
        let acceptors = listeners
            .into_iter()
            .map(|(listener, server)| Arc::clone(&shared).accept(listener, server));
        Self {
            _acceptors: acceptors.collect(),
            shared,
        }
    }

    /// Replaces the servers' addresses in `text` with those that lead through this network.
    pub(super) fn reroute(&self, text: &str) -> String {
        let mut bytes = text.as_bytes().to_vec();
        self.shared.reroute(&mut bytes);
        String::from_utf8(bytes).unwrap()
    }

    pub(super) fn set_silent(&self, is_silent: bool) {
        self.shared
            .state
            .send_modify(|state| state.is_silent = is_silent);
    }

    /// Leads new connections to another server. The existing ones stay open and silent for ever.
    pub(super) fn fail_over(&self, port: u16) {
        self.shared.state.send_replace(State {
            is_silent: false,
            successor: Some(port),
        });
    }

    pub(super) fn reset_oldest_connection(&self) {
        let mut connections = self.shared.connections.lock().unwrap();
        connections.retain(|connection| !connection.is_finished());
        if let Some(oldest) = connections.pop_front() {
            oldest.abort();
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.set_silent(false);
    }
}

/// Returns the ports of the loopback addresses in `text`.
pub(super) fn ports_in(text: &str) -> Vec<u16> {
    let digits = |rest: &str| String::from_iter(rest.chars().take_while(char::is_ascii_digit));
    let mut ports = Vec::from_iter(
        text.split(&format!("{HOST}:"))
            .skip(1)
            .map(|it| digits(it).parse::<u16>().unwrap()),
    );
    ports.sort_unstable();
    ports.dedup();
    ports
}

impl Shared {
    async fn accept(self: Arc<Self>, listener: TcpListener, server: u16) {
        loop {
            let (client, _) = listener.accept().await.unwrap();
            let connection = tokio::spawn(Arc::clone(&self).relay(client, server));
            self.connections
                .lock()
                .unwrap()
                .push_back(connection.abort_handle());
        }
    }

    async fn relay(self: Arc<Self>, mut client: TcpStream, port: u16) -> io::Result<()> {
        let successor = self.state.borrow().successor;
        self.wait_until_open(successor).await;
        let mut server = TcpStream::connect((HOST, successor.unwrap_or(port))).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
        tokio::join!(
            self.forward(from_client, to_server, successor),
            self.forward(from_server, to_client, successor)
        );
        Ok(())
    }

    async fn forward(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, successor: Option<u16>) {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let length = from.read(&mut buffer).await.unwrap_or(0);
            // A silent network does not report a closed connection either.
            self.wait_until_open(successor).await;
            self.reroute(&mut buffer[..length]);
            if length == 0 || to.write_all(&buffer[..length]).await.is_err() {
                _ = to.shutdown().await;
                return;
            }
        }
    }

    async fn wait_until_open(&self, successor: Option<u16>) {
        let mut state = self.state.subscribe();
        state
            .wait_for(|state| !state.is_silent && state.successor == successor)
            .await
            .unwrap();
    }

    /// Rewrites each server's port where it follows the host: as five digits, or as Kafka's 32-bit
    /// number.
    fn reroute(&self, bytes: &mut [u8]) {
        let encodings = |port: u16| {
            [
                format!(":{port}").into_bytes(),
                u32::from(port).to_be_bytes().to_vec(),
            ]
        };
        for end in HOST.len()..bytes.len() {
            // The first comparison is much cheaper in an unoptimized build.
            if bytes[end - 2] != b'.' || !bytes[..end].ends_with(HOST.as_bytes()) {
                continue;
            }
            for route in &self.routes {
                for (old, new) in encodings(route.server).iter().zip(encodings(route.proxy)) {
                    if bytes[end..].starts_with(old) {
                        bytes[end..end + old.len()].copy_from_slice(&new);
                    }
                }
            }
        }
    }
}
