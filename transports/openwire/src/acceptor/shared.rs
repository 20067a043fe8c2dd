//! The options and state that an acceptor shares with its connections.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::Provider;
use corriere_net::Network;

use super::advisories::AdvisoryPublisher;
use super::limits::ConnectionLimits;
use crate::codec::negotiation::WireFormatOptions;

/// Acceptor settings that are not part of the listen URL.
#[derive(Clone, Debug)]
pub struct AcceptorOptions {
    /// The broker name reported to clients. Default: `localhost`.
    pub broker_name: Arc<str>,
    /// Per-connection limits on in-flight work.
    pub limits: ConnectionLimits,
    /// How long a socket stays open after a fatal error, so that the client can read the error. Default: 2 s.
    pub close_linger: Duration,
    /// Time allowed for flushing pending writes at shutdown. Default: 500 ms.
    pub flush_timeout: Duration,
    /// The broker-wide connection limits, users and TLS certificates. Pass the same `Network` to all
    /// acceptors of a broker. Default: no users and no certificates.
    pub network: Network,
}

impl Default for AcceptorOptions {
    fn default() -> Self {
        Self {
            broker_name: "localhost".into(),
            limits: ConnectionLimits::default(),
            close_linger: Duration::from_secs(2),
            flush_timeout: Duration::from_millis(500),
            network: Network::default(),
        }
    }
}

/// State shared by all connections of an acceptor.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) provider: Arc<dyn Provider>,
    pub(super) options: AcceptorOptions,
    pub(super) wire_options: WireFormatOptions,
    pub(super) advisory_publisher: AdvisoryPublisher,
}
