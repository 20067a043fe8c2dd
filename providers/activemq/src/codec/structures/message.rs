//! The OpenWire representation of JMS messages (type codes 23 to 29).

use bytes::Bytes;

use super::{
    BrokerId, ConsumerId, Destination, MessageId, ProducerId, Structure, Text, TransactionId,
};
use crate::codec::error::{DecodeError, EncodeError};
use crate::codec::loose::{Fields, Nested, Reader, Writer, describe};

describe! {
    /// The wire form of a message. See [`conversion`](crate::conversion) for the mapping to
    /// `corriere-core`.
    fields Message beside {
        /// The JMS message type, such as text or bytes. Each type has its own OpenWire type code.
        kind: MessageKind,
        /// The location of an external body. Encoded only for [`MessageKind::Blob`].
        blob: Option<Box<Blob>>,
    } {
        /// The id that the sender assigned to this command. The response carries this id as its
        /// correlation id.
        command_id: i32,
        /// Whether the sender expects a response.
        response_required: bool,
        /// The producer that sent the message.
        producer_id: Option<ProducerId>,
        /// The `JMSDestination` header, which may be a composite destination.
        destination: Option<Destination>,
        /// The transaction that the send belongs to, if any.
        transaction_id: Option<TransactionId>,
        /// The original destination, if a broker rerouted the message.
        original_destination: Option<Destination>,
        /// The `JMSMessageID` header.
        message_id: Option<MessageId>,
        /// The original transaction id, if a broker rerouted the message.
        original_transaction_id: Option<TransactionId>,
        /// The id of the message's group (`JMSXGroupID`).
        group_id: Text,
        /// The message's sequence number within its group (`JMSXGroupSeq`).
        group_sequence: i32,
        /// The `JMSCorrelationID` header.
        correlation_id: Text,
        /// Whether `JMSDeliveryMode` is persistent.
        persistent: bool,
        /// `JMSExpiration`, in milliseconds since the Unix epoch. A value of 0 means that the
        /// message never expires.
        expiration: i64,
        /// The `JMSPriority` header.
        priority: i8,
        /// The destination for replies (`JMSReplyTo`).
        reply_to: Option<Destination>,
        /// `JMSTimestamp`, in milliseconds since the Unix epoch.
        timestamp: i64,
        /// The application-defined message type (`JMSType`).
        message_type: Text,
        /// The encoded body.
        content: Option<Bytes>,
        /// The properties, encoded as a primitive map.
        marshalled_properties: Option<Bytes>,
        /// The payload of an advisory message.
        data_structure: Option<Structure>,
        /// If set, the only consumer that may receive the message.
        target_consumer_id: Option<ConsumerId>,
        /// Whether the body is compressed.
        compressed: bool,
        /// The number of failed deliveries.
        redelivery_counter: i32,
        /// The brokers that forwarded the message.
        broker_path: Option<Vec<BrokerId>>,
        /// The time at which the message arrived at the broker, in milliseconds since the Unix
        /// epoch.
        arrival: i64,
        /// The user who sent the message (`JMSXUserID`).
        user_id: Text,
        /// Whether the message arrived over an ActiveMQ network bridge (`DemandForwardingBridge`).
        received_by_df_bridge: bool,
        /// Whether the broker may drop the message.
        droppable: bool,
        /// The brokers in the cluster that hold the message.
        cluster: Option<Vec<BrokerId>> [3..],
        /// The time at which the message entered the broker, in milliseconds since the Unix epoch.
        broker_in_time: i64 [3..],
        /// The time at which the message left the broker, in milliseconds since the Unix epoch.
        broker_out_time: i64 [3..],
        /// Whether this is the first message of its group that the consumer receives.
        jmsx_group_first_for_consumer: bool [10..],
    }

    /// A reference to a message body that is stored externally.
    fields Blob {
        /// The body's URL.
        remote_blob_url: Text,
        /// The body's MIME type.
        mime_type: Text,
        /// Whether the broker deletes the body when it is no longer needed.
        deleted_by_broker: bool,
    }
}

/// The body type of a [`Message`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum MessageKind {
    /// `ActiveMQMessage` (type 23), which has no body.
    #[default]
    Plain,
    /// `ActiveMQBytesMessage` (type 24).
    Bytes,
    /// `ActiveMQMapMessage` (type 25).
    Map,
    /// `ActiveMQObjectMessage` (type 26).
    Object,
    /// `ActiveMQStreamMessage` (type 27).
    Stream,
    /// `ActiveMQTextMessage` (type 28).
    Text,
    /// `ActiveMQBlobMessage` (type 29).
    Blob,
}

/// The type code of the first entry in `KINDS`. The other entries have consecutive codes.
const FIRST_TYPE_CODE: u8 = 23;

const KINDS: [MessageKind; 7] = [
    MessageKind::Plain,
    MessageKind::Bytes,
    MessageKind::Map,
    MessageKind::Object,
    MessageKind::Stream,
    MessageKind::Text,
    MessageKind::Blob,
];

impl MessageKind {
    pub(crate) fn type_code(self) -> u8 {
        FIRST_TYPE_CODE + self as u8
    }
}

fn kind_of(data_type: u8) -> Option<MessageKind> {
    KINDS
        .get(usize::from(data_type.checked_sub(FIRST_TYPE_CODE)?))
        .copied()
}

impl Nested for Message {
    const NAME: &'static str = "Message";

    fn accepts(data_type: u8) -> bool {
        kind_of(data_type).is_some()
    }

    fn read_as(data_type: u8, reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::read_boxed(data_type, reader).map(|message| *message)
    }

    fn read_boxed(data_type: u8, reader: &mut Reader<'_>) -> Result<Box<Self>, DecodeError> {
        let kind =
            kind_of(data_type).ok_or_else(|| reader.error_at(1, Self::type_mismatch(data_type)))?;
        let mut message = Box::new(Self::read_all(reader)?);
        message.kind = kind;
        if kind == MessageKind::Blob {
            message.blob = Some(Box::new(Blob::read_all(reader)?));
        }
        Ok(message)
    }

    fn data_type(&self) -> u8 {
        self.kind.type_code()
    }

    fn write_fields(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
        self.write_all(writer)?;
        match (self.kind, &self.blob) {
            (MessageKind::Blob, Some(blob)) => blob.write_all(writer),
            (MessageKind::Blob, None) => Blob::default().write_all(writer),
            _ => Ok(()),
        }
    }

    #[cfg(test)]
    fn sample_any(source: &mut crate::codec::sample::Source) -> Self {
        let mut message = Self::sample_all(source);
        message.kind = KINDS[source.below(KINDS.len())];
        message.blob =
            (message.kind == MessageKind::Blob).then(|| Box::new(Blob::sample_all(source)));
        message
    }
}

/// Allows a boxed message to be used as a field. `MessageDispatch` boxes its message to keep the
/// struct small.
impl Nested for Box<Message> {
    const NAME: &'static str = <Message as Nested>::NAME;

    fn accepts(data_type: u8) -> bool {
        Message::accepts(data_type)
    }

    fn read_as(data_type: u8, reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Message::read_boxed(data_type, reader)
    }

    fn data_type(&self) -> u8 {
        Message::data_type(self)
    }

    fn write_fields(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
        Message::write_fields(self, writer)
    }

    #[cfg(test)]
    fn sample_any(source: &mut crate::codec::sample::Source) -> Self {
        Self::new(Message::sample_any(source))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_message_kind_has_its_own_type_code() {
        for (index, kind) in KINDS.into_iter().enumerate() {
            let message = Message {
                kind,
                ..Message::default()
            };
            assert_eq!(usize::from(message.data_type()), 23 + index);
            assert_eq!(kind_of(message.data_type()), Some(kind));
        }
        assert_eq!((kind_of(22), kind_of(30)), (None, None));
    }
}
