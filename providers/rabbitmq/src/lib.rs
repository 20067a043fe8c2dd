//! The RabbitMQ provider for Corriere. It handles `rabbitmq:` and `rabbitmq+ssl:` URLs and uses AMQP 0-9-1.
//!
//! Applications do not call this crate. They enable the `rabbitmq` feature of `corriere` and change their
//! connection URL. The "RabbitMQ" chapter of the user guide describes the behaviour.
//!
//! The provider kit applies credit, redelivery and transactions. This crate declares queues, publishes and receives.
//! The publisher has its own AMQP connection, because RabbitMQ stops reading from publishing connections during a
//! resource alarm, which would also block acks.

mod connector;
mod endpoint;
mod error;
mod link;
mod message;
mod names;
mod publisher;
mod receiver;
mod topology;

use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::Destination;
use corriere_core::provider::{Capability, ProviderError};
use corriere_provider_kit::{Context, Driver, register_driver};

use self::connector::Connector;
use self::endpoint::{Endpoint, SCHEME, TLS_SCHEME};
use self::link::RabbitLink;

register_driver!(SCHEME, |address| Endpoint::parse(SCHEME, address));
register_driver!(TLS_SCHEME, |address| Endpoint::parse(TLS_SCHEME, address));

#[async_trait]
impl Driver for Endpoint {
    type Link = RabbitLink;

    const NAME: &'static str = "RabbitMQ";
    const CAPABILITIES: &'static [Capability] = &[
        Capability::Authentication,
        Capability::DurableSubscriptions,
        Capability::ExclusiveConsumers,
        Capability::SharedSubscriptions,
        Capability::TemporaryDestinations,
        Capability::Wildcards,
    ];
    /// Spring AMQP's default. A quorum queue replicates each ack before it refills the window, so a much smaller size
    /// would limit the throughput of fast handlers.
    const PREFETCH: Option<u32> = Some(250);

    fn check_destination(&self, destination: &Destination) -> Result<(), ProviderError> {
        names::check(destination)
    }

    async fn connect(&self, context: Arc<Context>) -> Result<RabbitLink, ProviderError> {
        RabbitLink::open(Arc::new(Connector { endpoint: self.clone(), context })).await
    }
}
