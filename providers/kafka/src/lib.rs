//! The Apache Kafka provider for Corriere. It handles `kafka:` and `kafka+ssl:` URLs with
//! librdkafka.
//!
//! Applications do not call this crate. They enable the `kafka` feature of `corriere` and change
//! their connection URL. The "Kafka" chapter of the user guide describes the behaviour.
//!
//! A connection has an idempotent producer once it sends, and a reader and a member of a consumer
//! group for each queue or subscription. The provider kit distributes the records among the
//! workers, keeps each key in order, and retries failures. A *ledger* for each partition turns the
//! acknowledgements, which arrive in any order, into an offset to commit.

mod blocking;
mod cluster;
mod error;
mod link;
mod names;
mod oauth;
mod observer;
mod producer;
mod receiver;
mod record;
mod settings;

use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::provider::{Capability, Cursor, ProviderError, SubscriptionKind};
use corriere_core::{Destination, DestinationKind, Message};
use corriere_provider_kit::{Context, Driver, register_driver};

use self::link::KafkaLink;
use self::settings::{SCHEME, Settings, TLS_SCHEME};

register_driver!(SCHEME, |address| Settings::parse(SCHEME, address)
    .map(KafkaDriver));
register_driver!(TLS_SCHEME, |address| Settings::parse(TLS_SCHEME, address)
    .map(KafkaDriver));

#[derive(Debug)]
struct KafkaDriver(Settings);

#[async_trait]
impl Driver for KafkaDriver {
    type Link = KafkaLink;

    const NAME: &'static str = error::BROKER_NAME;
    // Only the last commit keeps finished messages from running again, and a rebalance can delay
    // it.
    const CLOSES_SLOWLY: bool = true;
    const CAPABILITIES: &'static [Capability] = &[
        Capability::Authentication,
        Capability::DurableAcknowledge,
        Capability::DurableSubscriptions,
        Capability::MessageGroups,
        Capability::RetroactiveConsumers,
        Capability::Selectors,
        Capability::SharedSubscriptions,
        Capability::TemporaryDestinations,
    ];
    // A rebalance waits for what the workers have prefetched, so a slow handler must prefetch
    // little.
    const PREFETCH: Option<u32> = None;

    fn check_destination(&self, destination: &Destination) -> Result<(), ProviderError> {
        names::check(destination)
    }

    fn check_cursor(&self, destination: &Destination, cursor: &Cursor) -> Result<(), String> {
        if let Some(group) = &cursor.group {
            return names::check_group(group);
        }
        if destination.kind() == DestinationKind::Queue
            && self.0.queue_group(destination.name()).is_none()
        {
            // With a default, two services would divide the records between them without noticing.
            return Err(format!(
                "`{destination}` needs a Kafka consumer group, which only the instances of this service share; add \
                 `kafka.group.id=SERVICE.{{destination}}` to the options of the URL, or set `consumer_group`"
            ));
        }
        Ok(())
    }

    fn consumer_group(
        &self,
        destination: &Destination,
        kind: &SubscriptionKind,
        client_id: Option<&str>,
        cursor: &Cursor,
    ) -> Option<String> {
        Some(receiver::letter_group(
            &self.0,
            destination,
            kind,
            client_id,
            cursor,
        ))
    }

    fn check_message(
        &self,
        to: &Destination,
        message: &Message,
        spare_bytes: usize,
    ) -> Result<(), ProviderError> {
        link::encode(&self.0, to, message, spare_bytes).map(drop)
    }

    async fn connect(&self, context: Arc<Context>) -> Result<KafkaLink, ProviderError> {
        KafkaLink::connect(self.0.clone(), context).await
    }
}
