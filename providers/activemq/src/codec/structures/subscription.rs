//! OpenWire structures that describe consumers and durable subscriptions.

use super::{BrokerId, ConsumerId, Destination, Structure, Text};
use crate::codec::loose::describe;

describe! {
    /// Opens a consumer.
    command 5 ConsumerInfo {
        /// The consumer id, chosen by the client.
        consumer_id: ConsumerId,
        /// Whether the consumer is a queue browser.
        browser: bool,
        /// The destination to consume from, which may be composite.
        destination: Option<Destination>,
        /// The prefetch size in messages. If it is 0, the consumer must request each message with a
        /// `MessagePull`.
        prefetch_size: i32,
        /// The maximum number of topic messages that the broker keeps for a slow consumer, in
        /// addition to the prefetched messages.
        maximum_pending_message_limit: i32,
        /// Whether the broker dispatches to the consumer asynchronously.
        dispatch_async: bool,
        /// The JMS message selector.
        selector: Text,
        /// The client id that owns the durable subscription.
        client_id: Text [10..],
        /// The name of the durable subscription.
        subscription_name: Text,
        /// Whether to skip messages published on the same connection.
        no_local: bool,
        /// Whether the consumer requests exclusive access to the queue.
        exclusive: bool,
        /// Whether the consumer requests topic messages published before it subscribed.
        retroactive: bool,
        /// The consumer's priority. The broker dispatches to consumers with a higher priority
        /// first.
        priority: i8,
        /// The brokers that forwarded this command.
        broker_path: Option<Vec<BrokerId>>,
        /// An extra filter, normally a [`NetworkBridgeFilter`](super::NetworkBridgeFilter).
        additional_predicate: Option<Structure>,
        /// Whether the consumer belongs to a network bridge.
        network_subscription: bool,
        /// Whether the consumer batches its acks.
        optimized_acknowledge: bool,
        /// Whether the consumer acknowledges each message individually.
        no_range_acks: bool,
        /// The consumers on other brokers that this consumer represents.
        network_consumer_path: Option<Vec<ConsumerId>> [4..],
    }

    /// The stored form of a durable subscription.
    structure 55 SubscriptionInfo {
        /// The client id that owns the subscription.
        client_id: Text,
        /// The topic that the subscription is stored under.
        destination: Option<Destination>,
        /// The JMS message selector.
        selector: Text,
        /// The name of the subscription.
        subscription_name: Text,
        /// The destination that the subscriber specified. It may be a wildcard or composite that
        /// matches several topics.
        subscribed_destination: Option<Destination>,
        /// Whether to skip messages published on the subscriber's connection.
        no_local: bool [11..],
    }
}
