//! Commands for dispatching and acknowledging messages.

use super::{AckType, ConsumerId, Destination, Message, MessageId, Text, Throwable, TransactionId};
use crate::codec::loose::describe;

describe! {
    /// Requests a message for a zero-prefetch consumer.
    command 20 MessagePull {
        /// The requesting consumer.
        consumer_id: ConsumerId,
        /// The consumer's destination.
        destination: Option<Destination>,
        /// How long the broker should wait for a message, in milliseconds. A value of 0 means wait
        /// indefinitely, and -1 means do not wait.
        timeout: i64,
        /// The correlation id of the requested message, if any.
        correlation_id: Text,
        /// The id of the requested message, if any.
        message_id: Option<MessageId>,
    }

    /// Delivers a message to a consumer.
    command 21 MessageDispatch {
        /// The target consumer.
        consumer_id: ConsumerId,
        /// The message's destination.
        destination: Option<Destination>,
        /// The dispatched message. `None` signals that a browse has ended or that a pull found no
        /// message.
        message: Option<Box<Message>>,
        /// The number of earlier failed deliveries.
        redelivery_counter: i32,
    }

    /// Acknowledges a range of messages.
    command 22 MessageAck {
        /// The consumer's destination.
        destination: Option<Destination>,
        /// The transaction that the ack belongs to, if any.
        transaction_id: Option<TransactionId>,
        /// The acknowledging consumer.
        consumer_id: ConsumerId,
        /// The type of acknowledgement.
        ack_type: AckType,
        /// The id of the first message in the acknowledged range, if specified.
        first_message_id: Option<MessageId>,
        /// The last message in the range.
        last_message_id: Option<MessageId>,
        /// The number of messages in the range.
        message_count: i32,
        /// The failure that caused the client to reject the messages. Set on a `POISON` ack, which
        /// asks the broker to dead-letter them.
        poison_cause: Option<Throwable> [7..],
    }

    /// Notifies a slave broker that its master dispatched a message.
    command 90 MessageDispatchNotification {
        /// The consumer that received the message.
        consumer_id: ConsumerId,
        /// The message's destination.
        destination: Option<Destination>,
        /// The broker's sequence number for the delivery.
        delivery_sequence_id: i64,
        /// The dispatched message.
        message_id: Option<MessageId>,
    }
}
