//! Connects the caller to the broker in the same way as the protocol acceptors do.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use corriere_broker::Broker;
use corriere_broker_net::{Client, Registration};
use corriere_core::internal::ConnectionFactoryConnectionInternals;
use corriere_core::provider::{
    ConnectOptions, DeliverySink, Provider, ProviderConnection, ProviderError,
};
use corriere_core::{Clock, Connection, ConnectionFactory};

use crate::error::ApiResult;

/// A JMS connection on which the caller's identity and permissions apply to every command.
#[derive(Debug)]
pub(crate) struct CallerConnection {
    pub(crate) jms: Connection,
    /// This field is declared last so that it is dropped after `jms`.
    _registration: Option<Registration>,
}

impl CallerConnection {
    pub(crate) async fn open(
        factory: &ConnectionFactory,
        broker: Broker,
        client: Client,
    ) -> ApiResult<Self> {
        let provider = ClientProvider {
            client,
            broker,
            registration: OnceLock::new(),
        };
        let jms = factory.create_connection_to(&provider).await?;
        Ok(Self {
            jms,
            _registration: provider.registration.into_inner(),
        })
    }
}

/// A provider that opens one connection with [`Client::connect`].
#[derive(Debug)]
struct ClientProvider {
    client: Client,
    broker: Broker,
    registration: OnceLock<Registration>,
}

#[async_trait]
impl Provider for ClientProvider {
    fn clock(&self) -> Clock {
        self.broker.clock()
    }

    async fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        let (connection, registration) = self.client.connect(&self.broker, options, sink).await?;
        self.registration.get_or_init(|| registration);
        Ok(connection)
    }
}
