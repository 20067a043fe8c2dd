//! Structures for broker identification and networks of brokers.

use super::{BrokerId, ConsumerInfo, Text};
use crate::codec::loose::describe;

describe! {
    /// Identifies the broker to its peer. The broker sends this command after wire format
    /// negotiation.
    command 2 BrokerInfo {
        /// The broker's id.
        broker_id: Option<BrokerId>,
        /// The broker's URL.
        broker_url: Text,
        /// The other brokers known to this broker.
        peer_broker_infos: Option<Vec<BrokerInfo>>,
        /// The broker's name.
        broker_name: Text,
        /// Whether the broker is the slave in a master/slave pair.
        slave_broker: bool,
        /// Whether the broker is the master in a master/slave pair.
        master_broker: bool,
        /// Whether the broker is configured for failover.
        fault_tolerant_configuration: bool,
        /// Whether this network bridge forwards messages in both directions.
        duplex_connection: bool,
        /// Whether this connection is a bridge between brokers.
        network_connection: bool,
        /// The numeric id that the broker assigned to this connection.
        connection_id: i64,
        /// The upload URL for blob message bodies.
        broker_upload_url: Text [3..],
        /// The configuration of the network bridge.
        network_properties: Text [3..],
    }

    /// A notification that a broker was discovered.
    structure 40 DiscoveryEvent {
        /// The broker's URL.
        service_name: Text,
        /// The broker's name.
        broker_name: Text,
    }

    /// Limits how many hops messages and subscriptions may travel in a network of brokers.
    structure 91 NetworkBridgeFilter {
        /// The hop limit for both messages and subscriptions.
        network_ttl: i32 [..10],
        /// The broker that the bridge is associated with.
        network_broker_id: Option<BrokerId>,
        /// The hop limit for messages.
        message_ttl: i32 [10..],
        /// The hop limit for subscriptions.
        consumer_ttl: i32 [10..],
    }

    /// Lists a broker's durable subscriptions. Sent to the other brokers in a network of brokers.
    command 92 BrokerSubscriptionInfo [12..] {
        /// The sending broker's id.
        broker_id: Option<BrokerId>,
        /// The sending broker's name.
        broker_name: Text,
        /// The durable subscriptions on the sending broker.
        subscription_infos: Option<Vec<ConsumerInfo>>,
    }
}
