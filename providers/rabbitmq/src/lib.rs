//! The RabbitMQ provider for Corriere. It handles `rabbitmq[+ssl]:` and `amqp[s]:` URLs and uses
//! AMQP 0-9-1.
//!
//! Applications do not call this crate. They enable the `rabbitmq` feature of `corriere` and change
//! their connection URL. The "RabbitMQ" chapter of the user guide describes the behaviour.
//!
//! The provider kit applies credit, redelivery and transactions. This crate declares queues,
//! publishes and receives. The publisher has its own AMQP connection, because RabbitMQ stops
//! reading from publishing connections during a resource alarm, which would also block acks.

mod connector;
mod declarations;
mod direct_reply;
mod endpoint;
mod error;
mod letter;
mod link;
mod message;
mod names;
mod publisher;
mod queue_settings;
mod receiver;
mod subscriptions;
mod topic_copy;
mod topic_probe;
mod topology;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::provider::{Capability, ProviderError};
use corriere_core::{Destination, Message, RedeliveryPolicy};
use corriere_provider_kit::{Context, Driver, register_driver};

use self::connector::Connector;
use self::endpoint::{Endpoint, SCHEME, TLS_SCHEME};
use self::link::RabbitLink;

register_driver!(SCHEME, |address| Endpoint::parse(SCHEME, address));
register_driver!(TLS_SCHEME, |address| Endpoint::parse(TLS_SCHEME, address));
register_driver!("amqp", |address| Endpoint::parse(SCHEME, address));
register_driver!("amqps", |address| Endpoint::parse(TLS_SCHEME, address));

#[async_trait]
impl Driver for Endpoint {
    type Link = RabbitLink;

    const NAME: &'static str = "RabbitMQ";
    // The last acks wait until the queue has replicated the end of their consumers.
    const CLOSES_SLOWLY: bool = true;
    const CAPABILITIES: &'static [Capability] = &[
        Capability::Authentication,
        Capability::DurableSubscriptions,
        Capability::ExclusiveConsumers,
        Capability::SharedSubscriptions,
        Capability::TemporaryDestinations,
        Capability::Wildcards,
    ];
    /// Spring AMQP's default. A quorum queue replicates each ack before it refills the window, so a
    /// much smaller size would limit the throughput of fast handlers.
    const PREFETCH: Option<u32> = Some(250);
    const LIMITS_RETURNS: bool = true;
    const HAS_DEAD_LETTER_EXCHANGES: bool = true;
    /// The `max_message_size` of RabbitMQ 4.
    const DEFAULT_MAX_BYTES: Option<usize> = Some(16 * 1024 * 1024);

    fn check_destination(&self, destination: &Destination) -> Result<(), ProviderError> {
        names::check(destination)
    }

    fn check_message(
        &self,
        to: &Destination,
        message: &Message,
        _spare_bytes: usize,
    ) -> Result<(), ProviderError> {
        message::encode(to, message).map(drop)
    }

    fn check_redelivery(&self, policy: &RedeliveryPolicy) -> Result<(), String> {
        let wait = longest_wait(policy);
        let timeout = self.consumer_timeout;
        if wait < timeout {
            return Ok(());
        }
        Err(format!(
            "`redelivery` makes a message wait beyond RabbitMQ's `consumer_timeout` of {timeout:?}; lower \
             `maximum_redeliveries` or `maximum_delay`, or raise the server's timeout and set it in the URL, as \
             `rabbitmq.consumerTimeout=MILLISECONDS`; retries that are `non_blocking` can wait in a data source instead \
             (`store_retries`)"
        ))
    }

    fn alarm(&self) -> Option<String> {
        connector::alarm(self)
    }

    async fn connect(&self, context: Arc<Context>) -> Result<RabbitLink, ProviderError> {
        let unbound_exchanges = parking_lot::Mutex::default();
        RabbitLink::open(Arc::new(Connector {
            endpoint: self.clone(),
            context,
            unbound_exchanges,
            is_redeclaring: false.into(),
        }))
        .await
    }
}

/// Returns the sum of a message's delays, during which it stays unacknowledged. Endless retries
/// exceed any timeout, which then only requeues the message, so their longest delay counts instead.
fn longest_wait(policy: &RedeliveryPolicy) -> Duration {
    /// Bounds the work for a limit that stands for "endless".
    const MAX_SUMMED_DELAYS: u32 = 100_000;
    match policy.maximum_redeliveries {
        Some(count @ ..=MAX_SUMMED_DELAYS) => (1..=count)
            .map(|failures| policy.delay_after(failures))
            .fold(Duration::ZERO, Duration::saturating_add),
        _ => policy.delay_after(1).max(policy.delay_after(u32::MAX)),
    }
}
