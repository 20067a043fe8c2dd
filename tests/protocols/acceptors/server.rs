//! Test fixture: a broker with a manual clock and one listen address.

use std::sync::Arc;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig, DestinationStats};
use corriere_broker_net::{BrokerContext, Listener, Network, Protocols};
use corriere_broker_store::{MemoryStore, MessageStore};
use corriere_core::{Clock, Timestamp};
use corriere_tests::broker_helpers::start_unique_broker;
use corriere_tests::client_helpers::{queue, wait_until};

pub(crate) struct Server {
    pub(crate) broker: Broker,
    pub(crate) clock: Clock,
    pub(crate) listener: Listener,
}

impl Server {
    pub(crate) async fn start(scheme: &str, options: &str) -> Self {
        Self::start_with(scheme, options, BrokerConfig::default(), Network::default()).await
    }

    pub(crate) async fn start_with(
        scheme: &str,
        options: &str,
        config: BrokerConfig,
        network: Network,
    ) -> Self {
        Self::start_on(Arc::new(MemoryStore), scheme, options, config, network).await
    }

    pub(crate) async fn start_on(
        store: Arc<dyn MessageStore>,
        scheme: &str,
        options: &str,
        config: BrokerConfig,
        network: Network,
    ) -> Self {
        let clock = Clock::manual(Timestamp(1_700_000_000_000));
        let broker = start_unique_broker(config, store, clock.clone());
        let mut protocols = Protocols::default();
        protocols.add(|broker, _, options| corriere_broker_stomp::Stomp::new(broker, options));
        protocols.add(|broker, _, options| corriere_broker_amqp::Amqp::new(broker, options));
        protocols.add(|broker, _, options| corriere_broker_http::Http::new(broker, options));
        let context = BrokerContext {
            provider: Arc::new(broker.clone()),
            name: "test".into(),
            network,
        };
        let listener = protocols
            .bind(&format!("{scheme}://127.0.0.1:0?{options}"), &context)
            .await
            .unwrap();
        Self {
            broker,
            clock,
            listener,
        }
    }

    pub(crate) fn url(&self) -> &str {
        self.listener.url()
    }

    pub(crate) fn stats(&self, name: &str) -> DestinationStats {
        self.broker.counts(&queue(name)).unwrap_or_default()
    }

    pub(crate) async fn wait_for_consumers(&self, count: usize) {
        wait_until("the number of consumers", || {
            self.broker.consumers().len() == count
        })
        .await;
    }
}
