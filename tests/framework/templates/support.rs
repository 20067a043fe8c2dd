//! Fixtures and helpers for the template tests.

use std::ops::Deref;
use std::sync::Arc;

use corriere_broker::DestinationStats;
use corriere_broker_store::{MemoryStore, MessageStore};
use corriere_core::ConnectionFactory;
use corriere_templates::{JmsTemplate, JmsTemplateBuilder, ReceiveTimeout};
use corriere_tests::client_helpers::queue;

pub(crate) use corriere_tests::broker_helpers::*;
pub(crate) use corriere_tests::client_helpers::{or_timeout, run_other_tasks, wait_until};

/// A [`TestBroker`] and the connection factory of the templates, which uses the broker's clock.
pub(crate) struct Fixture {
    test_broker: TestBroker,
    pub(crate) factory: ConnectionFactory,
}

impl Deref for Fixture {
    type Target = TestBroker;

    fn deref(&self) -> &TestBroker {
        &self.test_broker
    }
}

impl Fixture {
    /// Starts a broker that allows two redeliveries with no delay.
    pub(crate) fn start() -> Self {
        Self::with_store(Arc::new(MemoryStore))
    }

    pub(crate) fn with_store(store: Arc<dyn MessageStore>) -> Self {
        let test_broker = TestBroker::unchecked(broker_config(), store);
        let factory = test_broker
            .factory("")
            .with_clock(test_broker.clock.clone());
        Self {
            test_broker,
            factory,
        }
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
        self.test_broker.factory("")
    }

    pub(crate) fn stats(&self, name: &str) -> DestinationStats {
        self.test_broker.stats(&queue(name))
    }
}
