//! The `Acceptor` type, which starts and stops an OpenWire server.

use std::net::SocketAddr;
use std::sync::Arc;

use corriere_broker_net::{BindError, Listener};
use corriere_core::provider::Provider;

use super::protocol::OpenWire;
use super::shared::AcceptorOptions;

/// An OpenWire server. Dropping the acceptor shuts it down in the background; use
/// [`Acceptor::stop`] to wait for the shutdown.
#[derive(Debug)]
pub struct Acceptor(Listener);

impl Acceptor {
    /// Starts listening on `tcp://HOST:PORT` or `ssl://HOST:PORT`. Port 0 selects a free port.
    ///
    /// Supports ActiveMQ's URL options `maximumConnections`, `needClientAuth`,
    /// `wireFormat.maxFrameSize`, `wireFormat.maxInactivityDuration` (0 disables it),
    /// `wireFormat.maxInactivityDurationInitalDelay`, `wireFormat.stackTraceEnabled` and
    /// `wireFormat.tcpNoDelayEnabled`. Requires a tokio runtime.
    ///
    /// # Errors
    /// See [`Listener::bind`].
    pub async fn bind(
        url: &str,
        provider: Arc<dyn Provider>,
        options: AcceptorOptions,
    ) -> Result<Self, BindError> {
        // Each connection may use the timeout twice: to finish reading and to flush its writes.
        let shutdown_timeout = options.flush_timeout.saturating_mul(2);
        let network = options.network.clone();
        let create = |url: &str, wire_options| OpenWire::new(provider, options, url, wire_options);
        Listener::bind(url, network, shutdown_timeout, create)
            .await
            .map(Self)
    }

    /// Returns the listen URL, including the port that was actually bound.
    #[must_use]
    pub fn url(&self) -> String {
        self.0.url().to_owned()
    }

    /// Returns the bound socket address.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.0.local_address()
    }

    /// Stops accepting connections, processes the commands already received and closes all sockets.
    ///
    /// As in ActiveMQ, pending requests do not get an error response. This allows failover clients
    /// to resend those requests after reconnecting.
    ///
    /// The shutdown takes at most twice the flush timeout. Concurrent callers all wait for the same
    /// shutdown. Dropping the future does not cancel the shutdown.
    pub async fn stop(&self) {
        self.0.stop().await;
    }
}
