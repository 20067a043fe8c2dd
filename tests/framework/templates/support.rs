//! Fixtures and helpers for the template tests.

use std::sync::Arc;

use corriere_broker::store::{MemoryStore, MessageStore};
use corriere_broker::{Broker, DestinationStats};
use corriere_core::{Clock, ConnectionFactory, Destination, Timestamp};
use corriere_templates::{JmsTemplate, JmsTemplateBuilder, ReceiveTimeout};

pub(crate) use corriere_tests::broker_helpers::*;
pub(crate) use corriere_tests::client_helpers::{or_timeout, run_other_tasks, wait_until};

/// An embedded broker with a manual clock.
pub(crate) struct Fixture {
    pub(crate) broker: Broker,
    pub(crate) clock: Clock,
    pub(crate) factory: ConnectionFactory,
}

impl Fixture {
    /// Starts a broker that allows two redeliveries with no delay.
    pub(crate) fn start() -> Self {
        Self::with_store(Arc::new(MemoryStore))
    }

    pub(crate) fn with_store(store: Arc<dyn MessageStore>) -> Self {
        let clock = Clock::manual(Timestamp(1_000_000));
        let broker = start_unique_broker(broker_config(), store, clock.clone());
        let factory = vm_factory(&broker, "").with_clock(clock.clone());
        Self { broker, clock, factory }
    }

    /// Returns a template builder with `orders` as the default queue and a no-wait receive timeout.
    pub(crate) fn builder(&self) -> JmsTemplateBuilder {
        JmsTemplate::builder(self.factory.clone())
            .default_destination("orders")
            .receive_timeout(ReceiveTimeout::NoWait)
    }

    pub(crate) fn template(&self) -> JmsTemplate {
        self.builder().build().unwrap()
    }

    /// Returns a second connection factory for the fixture's broker.
    pub(crate) fn other_factory(&self) -> ConnectionFactory {
        vm_factory(&self.broker, "")
    }

    pub(crate) fn stats(&self, queue: &str) -> DestinationStats {
        self.broker.counts(&Destination::queue(queue).unwrap()).unwrap_or_default()
    }
}
