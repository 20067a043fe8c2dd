//! The kinds of topic subscription.

use std::sync::Arc;

use crate::destination::Destination;

/// The reserved client id under which a broker stores and lists shared durable subscriptions.
pub const SHARED_CLIENT_ID: &str = "@shared";

/// Specifies whether a subscription is durable or shared (Jakarta Messaging 3.1, section 8.3).
///
/// A named subscription requires a topic and is created on first use. The name of a shared
/// subscription is not scoped to the client id. Each variant has its own namespace.
///
/// A listener does not replace a durable subscription whose settings it changes, but keeps the
/// messages. A provider recognizes a listener by the `listener` of its redelivery overrides.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum SubscriptionKind {
    /// A queue consumer, or an unshared non-durable topic subscription.
    #[default]
    Unnamed,
    /// A subscription that belongs to the connection's client id, allows one consumer at a time,
    /// and retains messages until it is deleted.
    ///
    /// Subscribing with a different topic, selector or `no_local` value replaces the subscription
    /// and discards its messages.
    Durable(Arc<str>),
    /// A subscription in which each message goes to one of several consumers. It is deleted when
    /// its last consumer closes.
    Shared(Arc<str>),
    /// A shared subscription that retains messages until it is deleted.
    ///
    /// If it has no consumers, subscribing with a different topic or selector replaces it.
    SharedDurable(Arc<str>),
}

impl SubscriptionKind {
    /// Returns the subscription name, if any.
    #[must_use]
    pub fn name(&self) -> Option<&Arc<str>> {
        match self {
            Self::Unnamed => None,
            Self::Durable(name) | Self::Shared(name) | Self::SharedDurable(name) => Some(name),
        }
    }

    /// Returns the name of an unshared durable subscription, which is scoped to the client id.
    #[must_use]
    pub fn durable_name(&self) -> Option<&Arc<str>> {
        if let Self::Durable(name) = self {
            Some(name)
        } else {
            None
        }
    }

    /// Returns `true` if the subscription outlives its consumers.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        matches!(self, Self::Durable(_) | Self::SharedDurable(_))
    }

    /// Returns `true` if the subscription can have several consumers.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        matches!(self, Self::Shared(_) | Self::SharedDurable(_))
    }
}

/// A durable subscription, or the consumer queue of a virtual topic, as reported by
/// [`Command::ListSubscriptions`](super::Command::ListSubscriptions).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedSubscription {
    /// The client id of the owner. `None` for a subscription of the requesting connection, and for
    /// a consumer queue.
    pub client_id: Option<Arc<str>>,
    /// The subscription name. Empty for a consumer queue.
    pub name: Arc<str>,
    /// The subscribed topic, which can be a wildcard or composite, or else the consumer queue.
    pub destination: Destination,
}
