//! Helpers for starting and checking embedded brokers.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use corriere_broker::internal::{BrokerInternals, DestinationStatsInternals};
use corriere_broker::{Broker, BrokerConfig, DestinationStats};
use corriere_broker_store::{MemoryStore, MessageStore};
use corriere_core::{
    AcknowledgeMode, Clock, Connection, ConnectionFactory, Consumer, Destination, RedeliveryPolicy,
    Session, Timestamp,
};

use crate::client_helpers::{DeliverySummary, eventually, receive_available, send_text};

/// Returns the default broker configuration for tests. A failed message is redelivered immediately,
/// at most twice.
pub fn broker_config() -> BrokerConfig {
    let redelivery = RedeliveryPolicy::default()
        .with_maximum_redeliveries(Some(2))
        .with_initial_delay(Duration::ZERO)
        .with_delay(Duration::ZERO);
    BrokerConfig {
        redelivery,
        ..BrokerConfig::default()
    }
}

/// Starts a broker with a name that is unique in this process.
pub fn start_unique_broker(
    config: BrokerConfig,
    store: Arc<dyn MessageStore>,
    clock: Clock,
) -> Broker {
    static NEXT_ID: AtomicU64 = AtomicU64::new(1);
    let name = format!("embedded-{}", NEXT_ID.fetch_add(1, Ordering::Relaxed));
    Broker::start(&name, config, store, clock).unwrap()
}

/// Returns a `vm:` connection factory for `broker` with the given URL options.
pub fn vm_factory(broker: &Broker, options: &str) -> ConnectionFactory {
    let separator = if options.is_empty() { "" } else { "?" };
    ConnectionFactory::from_url(&format!("vm://{}{separator}{options}", broker.name())).unwrap()
}

/// Opens and starts a `vm:` connection to `broker` with the given URL options.
pub async fn vm_connection(broker: &Broker, options: &str) -> Connection {
    let connection = vm_factory(broker, options)
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    connection
}

/// Waits until the stats of `destination` satisfy `condition`. Panics on timeout.
pub async fn wait_for_stats(
    broker: &Broker,
    destination: &Destination,
    condition: impl Fn(&DestinationStats) -> bool,
) {
    eventually(&format!("the stats of {destination}"), || {
        let stats = broker.counts(destination).unwrap_or_default();
        if condition(&stats) {
            Ok(())
        } else {
            Err(format!("{stats:?}"))
        }
    })
    .await;
}

/// Asserts that no destination lost or duplicated messages.
pub fn assert_conserved(broker: &Broker) {
    for destination in broker.destinations() {
        let stats = broker.counts(&destination).unwrap_or_default();
        assert!(
            stats.are_conserved(),
            "{destination} lost or duplicated messages: {stats:?}"
        );
    }
}

/// Awaits `future` while advancing the manual `clock` at ten times real speed.
pub async fn with_clock_running<F: Future>(clock: &Clock, future: F) -> F::Output {
    tokio::pin!(future);
    loop {
        tokio::select! {
            outcome = &mut future => return outcome,
            () = tokio::time::sleep(Duration::from_millis(25)) => clock.advance(Duration::from_millis(250)),
        }
    }
}

/// An embedded broker with a manual clock. On drop, asserts that no destination lost or duplicated
/// messages.
#[derive(Debug)]
pub struct TestBroker {
    /// The running broker.
    pub broker: Broker,
    /// The broker's clock.
    pub clock: Clock,
    is_checked_on_drop: bool,
}

impl TestBroker {
    /// Starts an in-memory broker with [`broker_config`].
    pub fn start() -> Self {
        Self::with_config(broker_config())
    }

    /// Starts an in-memory broker with `config`.
    pub fn with_config(config: BrokerConfig) -> Self {
        let mut broker = Self::unchecked(config, Arc::new(MemoryStore));
        broker.is_checked_on_drop = true;
        broker
    }

    /// Starts a broker on `store`. Its counters are not checked on drop.
    pub fn unchecked(config: BrokerConfig, store: Arc<dyn MessageStore>) -> Self {
        Self::crashable(config, store, Clock::manual(Timestamp(1_700_000_000_000)))
    }

    /// Starts a broker on a store that the test may crash or corrupt. Its counters are not checked
    /// on drop.
    pub fn crashable(config: BrokerConfig, store: Arc<dyn MessageStore>, clock: Clock) -> Self {
        let broker = start_unique_broker(config, store, clock.clone());
        Self {
            broker,
            clock,
            is_checked_on_drop: false,
        }
    }

    /// Returns a connection factory for this broker. `options` is the query string of the
    /// connection URL.
    pub fn factory(&self, options: &str) -> ConnectionFactory {
        vm_factory(&self.broker, options)
    }

    /// Opens and starts a connection with a prefetch of 10.
    pub async fn connect(&self) -> Connection {
        vm_connection(&self.broker, "jms.prefetchPolicy.all=10").await
    }

    /// Creates a session on a new connection.
    pub async fn session(&self, mode: AcknowledgeMode) -> Session {
        self.connect().await.create_session(mode).await.unwrap()
    }

    /// Creates a consumer on a new session.
    pub async fn consumer(&self, mode: AcknowledgeMode, destination: &Destination) -> Consumer {
        self.session(mode)
            .await
            .create_consumer(destination)
            .await
            .unwrap()
    }

    /// Sends text messages over a new connection.
    pub async fn send<const N: usize>(&self, destination: &Destination, texts: [&str; N]) {
        let session = self.session(AcknowledgeMode::Auto).await;
        for text in texts {
            send_text(&session, destination, text).await;
        }
    }

    /// Sends `count` text messages with the bodies `m1`, `m2` and so on.
    pub async fn send_numbered(&self, destination: &Destination, count: usize) {
        let session = self.session(AcknowledgeMode::Auto).await;
        for number in 1..=count {
            send_text(&session, destination, &format!("m{number}")).await;
        }
    }

    /// Returns the stats of `destination`, which are all zero if it does not exist.
    pub fn stats(&self, destination: &Destination) -> DestinationStats {
        self.broker.counts(destination).unwrap_or_default()
    }

    /// Waits until the stats of `destination` satisfy `condition`.
    pub async fn wait_until(
        &self,
        destination: &Destination,
        condition: impl Fn(&DestinationStats) -> bool,
    ) {
        wait_for_stats(&self.broker, destination, condition).await;
    }

    /// Consumes all available messages from `destination`.
    pub async fn drain(&self, destination: &Destination) -> Vec<DeliverySummary> {
        let session = self.session(AcknowledgeMode::Auto).await;
        let consumer = session.create_consumer(destination).await.unwrap();
        let seen = receive_available(&consumer)
            .await
            .iter()
            .map(DeliverySummary::of)
            .collect();
        consumer.close().await.unwrap();
        seen
    }
}

impl Drop for TestBroker {
    fn drop(&mut self) {
        if self.is_checked_on_drop && !std::thread::panicking() {
            assert_conserved(&self.broker);
        }
    }
}
