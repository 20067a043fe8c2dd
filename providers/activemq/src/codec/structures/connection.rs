//! Commands that create and remove connections, sessions, producers and destinations.

use corriere_core::provider::Password;

use super::{
    BrokerId, ConnectionId, Destination, DestinationOperation, ProducerId, SessionId, Structure,
    Text,
};
use crate::codec::loose::describe;

describe! {
    /// Opens a connection.
    command 3 ConnectionInfo {
        /// The connection id, chosen by the client.
        connection_id: ConnectionId,
        /// The JMS client id, which identifies the owner of durable subscriptions.
        client_id: Text,
        /// The password for authentication.
        password: Option<Password>,
        /// The user name for authentication.
        user_name: Text,
        /// The brokers that forwarded this command.
        broker_path: Option<Vec<BrokerId>>,
        /// Whether this is a slave broker's connection to its master.
        broker_master_connector: bool,
        /// Whether the client accepts [`ConnectionControl`](super::ConnectionControl) commands.
        manageable: bool,
        /// Java's `clientMaster` flag, which is `false` only on the extra connections of a fan-out
        /// transport.
        client_master: bool,
        /// Whether the client reconnects automatically.
        fault_tolerant: bool [6..],
        /// Whether the client's failover transport opened this connection to replace a lost
        /// connection.
        failover_reconnect: bool [6..],
        /// The client's address, set by the broker.
        client_ip: Text [8..],
    }

    /// Opens a session.
    command 4 SessionInfo {
        /// The session id, chosen by the client.
        session_id: SessionId,
    }

    /// Opens a producer.
    command 6 ProducerInfo {
        /// The producer id, chosen by the client.
        producer_id: ProducerId,
        /// The destination, or `None` for an anonymous producer.
        destination: Option<Destination>,
        /// The brokers that forwarded this command.
        broker_path: Option<Vec<BrokerId>>,
        /// Whether the broker may dispatch this producer's messages asynchronously.
        dispatch_async: bool,
        /// The size of the producer's flow control window: the number of bytes that it may send
        /// before it must wait for a [`ProducerAck`](super::ProducerAck). A value of 0 disables the
        /// window.
        window_size: i32,
    }

    /// Creates or deletes a destination. Advisory messages also carry this structure to announce
    /// such a change.
    command 8 DestinationInfo {
        /// The connection that owns the destination.
        connection_id: Option<ConnectionId>,
        /// The destination to create or delete.
        destination: Option<Destination>,
        /// Whether the destination is created or deleted.
        operation_type: DestinationOperation,
        /// The timeout for the operation, in milliseconds.
        timeout: i64,
        /// The brokers that forwarded this command.
        broker_path: Option<Vec<BrokerId>>,
    }

    /// Removes a durable subscription.
    command 9 RemoveSubscriptionInfo {
        /// The requesting connection.
        connection_id: Option<ConnectionId>,
        /// The name of the subscription.
        subscription_name: Text,
        /// The client id that owns the subscription.
        client_id: Text,
    }

    /// Closes a connection, session, consumer or producer.
    command 12 RemoveInfo {
        /// The id of the object to close: a [`ConnectionId`], [`SessionId`],
        /// [`ConsumerId`](super::ConsumerId) or [`ProducerId`].
        object_id: Option<Structure>,
        /// The broker sequence id of the last message delivered to the application. The value is -1
        /// if no message was delivered, or -2 if the client does not know.
        last_delivered_sequence_id: i64 [5..],
    }
}
