//! The OpenWire client. This provider handles `tcp:` and `ssl:` URLs and connects to ActiveMQ or
//! Corriere.
//!
//! [`ProviderConnection::submit`] queues commands in order under the connection's lock. A single
//! task writes the commands, reads from the broker and calls the sink.
//!
//! | Command | On the wire | Receipt completes |
//! | --- | --- | --- |
//! | open or close a session or producer | `SessionInfo`, `ProducerInfo`, `RemoveInfo` | on response |
//! | open subscription | `ConsumerInfo` | on response (Corriere with prefetch: after the initial dispatch) |
//! | set prefetch | `ConsumerControl` (Corriere: `ConsumerInfo`) | on response |
//! | unsubscribe | `RemoveSubscriptionInfo` | on response |
//! | close subscription | `RemoveInfo` (ActiveMQ: deferred until delivered messages are settled) | on response, or immediately if deferred |
//! | non-persistent send without a timeout (`SendMessage::NO_TIMEOUT`) | asynchronous message | immediately |
//! | transacted send | asynchronous message, periodically synchronous | immediately, or on response |
//! | other send | synchronous message | on response |
//! | acknowledge | one `MessageAck` per contiguous range | on response, or immediately in a transaction |
//! | mark delivered | DELIVERED ack when the window needs it (Corriere: always) | on response (ActiveMQ: to a `ProducerAck`) |
//! | begin, commit, rollback | `TransactionInfo` | on response (begin: immediately) |
//! | grant credit | one `MessagePull` per message (Corriere: per grant) | immediately |
//! | drain | no-wait `MessagePull` (ActiveMQ with prefetch: `ProducerAck`) | on an empty dispatch (`ProducerAck`: on response; messages may still be in flight) |
//! | browse | `ConsumerInfo` (ActiveMQ: prefetched and buffered until there is credit) | on response |
//! | create or delete a temporary destination | `DestinationInfo` | on response |
//! | watch events | an advisory consumer | after existing destinations are reported |
//! | close | `RemoveInfo` for each consumer and the connection, then `ShutdownInfo` | on response, on disconnect, or after `jms.closeTimeout` |
//!
//! A Corriere broker handles redelivery itself (see [`extensions`](crate::extensions)). With
//! ActiveMQ, the client redelivers failed messages locally and in order (see [`subscription`]). It
//! sends a POISON ack when a message exceeds the redelivery limit. Local delivery counts are lost
//! if the client crashes. When the consumer closes, ActiveMQ increments the delivery count at most
//! once.
//!
//! ActiveMQ deviates from the provider SPI in a few ways:
//! - A browser returns at most 400 messages by default.
//! - If the connection drops, prefetched messages are treated as delivered.
//! - A POISON ack discards a topic message.
//!
//! On Artemis, browsing a queue that does not exist creates the queue.
//!
//! With both ActiveMQ and Corriere, the broker controls the send timeout.

mod acks;
mod address;
pub mod backlog;
mod commands;
mod connect;
mod connection;
mod dead_letters;
mod dispatch;
mod durable;
mod error;
mod handover;
mod incoming;
mod io_task;
#[cfg(test)]
mod mock_broker;
mod outgoing;
mod poison_notes;
mod prefetch_window;
mod pull;
mod responses;
mod send;
mod state;
mod subscription;
mod temporary;
#[cfg(test)]
mod tests;
#[cfg(feature = "tls")]
mod tls;
mod transactions;

use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::internal::DestinationRoutingInternals;
use corriere_core::provider::{
    ConnectOptions, DeliverySink, Profile, Provider, ProviderConnection, ProviderError,
    ProviderScheme,
};
use corriere_core::{Destination, cargo_feature};

use self::address::Address;
use crate::codec::DEFAULT_MAXIMUM_FRAME_SIZE;
use crate::codec::primitive::PrimitiveMap;
use crate::dialect::Dialect;

/// The dead-letter queue of an ActiveMQ with default settings.
const SHARED_DLQ: &str = "ActiveMQ.DLQ";

inventory::submit! { ProviderScheme { scheme: "tcp", open: |address| open("tcp", address) } }
inventory::submit! { ProviderScheme { scheme: "nio", open: |address| open("nio", address) } }
#[cfg(feature = "tls")]
inventory::submit! { ProviderScheme { scheme: "ssl", open: |address| open("ssl", address) } }
#[cfg(feature = "tls")]
inventory::submit! { ProviderScheme { scheme: "nio+ssl", open: |address| open("nio+ssl", address) } }

fn open(scheme: &'static str, address: &str) -> Result<Arc<dyn Provider>, ProviderError> {
    Ok(Arc::new(TcpProvider {
        address: usable_address(scheme, address)?,
    }))
}

fn usable_address(scheme: &'static str, address: &str) -> Result<Address, ProviderError> {
    let address = Address::parse(scheme, address)?;
    if address.is_tls() && !cfg!(feature = "tls") {
        return Err(address.unreachable(format_args!(
            "TLS {}",
            cargo_feature::required("activemq-tls")
        )));
    }
    Ok(address)
}

/// A provider that connects to a remote broker over TCP.
#[derive(Debug)]
struct TcpProvider {
    address: Address,
}

#[async_trait]
impl Provider for TcpProvider {
    /// The client cannot ask for the broker's configuration, so these are the defaults of Corriere
    /// and of ActiveMQ.
    fn dead_letter_queues(&self, source: &Destination) -> Vec<Destination> {
        [
            source.default_dead_letter_queue(),
            Destination::queue(SHARED_DLQ),
        ]
        .into_iter()
        .flatten()
        .collect()
    }

    /// ActiveMQ leaves the policy to its clients, but Corriere's server has its own.
    fn redelivery_policy(&self, _: &Destination) -> Option<corriere_core::RedeliveryPolicy> {
        None
    }

    /// Only the handshake tells Corriere's server from ActiveMQ, so this describes the one that can
    /// do less.
    fn profile(&self) -> Profile {
        Profile {
            name: "ActiveMQ",
            capabilities: Some(state::capabilities(Dialect::of(&PrimitiveMap::default()))),
            default_max_bytes: Some(DEFAULT_MAXIMUM_FRAME_SIZE),
            // The answer to a close arrives behind all messages that the broker has dispatched.
            closes_slowly: true,
            ..Profile::CORRIERE
        }
    }

    async fn connect(
        &self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<Arc<dyn ProviderConnection>, ProviderError> {
        Ok(Arc::new(
            connect::connect(&self.address, options, sink).await?,
        ))
    }
}
