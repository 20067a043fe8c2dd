//! Corriere's core: the messaging model ([`message`], [`destination`], [`id`], [`time`]), the
//! [`provider`] SPI and the JMS-style [`client`].
//!
//! The client uses only the provider SPI and does not depend on any broker or wire protocol.

pub mod advisory;
mod amqp_url;
pub mod client;
pub mod destination;
mod destination_pattern;
mod discard;
pub mod error;
mod failover;
pub mod id;
#[doc(hidden)]
pub mod internal;
pub mod message;
pub mod provider;
pub mod redelivery;
pub mod schedule;
pub mod selector;
mod setters;
pub mod time;
pub mod xa;

// Utilities for the other Corriere crates. Not public API.
pub mod attempts;
pub mod broker_url;
pub mod cargo_feature;
#[doc(hidden)]
pub mod codec;
#[doc(hidden)]
pub mod collections;
pub mod dead_letter;
mod dead_letter_hook;
pub mod encoding;
pub mod identity;
pub mod log;
pub mod nearest;
pub mod panic;
#[cfg(feature = "xml")]
pub mod soap;
pub mod text;
pub mod url_option;
pub mod user_info;
pub mod virtual_topics;
#[cfg(feature = "xml")]
pub mod xml;

pub use client::{
    AcknowledgeMode, Connection, ConnectionFactory, Consumer, ConsumerOptions, Delivery, Producer,
    QueueBrowser, Release, SendOptions, Session, SlowConsumer, TemporaryDestination, XaSession,
    with_session,
};
pub use destination::{Destination, DestinationError, DestinationKind};
pub use destination_pattern::{DestinationPattern, PatternError};
pub use discard::DiscardReason;
pub use error::JmsError;
pub use id::{ConnectionId, MessageId, ProducerId, SessionId, SubscriptionId, TransactionId, Xid};
pub use message::{
    Body, DeliveryMode, Headers, Message, MessageError, NativeRecord, Priority, Properties, Value,
};
pub use provider::quota;
pub use redelivery::{RedeliveryOverrides, RedeliveryPolicy};
pub use schedule::Schedule;
pub use selector::{Selector, SelectorError};
pub use time::{Clock, Timestamp};
