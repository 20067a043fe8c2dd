//! The kinds of topic subscription.

use std::sync::Arc;

/// The reserved client id under which a broker stores and lists shared durable subscriptions.
pub const SHARED_CLIENT_ID: &str = "@shared";

/// The name, lifetime and sharing of a subscription (Jakarta Messaging 3.1, section 8.3).
///
/// A named subscription requires a topic and is created on first use. The name of a shared subscription does
/// not depend on the client id. Each variant has its own namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum SubscriptionKind {
    /// A queue consumer, or a topic subscription that ends with its only consumer.
    #[default]
    Unnamed,
    /// A subscription that belongs to the connection's client id, allows one consumer at a time, and retains
    /// messages until it is deleted.
    ///
    /// Subscribing with a different topic, selector or `no_local` value replaces the subscription and
    /// discards its messages.
    Durable(Arc<str>),
    /// A subscription whose consumers divide the messages among them. It ends with its last consumer.
    Shared(Arc<str>),
    /// A subscription whose consumers divide the messages among them. It retains messages until it is
    /// deleted. While it has no consumers, it can be replaced like an unshared durable subscription.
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
        if let Self::Durable(name) = self { Some(name) } else { None }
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
