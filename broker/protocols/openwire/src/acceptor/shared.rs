//! The options and state that an acceptor shares with its connections.

use std::sync::Arc;
use std::time::Duration;

use corriere_activemq::negotiation::WireFormatOptions;
use corriere_broker_net::Network;
use corriere_core::provider::Provider;

use super::advisories::{AdvisoryPublisher, SharedTemporaries};

/// Acceptor settings that are not part of the listen URL.
#[derive(Clone, Debug)]
pub struct AcceptorOptions {
    /// The broker name reported to clients. Default: `localhost`.
    pub broker_name: Arc<str>,
    /// Maximum total number of messages in flight to a connection's zero-prefetch consumers, even
    /// if they have requested more. Every consumer is allowed one message in flight regardless of
    /// this limit. Default: 512.
    pub max_pulled_messages: usize,
    /// Time allowed for flushing pending writes at shutdown. Default: 500 ms.
    pub flush_timeout: Duration,
    /// The broker-wide connection limits, users and TLS certificates. Pass the same `Network` to
    /// all acceptors of a broker. Default: no users and no certificates.
    pub network: Network,
}

impl Default for AcceptorOptions {
    fn default() -> Self {
        Self {
            broker_name: "localhost".into(),
            max_pulled_messages: 512,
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
    pub(super) temporaries: SharedTemporaries,
}
