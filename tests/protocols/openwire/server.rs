//! A test fixture that gives each test its own broker and OpenWire acceptor.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use corriere_activemq::structures::{self as wire, FlushCommand};
use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig, DestinationStats};
use corriere_broker_net::driver::Limits;
use corriere_broker_net::{Network, NetworkOptions};
use corriere_broker_openwire::acceptor::{Acceptor, AcceptorOptions};
use corriere_broker_store::{MemoryStore, MessageStore};
use corriere_core::{Clock, Destination, Timestamp};

use super::peer::Peer;

pub(crate) use corriere_tests::broker_helpers::broker_config;

/// A broker with a manual clock, and its acceptor on a free port.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) broker: Broker,
    pub(crate) clock: Clock,
    pub(crate) acceptor: Acceptor,
}

/// Returns the options of an acceptor whose connections have the given limits.
pub(crate) fn with_limits(limits: Limits) -> AcceptorOptions {
    let network = Network::new(NetworkOptions {
        limits,
        ..NetworkOptions::default()
    });
    AcceptorOptions {
        network,
        ..AcceptorOptions::default()
    }
}

impl Server {
    pub(crate) async fn start() -> Self {
        Self::start_with("", broker_config(), AcceptorOptions::default()).await
    }

    /// Starts a server, appending `url_options` to its listen URL.
    pub(crate) async fn start_with(
        url_options: &str,
        config: BrokerConfig,
        options: AcceptorOptions,
    ) -> Self {
        Self::start_on(Arc::new(MemoryStore), url_options, config, options).await
    }

    pub(crate) async fn start_on(
        store: Arc<dyn MessageStore>,
        url_options: &str,
        config: BrokerConfig,
        options: AcceptorOptions,
    ) -> Self {
        static NUMBER: AtomicU64 = AtomicU64::new(1);
        let name = format!("openwire-{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        let clock = Clock::manual(Timestamp(1_700_000_000_000));
        let broker = Broker::start(&name, config, store, clock.clone()).unwrap();
        let url = format!("tcp://127.0.0.1:0{url_options}");
        let acceptor = Acceptor::bind(&url, Arc::new(broker.clone()), options)
            .await
            .unwrap();
        Self {
            broker,
            clock,
            acceptor,
        }
    }

    /// Returns a peer that has completed the handshake but not sent `ConnectionInfo`.
    pub(crate) async fn peer(&self) -> Peer {
        Peer::handshake(self.acceptor.local_address()).await
    }

    /// Returns a test client that has already opened an OpenWire connection with a unique
    /// connection id.
    pub(crate) async fn client(&self) -> Peer {
        let mut peer = self.peer().await;
        peer.open_connection().await;
        peer
    }

    pub(crate) fn stats(&self, destination: &wire::Destination) -> DestinationStats {
        let destination: Destination = destination.to_core().unwrap();
        self.broker.counts(&destination).unwrap_or_default()
    }

    pub(crate) async fn wait_until(&self, description: &str, condition: impl Fn(&Broker) -> bool) {
        for _ in 0..10_000 {
            if condition(&self.broker) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        panic!("timed out waiting for {description}");
    }

    /// Waits until the value returned by `watched` stops changing, and returns that value.
    ///
    /// The value is considered stable once it is unchanged across 50 request-response round trips
    /// on a separate connection. The acceptor shares the test's thread, so each round trip gives
    /// the acceptor a chance to finish pending I/O.
    pub(crate) async fn wait_until_stable<T: PartialEq>(
        &self,
        mut watched: impl FnMut() -> T,
    ) -> T {
        let mut other = self.client().await;
        let mut last = watched();
        let mut stable_rounds = 0;
        for _ in 0..100_000 {
            other.request(FlushCommand::default()).await;
            let now = watched();
            stable_rounds = if now == last { stable_rounds + 1 } else { 0 };
            last = now;
            if stable_rounds == 50 {
                return last;
            }
        }
        panic!("value never stabilised");
    }

    /// Waits until the destination's pending message count equals `pending` and no messages are in
    /// flight.
    pub(crate) async fn wait_for_pending(&self, destination: &wire::Destination, pending: u64) {
        self.wait_until("the pending message count", |_| {
            let stats = self.stats(destination);
            stats.pending == pending && stats.in_flight == 0
        })
        .await;
    }
}
