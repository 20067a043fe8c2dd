//! The admin view of durable subscriptions.

use std::sync::Arc;

use corriere_broker_store::LifetimeStats;
use corriere_core::{Destination, Selector};

use super::stats::DestinationStats;

/// A snapshot of a durable subscription and its statistics.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DurableSubscription {
    /// The client id of the subscription's owner, or `@shared` for a shared subscription.
    pub client_id: Arc<str>,
    /// The subscription name.
    pub name: Arc<str>,
    /// The subscribed topic.
    pub topic: Destination,
    /// Whether the subscription excludes messages published under its own client id.
    pub no_local: bool,
    /// The message selector, if any.
    pub selector: Option<Selector>,
    /// Whether a consumer is currently attached.
    pub is_active: bool,
    /// The number of open consumers. Only a shared subscription can have more than one.
    pub consumers: usize,
    /// The subscription's message counters since broker startup.
    pub counts: DestinationStats,
    /// Counts of persistent messages since the subscription was created.
    pub totals: LifetimeStats,
}
