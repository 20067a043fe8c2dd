//! Fixtures and helpers for the client tests.

use std::sync::Arc;

use corriere_broker::store::MemoryStore;
use corriere_broker::{Broker, BrokerConfig, DestinationStats};
use corriere_core::{
    AcknowledgeMode, Clock, Connection, ConnectionFactory, Consumer, Destination, Session, Timestamp,
};

pub(crate) use corriere_tests::broker_helpers::*;
pub(crate) use corriere_tests::client_helpers::*;
pub(crate) use corriere_tests::log_capture::LogCapture as Log;

/// An embedded broker with a manual clock. On drop, asserts that no destination lost or duplicated messages.
#[derive(Debug)]
pub(crate) struct TestBroker {
    pub(crate) broker: Broker,
    pub(crate) clock: Clock,
}

impl TestBroker {
    pub(crate) fn start() -> Self {
        Self::with_config(broker_config())
    }

    pub(crate) fn with_config(config: BrokerConfig) -> Self {
        let clock = Clock::manual(Timestamp(1_700_000_000_000));
        let broker = start_unique_broker(config, Arc::new(MemoryStore), clock.clone());
        Self { broker, clock }
    }

    /// Returns a connection factory for this broker. `options` is the query string of the connection URL.
    pub(crate) fn factory(&self, options: &str) -> ConnectionFactory {
        vm_factory(&self.broker, options)
    }

    /// Opens and starts a connection with a prefetch of 10.
    pub(crate) async fn connect(&self) -> Connection {
        vm_connection(&self.broker, "jms.prefetchPolicy.all=10").await
    }

    /// Creates a session on a new connection.
    pub(crate) async fn session(&self, mode: AcknowledgeMode) -> Session {
        self.connect().await.create_session(mode).await.unwrap()
    }

    /// Creates a consumer on a new session.
    pub(crate) async fn consumer(&self, mode: AcknowledgeMode, destination: &Destination) -> Consumer {
        self.session(mode).await.create_consumer(destination).await.unwrap()
    }

    /// Sends text messages over a new connection.
    pub(crate) async fn send<const N: usize>(&self, destination: &Destination, texts: [&str; N]) {
        let session = self.session(AcknowledgeMode::Auto).await;
        for text in texts {
            send_text(&session, destination, text).await;
        }
    }

    /// Sends `count` text messages with the bodies `m1`, `m2` and so on.
    pub(crate) async fn send_numbered(&self, destination: &Destination, count: usize) {
        let session = self.session(AcknowledgeMode::Auto).await;
        for number in 1..=count {
            send_text(&session, destination, &format!("m{number}")).await;
        }
    }

    pub(crate) fn stats(&self, destination: &Destination) -> DestinationStats {
        self.broker.counts(destination).unwrap_or_default()
    }

    /// Waits until the stats of `destination` satisfy `condition`.
    pub(crate) async fn wait_until(
        &self,
        destination: &Destination,
        condition: impl Fn(&DestinationStats) -> bool,
    ) {
        wait_for_stats(&self.broker, destination, condition).await;
    }

    /// Consumes all available messages from `destination`.
    pub(crate) async fn drain(&self, destination: &Destination) -> Vec<DeliverySummary> {
        let session = self.session(AcknowledgeMode::Auto).await;
        let consumer = session.create_consumer(destination).await.unwrap();
        let mut seen = Vec::new();
        while let Some(delivery) = or_timeout(consumer.receive_no_wait()).await.unwrap() {
            seen.push(DeliverySummary::of(&delivery));
        }
        consumer.close().await.unwrap();
        seen
    }
}

impl Drop for TestBroker {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        assert_conserved(&self.broker);
    }
}

/// Returns the text of the next message, if one is available immediately.
pub(crate) async fn try_receive_text(consumer: &Consumer) -> Option<String> {
    or_timeout(consumer.receive_no_wait()).await.unwrap().map(|delivery| text(&delivery).to_owned())
}
