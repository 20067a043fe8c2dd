//! The listening socket and its accept loop.

#[cfg(feature = "udp")]
pub(crate) mod datagram;

use std::io;
use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::RemotePeer;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, OwnedSemaphorePermit, watch};
use tokio::task::{JoinError, JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::bind_error::BindError;
use crate::client::{Client, shutdown_requested};
use crate::listen_url::{Encryption, ListenUrl};
use crate::network::{Network, listen_on};
use crate::protocol::Protocol;
use crate::proxy::{self, Proxies};
use crate::slots::{Admission, Slot, Slots};
use crate::strangers::Stranger;
use crate::stream::Stream;

const NOT_LOCAL: &str = "clients on other machines require users or `broker.allow_anonymous`";

/// A socket that accepts the clients of one [`Protocol`]. Dropping the listener shuts it down in
/// the background; use [`Listener::stop`] to wait for the shutdown.
#[derive(Debug)]
pub struct Listener {
    url: String,
    local_address: SocketAddr,
    stopping: watch::Sender<bool>,
    accept_task: Mutex<Option<JoinHandle<()>>>,
}

impl Listener {
    /// Starts listening on `url`. This function is cancel safe.
    ///
    /// `create_protocol` builds the protocol handler from the bound URL and the protocol-specific
    /// URL options. `shutdown_timeout` limits how long the listener waits for open connections to
    /// close when it stops.
    ///
    /// # Errors
    /// Fails if the URL is invalid or requires certificates that `network` lacks. See also
    /// [`Network::bind`].
    pub async fn bind<P: Protocol>(
        url: &str,
        network: Network,
        shutdown_timeout: Duration,
        create_protocol: impl FnOnce(&str, P::Options) -> P,
    ) -> Result<Self, BindError> {
        let parsed = ListenUrl::<P>::parse(url)?;
        let encryption = parsed.encryption(&network)?;
        let ListenUrl {
            url,
            scheme,
            target,
            options,
        } = parsed;
        let socket = network.bind_url(&url, &target, Socket::bind::<P>).await?;
        let local_address = socket
            .local_addr()
            .map_err(|error| BindError::Io { url, error })?;
        let url = format!("{scheme}://{local_address}");
        ListenUrl::<P>::check_starttls(&url, local_address, &network)?;
        if matches!(encryption, Encryption::None) && !local_address.ip().is_loopback() {
            tracing::warn!(
                url,
                "acceptor does not use TLS; passwords and messages are sent unencrypted"
            );
        }

        let stopping = watch::Sender::new(false);
        let accept_loop = Arc::new(AcceptLoop {
            protocol: Arc::new(create_protocol(&url, options.protocol)),
            network,
            encryption,
            own_limit: options
                .maximum_connections
                .map(|maximum| (maximum, Slots::new(maximum))),
            proxies: options.proxies,
            stopping: stopping.subscribe(),
        });
        let accept_task = Mutex::new(Some(match socket {
            Socket::Tcp(socket) => tokio::spawn(accept_loop.run(socket, shutdown_timeout)),
            #[cfg(feature = "udp")]
            Socket::Udp(socket) => {
                tokio::spawn(accept_loop.run_datagrams(socket, shutdown_timeout))
            }
        }));
        Ok(Self {
            url,
            local_address,
            stopping,
            accept_task,
        })
    }

    /// Returns the listen URL, including the port that was actually bound.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the bound socket address.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.local_address
    }

    /// Stops accepting connections and waits for the open connections to close. Concurrent callers
    /// all wait for the same shutdown. Dropping the future does not cancel the shutdown.
    pub async fn stop(&self) {
        self.stopping.send_replace(true);
        let mut accept_task = self.accept_task.lock().await;
        if let Some(task) = accept_task.as_mut() {
            // The task enforces its own timeout.
            let _ = task.await;
            *accept_task = None;
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.stopping.send_replace(true);
    }
}

enum Socket {
    Tcp(TcpListener),
    #[cfg(feature = "udp")]
    Udp(tokio::net::UdpSocket),
}

impl Socket {
    #[cfg_attr(
        not(feature = "udp"),
        allow(clippy::extra_unused_type_parameters, reason = "used only by UDP")
    )]
    fn bind<P: Protocol>(address: SocketAddr) -> io::Result<Self> {
        #[cfg(feature = "udp")]
        if P::USES_DATAGRAMS {
            return datagram::bind(address).map(Self::Udp);
        }
        listen_on(address).map(Self::Tcp)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(socket) => socket.local_addr(),
            #[cfg(feature = "udp")]
            Self::Udp(socket) => socket.local_addr(),
        }
    }
}

struct AcceptLoop<P> {
    protocol: Arc<P>,
    network: Network,
    encryption: Encryption,
    /// The URL's `maximumConnections`.
    own_limit: Option<(usize, Arc<Slots>)>,
    proxies: Proxies,
    stopping: watch::Receiver<bool>,
}

impl<P: Protocol> AcceptLoop<P> {
    async fn run(self: Arc<Self>, listener: TcpListener, shutdown_timeout: Duration) {
        let mut stopping = self.stopping.clone();
        let mut connections = JoinSet::new();
        let mut rejections = JoinSet::new();
        let mut is_failing = false;
        loop {
            tokio::select! {
                biased;
                () = shutdown_requested(&mut stopping) => break,
                Some(result) = connections.join_next() => log_if_panicked(result),
                Some(result) = rejections.join_next() => log_if_panicked(result),
                (socket, peer) = accept(&listener, &mut is_failing) => match self.admit(peer).await {
                    Ok(admission) => {
                        connections.spawn(Arc::clone(&self).serve(socket, peer, admission));
                    }
                    Err(reason) => {
                        if let Some(permit) = self.network.reserve_rejection() {
                            rejections.spawn(Arc::clone(&self).reject(socket, peer, reason, permit));
                        } else {
                            tracing::warn!(%peer, "connection rejected: {reason}");
                        }
                    }
                },
            }
        }

        drop((listener, rejections));
        let join_all = async {
            while let Some(result) = connections.join_next().await {
                log_if_panicked(result);
            }
        };
        if timeout(shutdown_timeout, join_all).await.is_err() {
            connections.shutdown().await;
        }
    }

    /// Applies the connection limits. The error is the reason for the client.
    async fn admit(&self, peer: SocketAddr) -> Result<Admission, String> {
        let slots = self
            .reserve_slots()
            .await
            .inspect_err(|_| self.network.count_refusal())?;
        Ok(Admission::new(
            slots,
            peer.ip(),
            Stranger::new(self.network.strangers()),
        ))
    }

    async fn reserve_slots(&self) -> Result<Vec<Slot>, String> {
        let Some((maximum, slots)) = &self.own_limit else {
            return Ok(vec![self.network.reserve_connection().await?]);
        };
        let Some(own) = slots.reserve().await else {
            return Err(format!(
                "connection limit of {maximum} reached (maximumConnections)"
            ));
        };
        Ok(vec![own, self.network.reserve_connection().await?])
    }

    async fn serve(self: Arc<Self>, socket: TcpStream, peer: SocketAddr, mut admission: Admission) {
        let stranger = admission.stranger();
        tokio::select! {
            () = self.serve_socket(socket, peer, stranger) => {}
            () = admission.displaced() => self.report_displacement(peer),
        }
    }

    fn report_displacement(&self, peer: SocketAddr) {
        self.network.count_refusal();
        tracing::warn!(%peer, "closing connection: too many unfinished logins");
    }

    async fn serve_socket(&self, mut socket: TcpStream, peer: SocketAddr, stranger: Arc<Stranger>) {
        let Some(address) = self.client_address(&mut socket, peer).await else {
            return;
        };
        let Some(stream) = self.encrypt(socket, address).await else {
            return;
        };
        // Binding to loopback does not keep out the clients of a local proxy.
        if address != peer
            && self.network.is_local_only()
            && !address.ip().to_canonical().is_loopback()
        {
            tracing::warn!(peer = %address, "connection rejected: {NOT_LOCAL}");
            return Arc::clone(&self.protocol)
                .reject(stream, NOT_LOCAL.to_owned())
                .await;
        }
        let client = self.new_client(address, stranger);
        #[cfg(feature = "security")]
        let client = client.with_certificate(self.network.client_certificate(&stream));
        self.serve_client(stream, Arc::new(client)).await;
    }

    /// Returns the address in the PROXY header if `peer` is a listed proxy, and otherwise `peer`.
    /// If the header cannot be read, logs the error and returns `None`.
    async fn client_address(&self, socket: &mut TcpStream, peer: SocketAddr) -> Option<SocketAddr> {
        if !self.proxies.contains(peer.ip()) {
            return Some(peer);
        }
        // The box keeps this state out of every connection's task.
        match Box::pin(proxy::read_header(socket)).await {
            Ok(client) => return Some(client.unwrap_or(peer)),
            // Health checks connect and close without a header.
            Err(error) if matches!(error.kind(), ConnectionReset | UnexpectedEof) => {
                tracing::debug!(%peer, %error, "proxy disconnected before its header");
            }
            Err(error) => tracing::warn!(%peer, "connection rejected: {error} (proxyProtocolFrom)"),
        }
        None
    }

    fn new_client(&self, address: SocketAddr, stranger: Arc<Stranger>) -> Client {
        let is_tls = !matches!(self.encryption, Encryption::None);
        let peer = RemotePeer {
            address,
            protocol: P::NAME,
            is_tls,
            verified_user: None,
            account: None,
        };
        Client::new(self.network.clone(), peer, self.stopping.clone()).with_stranger(stranger)
    }

    async fn serve_client(&self, mut stream: Stream, client: Arc<Client>) {
        stream.count_input_for(client.stranger());
        let mut connection = pin!(Arc::clone(&self.protocol).serve(stream, Arc::clone(&client)));
        if let Some(limit) = self.network.authentication_timeout() {
            if timeout(limit, &mut connection).await.is_ok() {
                return;
            }
            if !client.is_authenticated() {
                tracing::warn!(peer = %client.address(), "closing connection: not authenticated within {limit:?}");
                return;
            }
        }
        connection.await;
    }

    async fn reject(
        self: Arc<Self>,
        mut socket: TcpStream,
        peer: SocketAddr,
        reason: String,
        _permit: OwnedSemaphorePermit,
    ) {
        let Some(peer) = self.client_address(&mut socket, peer).await else {
            return;
        };
        tracing::warn!(%peer, "connection rejected: {reason}");
        if let Some(stream) = self.encrypt(socket, peer).await {
            Arc::clone(&self.protocol).reject(stream, reason).await;
        }
    }

    /// Performs the TLS handshake if the listener uses TLS, and returns the stream. If the
    /// handshake fails, logs the error and returns `None`.
    #[cfg_attr(
        not(feature = "tls"),
        allow(unused_variables, clippy::unused_async, reason = "used only by TLS")
    )]
    async fn encrypt(&self, socket: TcpStream, peer: SocketAddr) -> Option<Stream> {
        match &self.encryption {
            Encryption::None => Some(socket.into()),
            #[cfg(feature = "tls")]
            Encryption::Tls {
                tls,
                is_mutual,
                is_negotiated,
            } => {
                let socket = if *is_negotiated {
                    self.protocol.negotiate_tls(socket, peer).await?
                } else {
                    socket
                };
                // The box frees the handshake state, which would otherwise enlarge every
                // connection's task.
                match Box::pin(tls.accept_among(self.network.strangers(), socket, *is_mutual)).await
                {
                    Ok(stream) => return Some(stream),
                    // Health checks connect and close without a handshake.
                    Err(error) if matches!(error.kind(), ConnectionReset | UnexpectedEof) => {
                        tracing::debug!(%peer, %error, "client disconnected during the TLS handshake");
                    }
                    Err(error) => {
                        self.network.count_refusal();
                        tracing::warn!(%peer, %error, "connection rejected: TLS handshake failed");
                    }
                }
                None
            }
        }
    }
}

/// Accepts the next socket, retrying after errors. `is_failing` records whether the previous
/// attempt failed, so that a run of errors causes only one warning. This function is cancel safe.
async fn accept(listener: &TcpListener, is_failing: &mut bool) -> (TcpStream, SocketAddr) {
    loop {
        let result = listener.accept().await;
        let was_failing = std::mem::replace(is_failing, result.is_err());
        match result {
            Ok(accepted) => {
                if was_failing {
                    tracing::info!("accepting connections again");
                }
                return accepted;
            }
            // The process has probably run out of file descriptors. The error will repeat, so warn
            // only once.
            Err(error) if was_failing => {
                tracing::debug!(%error, "still failing to accept connections");
            }
            Err(error) => tracing::warn!(%error, "failed to accept connection"),
        }
        sleep(Duration::from_millis(100)).await;
    }
}

fn log_if_panicked(result: Result<(), JoinError>) {
    if let Err(error) = result {
        tracing::error!(%error, "connection task panicked");
    }
}
