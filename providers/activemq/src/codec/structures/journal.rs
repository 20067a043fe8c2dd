//! Record types of ActiveMQ's legacy journal. They use the OpenWire encoding, but ActiveMQ never
//! sends them over the network.

use super::{Destination, MessageAck, MessageId, Text, TransactionId};
use crate::codec::loose::describe;

describe! {
    /// A journal record stating that a durable subscriber acknowledged a topic message.
    structure 50 JournalTopicAck {
        /// The topic that the acknowledged message was published to.
        destination: Option<Destination>,
        /// The id of the acknowledged message.
        message_id: Option<MessageId>,
        /// The message's sequence number in the store.
        message_sequence_id: i64,
        /// The name of the subscription.
        subscription_name: Text,
        /// The client id that owns the subscription.
        client_id: Text,
        /// The transaction that the ack belongs to, if any.
        transaction_id: Option<TransactionId>,
    }

    /// A journal record stating that a queue message was acknowledged.
    structure 52 JournalQueueAck {
        /// The queue that held the acknowledged message.
        destination: Option<Destination>,
        /// The `MessageAck` command that this journal entry records.
        message_ack: Option<MessageAck>,
    }

    /// A journal record that holds arbitrary text. Corriere clients reuse this structure to send
    /// Corriere-specific consumer settings in `ConsumerInfo`.
    structure 53 JournalTrace {
        /// The trace text written to the journal.
        message: Text,
    }

    /// A journal record of a change in a transaction's state.
    structure 54 JournalTransaction {
        /// The id of the transaction whose state changed.
        transaction_id: Option<TransactionId>,
        /// The code of the transaction operation, such as commit or rollback.
        operation: i8,
        /// Whether the transaction had been prepared.
        was_prepared: bool,
    }
}
