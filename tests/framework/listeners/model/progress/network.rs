//! One instance's way to the broker, which the driver can cut.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use async_trait::async_trait;
use corriere_broker::Broker;
use corriere_broker::internal::BrokerInternals;
use corriere_core::provider::{
    ConnectOptions, DeliverySink, Provider, ProviderConnection, ProviderError, ProviderScheme,
    provider_for,
};
use corriere_core::{Clock, Destination, RedeliveryPolicy};
use tokio::time::Instant;

/// All networks of this process. A network's address is its index.
static NETWORKS: Mutex<Vec<Weak<Network>>> = Mutex::new(Vec::new());

inventory::submit! {
    ProviderScheme { scheme: "simulated", open }
}

fn open(address: &str) -> Result<Arc<dyn Provider>, ProviderError> {
    let index: usize = address.trim_start_matches('/').parse().unwrap();
    Ok(NETWORKS.lock().unwrap()[index]
        .upgrade()
        .ok_or(ProviderError::ConnectionLost)?)
}

#[derive(Debug)]
pub(super) struct Network {
    address: usize,
    broker: Broker,
    provider: Arc<dyn Provider>,
    /// The broker's numbers for the connections of this instance.
    connections: Mutex<Vec<u64>>,
    down_until: Mutex<Instant>,
}

impl Network {
    pub(super) fn to(broker: &Broker) -> Arc<Self> {
        let mut networks = NETWORKS.lock().unwrap();
        let network = Arc::new(Self {
            address: networks.len(),
            broker: broker.clone(),
            provider: provider_for("vm", broker.name()).unwrap(),
            connections: Mutex::default(),
            down_until: Mutex::new(Instant::now()),
        });
        networks.push(Arc::downgrade(&network));
        network
    }

    pub(super) fn url(&self) -> String {
        format!("simulated://{}", self.address)
    }

    pub(super) async fn cut(&self, duration: Duration) {
        *self.down_until.lock().unwrap() = Instant::now() + duration;
        let connections = std::mem::take(&mut *self.connections.lock().unwrap());
        for number in connections {
            self.broker.close_connection(number).await.unwrap();
        }
    }
}

#[async_trait]
impl Provider for Network {
    fn clock(&self) -> Clock {
        self.provider.clock()
    }

    fn redelivery_policy(&self, destination: &Destination) -> Option<RedeliveryPolicy> {
        self.provider.redelivery_policy(destination)
    }

    async fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        if Instant::now() < *self.down_until.lock().unwrap() {
            return Err(ProviderError::ConnectionLost);
        }

        let connection = self.provider.connect(options, sink).await?;
        let newest = self.broker.connections().iter().map(|it| it.number).max();
        self.connections.lock().unwrap().extend(newest);
        Ok(connection)
    }
}
