//! The RabbitMQ provider for Corriere. It handles `rabbitmq:` and `rabbitmq+ssl:` URLs and uses AMQP 0-9-1.
//!
//! Applications do not call this crate. They enable the `rabbitmq` feature of `corriere` and change their
//! connection URL. The "RabbitMQ" chapter of the user guide describes the behaviour.
//!
//! A provider connection runs three kinds of task:
//!
//! - The *router* executes commands in submission order and buffers transactions.
//! - The *publisher* sends messages and waits for their confirms. It has its own AMQP connection, because
//!   RabbitMQ stops reading from publishing connections during a resource alarm, which would also block acks.
//! - A *source* consumes one RabbitMQ queue on behalf of all of the connection's consumers of that queue.
//!
//! The provider never reconnects. It reports a lost connection, and the listener container, the template or
//! the `failover:` provider opens a new connection.

mod connection;
mod context;
mod endpoint;
mod error;
mod message;
mod names;
mod publisher;
mod router;
mod source;
mod topology;

use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::provider::{
    Capability, ConnectOptions, DeliverySink, Provider, ProviderConnection, ProviderError, ProviderScheme,
};
use corriere_core::{Destination, Selector};

use self::connection::RabbitConnection;
use self::endpoint::{Endpoint, SCHEME, TLS_SCHEME};

/// The prefetch size of a listener's worker, which is also Spring AMQP's default. A quorum queue replicates each
/// ack before it refills the window, so a much smaller size would limit the throughput of fast handlers.
const DEFAULT_PREFETCH: u32 = 250;

inventory::submit! { ProviderScheme { scheme: SCHEME, open: |address| open(SCHEME, address) } }
inventory::submit! { ProviderScheme { scheme: TLS_SCHEME, open: |address| open(TLS_SCHEME, address) } }

fn open(scheme: &str, address: &str) -> Result<Arc<dyn Provider>, ProviderError> {
    Ok(Arc::new(RabbitProvider(Endpoint::parse(scheme, address)?)))
}

#[derive(Debug)]
struct RabbitProvider(Endpoint);

#[async_trait]
impl Provider for RabbitProvider {
    fn check_destination(
        &self,
        destination: &Destination,
        selector: Option<&Selector>,
    ) -> Result<(), ProviderError> {
        match selector {
            Some(_) => Err(ProviderError::Unsupported(Capability::Selectors)),
            None => names::check(destination),
        }
    }

    fn has_atomic_transactions(&self) -> bool {
        false
    }

    fn fixed_prefetch(&self) -> Option<u32> {
        Some(DEFAULT_PREFETCH)
    }

    async fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        Ok(Arc::new(RabbitConnection::open(self.0.clone(), options, sink).await?))
    }
}
