//! Connection management and flow control commands.

use bytes::Bytes;

use super::{ConnectionId, ConsumerId, Destination, ProducerId, Text, Throwable};
use crate::codec::loose::describe;

describe! {
    /// A heartbeat sent on an idle connection.
    command 10 KeepAliveInfo {}

    /// Announces that the sender is closing the connection.
    command 11 ShutdownInfo {}

    /// An administrative instruction for the receiving process, such as `shutdown`. Corriere
    /// ignores this command.
    command 14 ControlCommand {
        /// The text of the control command for the peer to execute.
        command: Text,
    }

    /// Asks the peer to flush its buffers.
    command 15 FlushCommand {}

    /// Reports an error asynchronously, rather than in response to a request.
    command 16 ConnectionError {
        /// The exception that describes the connection error.
        exception: Option<Throwable>,
        /// The affected connection.
        connection_id: Option<ConnectionId>,
    }

    /// Closes, stops or starts a consumer, or changes its prefetch.
    command 17 ConsumerControl {
        /// The consumer's destination.
        destination: Option<Destination> [6..],
        /// Whether to close the consumer.
        close: bool,
        /// The consumer that this command applies to.
        consumer_id: Option<ConsumerId>,
        /// The new prefetch size.
        prefetch: i32,
        /// Whether to release the consumer's undelivered messages.
        flush: bool,
        /// Whether to start the consumer.
        start: bool,
        /// Whether to stop the consumer.
        stop: bool,
    }

    /// Closes, suspends or redirects a connection.
    command 18 ConnectionControl {
        /// Whether to close the connection.
        close: bool,
        /// Whether the receiving process should exit. Corriere ignores this flag.
        exit: bool,
        /// Whether the broker is configured for failover.
        fault_tolerant: bool,
        /// Whether to resume the connection.
        resume: bool,
        /// Whether to suspend the connection.
        suspend: bool,
        /// The URLs of the brokers in the cluster.
        connected_brokers: Text [6..],
        /// The URL to reconnect to.
        reconnect_to: Text [6..],
        /// Whether the client should reconnect so that connections are rebalanced across the
        /// cluster.
        rebalance_connection: bool [6..],
        /// An opaque token that Corriere does not use.
        token: Option<Bytes> [8..],
    }

    /// Frees space in a producer's flow control window.
    command 19 ProducerAck {
        /// The producer whose send is being acknowledged.
        producer_id: ProducerId,
        /// The number of bytes freed in the producer's flow control window.
        size: i32,
    }

    /// Requests the retransmission of datagrams. Not used over TCP.
    command 65 ReplayCommand {
        /// The sequence number of the first missing datagram.
        first_nak_number: i32,
        /// The number of the last missing datagram.
        last_nak_number: i32,
    }

    /// A fragment of a command that spans several datagrams. Not used over TCP.
    structure 60 PartialCommand {
        /// The command id.
        command_id: i32,
        /// The fragment's bytes.
        data: Option<Bytes>,
    }

    /// The last fragment of a command that spans several datagrams. Not used over TCP.
    structure 61 LastPartialCommand {
        /// The command id.
        command_id: i32,
        /// The fragment's bytes.
        data: Option<Bytes>,
    }
}
