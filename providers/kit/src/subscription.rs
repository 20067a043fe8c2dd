//! The description of what a receiver consumes.

use corriere_core::provider::{Cursor, LagGauge, SubscriptionKind, SubscriptionOptions};
use corriere_core::{Destination, RedeliveryOverrides, Selector};

use crate::health::Health;

/// A queue or a topic subscription to consume.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Subscription {
    /// The queue or topic. A queue has wildcards only if the driver
    /// [supports them](crate::Driver::HAS_WILDCARD_QUEUES).
    pub destination: Destination,
    /// The subscription's name and lifetime.
    ///
    /// The name of a [`SubscriptionKind::Durable`] subscription is scoped to the connection's
    /// client id. The kit has already checked that the connection has a client id.
    pub kind: SubscriptionKind,
    /// Whether the broker must deliver to only one receiver at a time.
    pub is_exclusive: bool,
    /// Whether a new subscription starts with the messages that the topic has retained.
    pub is_retroactive: bool,
    /// Whether the first consumer's redelivery policy lets later messages overtake a message that
    /// waits for a retry.
    pub is_non_blocking: bool,
    /// Whether the consumer is a listener with one worker. Such a listener must receive messages in
    /// order even if they have no group.
    pub is_ordered: bool,
    /// The selector, which the kit applies. A broker can store it, to detect that a subscription
    /// has changed.
    pub selector: Option<Selector>,
    /// Whether the kit skips the messages that this connection has sent.
    pub no_local: bool,
    /// The gauge for the number of messages that wait at the broker. Set it every few seconds, from
    /// any task.
    pub lag: LagGauge,
    /// The consumer group and its start position, which have passed
    /// [`Driver::check_cursor`](crate::Driver::check_cursor).
    ///
    /// A [private](Self::is_private) subscription has no group.
    pub cursor: Cursor,
    /// The options of the first consumer.
    pub options: SubscriptionOptions,
    /// The dead-letter queue that the first consumer has named. The kit itself sets the destination
    /// of each dead letter.
    pub dead_letter_queue: Option<Destination>,
    /// The first consumer's redelivery settings, which the kit applies.
    pub redelivery: RedeliveryOverrides,
    /// The handle through which the receiver reports whether it can work.
    pub health: Health,
}

impl Subscription {
    /// Returns `true` for a topic subscription without a name, which ends with its only consumer.
    #[must_use]
    pub fn is_private(&self) -> bool {
        self.destination.is_topic() && self.kind.name().is_none()
    }
}
