//! The NATS JetStream provider for Corriere. It handles `nats:` and `nats+ssl:` URLs.
//!
//! Applications do not call this crate. They enable the `nats` feature of `corriere` and change
//! their connection URL. The "NATS JetStream" chapter of the user guide describes the behaviour.
//!
//! A queue is a work-queue stream with one pull consumer, and a subscription is a consumer of the
//! interest stream that holds all topics. A temporary destination is an inbox of core NATS.
//!
//! JetStream ties neither deliveries nor acknowledgements to a connection. The provider therefore
//! lets `async-nats` reconnect, repeats what was not answered, and reports only a longer outage to
//! the application.

mod connection;
mod consumers;
mod count;
mod endpoint;
mod error;
mod link;
mod message;
mod names;
mod publisher;
mod receiver;
mod streams;
mod topic_history;

use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::provider::{Capability, Cursor, ProviderError};
use corriere_core::{Destination, Message};
use corriere_provider_kit::{Context, Driver, register_driver};

use self::connection::Connection;
use self::endpoint::{Endpoint, SCHEME, TLS_SCHEME};
use self::link::NatsLink;

register_driver!(SCHEME, |address| Endpoint::parse(SCHEME, address)
    .map(NatsDriver));
register_driver!(TLS_SCHEME, |address| Endpoint::parse(TLS_SCHEME, address)
    .map(NatsDriver));

#[derive(Debug)]
struct NatsDriver(Endpoint);

#[async_trait]
impl Driver for NatsDriver {
    type Link = NatsLink;

    const NAME: &'static str = "NATS";

    const CAPABILITIES: &'static [Capability] = &[
        Capability::Authentication,
        Capability::DuplicateIds,
        Capability::DurableAcknowledge,
        Capability::DurableSubscriptions,
        Capability::Scheduling,
        Capability::Selectors,
        Capability::SharedSubscriptions,
        Capability::TemporaryDestinations,
        Capability::Wildcards,
    ];

    const PREFETCH: Option<u32> = None;

    const CAN_PIPELINE_OUTPUTS: bool = false;

    const SEND_ID_PROPERTY: Option<&'static str> = Some("Nats-Msg-Id");

    const HAS_WILDCARD_QUEUES: bool = true;

    // A queue can be a subject of a stream with interest retention.
    const QUEUES_MAY_NEED_CONSUMERS: bool = true;

    fn check_cursor(&self, _: &Destination, cursor: &Cursor) -> Result<(), String> {
        match cursor.group.as_deref().map(names::split_consumer) {
            Some(Err(reason)) => Err(format!("invalid `consumer_group`: {reason}")),
            _ => Ok(()),
        }
    }

    fn check_destination(&self, destination: &Destination) -> Result<(), ProviderError> {
        self.0.subjects.check(destination)
    }

    fn check_message(
        &self,
        to: &Destination,
        message: &Message,
        spare_bytes: usize,
    ) -> Result<(), ProviderError> {
        message::Record::check(&self.0, to, message, spare_bytes)
    }

    async fn connect(&self, context: Arc<Context>) -> Result<NatsLink, ProviderError> {
        Ok(NatsLink::new(
            Connection::open(self.0.clone(), context).await?,
        ))
    }
}
