//! Encodes core messages as OpenWire messages.
//!
//! A message is written straight into the connection's output, so its text, properties and ids are
//! copied only once. The fields are those of [`Message`] and [`MessageDispatch`], in the same
//! order.

use std::sync::Arc;

use bytes::Bytes;
use corriere_core::advisory::Advisory;
use corriere_core::message::{
    FORWARDED_FROM, GROUP_FIRST, GROUP_ID, GROUP_SEQUENCE, Headers, amqp_sections,
};
use corriere_core::{Timestamp, Value};

use super::{AMQP_SECTIONS, ConversionError, USER_ID, advisory, body, value};
use crate::codec::error::{EncodeError, EncodeErrorKind};
use crate::codec::format::WireFormat;
use crate::codec::loose::{Described, Field, Reader, Writer};
use crate::codec::primitive::write_map;
use crate::codec::structures::{
    ConsumerId, Destination, Message, MessageDispatch, MessageId, ProducerId, ProducerIdRef, Text,
    TransactionId,
};

/// The fields of a [`Message`] that belong to one send or dispatch, and not to the core message.
#[derive(Debug, Default)]
pub struct Envelope {
    /// OpenWire's field `commandId`.
    pub command_id: i32,
    /// OpenWire's field `responseRequired`.
    pub response_required: bool,
    /// Default: the producer in the message's id.
    pub producer_id: Option<ProducerId>,
    /// OpenWire's field `transactionId`.
    pub transaction_id: Option<TransactionId>,
    /// OpenWire's field `originalDestination`.
    pub original_destination: Option<corriere_core::Destination>,
    /// OpenWire's field `brokerSequenceId`.
    pub broker_sequence_id: i64,
    /// OpenWire's field `redeliveryCounter`.
    pub redelivery_counter: i32,
    /// OpenWire's field `droppable`.
    pub droppable: bool,
    /// Whether the peer gets the original encoding of an AMQP message.
    pub keeps_amqp_sections: bool,
}

impl Envelope {
    /// Returns the default envelope of a message with this delivery count.
    pub fn new(delivery_count: u32) -> Self {
        let redelivery_counter =
            i32::try_from(delivery_count.saturating_sub(1)).unwrap_or(i32::MAX);
        Self {
            redelivery_counter,
            ..Self::default()
        }
    }
}

impl Message {
    /// Converts a core message to an OpenWire message. OpenWire fields that have no core equivalent
    /// are set to their defaults. See [`conversion`](crate::conversion).
    ///
    /// # Errors
    /// Fails if a header, the properties or the body are too large for OpenWire to encode.
    pub fn from_core(message: &corriere_core::Message) -> Result<Self, ConversionError> {
        Self::with_envelope(message, &Envelope::new(message.headers().delivery_count))
    }

    /// Returns the structure that a peer would decode.
    pub fn with_envelope(
        message: &corriere_core::Message,
        envelope: &Envelope,
    ) -> Result<Self, ConversionError> {
        let format = WireFormat::default();
        let mut encoded = Vec::new();
        let mut writer = Writer::new(&mut encoded, format);
        writer.flag(true);
        write_message(message, envelope, &mut writer).map_err(ConversionError::Encode)?;
        <Self as Field>::read(&mut Reader::new(&Bytes::from(encoded), format))
            .map_err(ConversionError::Decode)
    }
}

impl WireFormat {
    /// Like [`WireFormat::encode`] for a [`Message`].
    pub(crate) fn encode_send(
        &self,
        message: &corriere_core::Message,
        envelope: &Envelope,
        target: &mut Vec<u8>,
    ) -> Result<(), EncodeError> {
        self.encode_with("Message", target, |writer| {
            write_message(message, envelope, writer)
        })
    }

    /// Like [`WireFormat::encode`] for a [`MessageDispatch`].
    pub fn encode_dispatch(
        &self,
        command_id: i32,
        consumer: &ConsumerId,
        message: &corriere_core::Message,
        envelope: &Envelope,
        target: &mut Vec<u8>,
    ) -> Result<(), EncodeError> {
        self.encode_with("MessageDispatch", target, |writer| {
            writer.u8(MessageDispatch::TYPE);
            writer.i32(command_id);
            writer.flag(false); // response_required
            consumer.write(writer).map_err(within("consumer_id"))?;
            write_destination(message.headers().destination.as_ref(), writer)
                .map_err(within("destination"))?;
            writer.flag(true);
            write_message(message, envelope, writer).map_err(within("message"))?;
            writer.i32(envelope.redelivery_counter);
            Ok(())
        })
    }
}

/// Writes the type code and the fields of a message.
fn write_message(
    message: &corriere_core::Message,
    envelope: &Envelope,
    writer: &mut Writer<'_>,
) -> Result<(), EncodeError> {
    let headers = message.headers();
    let id = WireId::of(headers).map_err(within("message_id"))?;
    let sections = match amqp_sections(message) {
        Some(sections) if envelope.keeps_amqp_sections => Some(Value::Bytes(sections.clone())),
        _ => None,
    };
    let properties = WireProperties::of(message, sections.as_ref());

    writer.u8(body::kind(message.body()).type_code());
    writer.i32(envelope.command_id);
    writer.flag(envelope.response_required);
    match (&envelope.producer_id, &id) {
        (None, Some(id)) => write_producer(id.producer, writer).map_err(within("producer_id"))?,
        (producer, _) => producer.write(writer).map_err(within("producer_id"))?,
    }
    write_destination(headers.destination.as_ref(), writer).map_err(within("destination"))?;
    envelope
        .transaction_id
        .write(writer)
        .map_err(within("transaction_id"))?;
    write_destination(envelope.original_destination.as_ref(), writer)
        .map_err(within("original_destination"))?;
    match &id {
        Some(id) => id
            .write(envelope.broker_sequence_id, writer)
            .map_err(within("message_id"))?,
        None => writer.null(),
    }
    writer.null(); // original_transaction_id
    properties
        .group_id
        .write(writer)
        .map_err(within("group_id"))?;
    writer.i32(properties.group_sequence);
    headers
        .correlation_id
        .write(writer)
        .map_err(within("correlation_id"))?;
    writer.flag(headers.is_persistent());
    // Zero would mean that the message never expires.
    writer.i64(
        headers
            .expiration
            .map_or(0, |timestamp| milliseconds(timestamp).max(1)),
    );
    writer.u8(headers.priority.level());
    write_destination(headers.reply_to.as_ref(), writer).map_err(within("reply_to"))?;
    writer.i64(milliseconds(headers.timestamp));
    headers
        .message_type
        .write(writer)
        .map_err(within("message_type"))?;
    body::write(message.body(), writer).map_err(within("content"))?;
    properties
        .write_marshalled(writer)
        .map_err(within("marshalled_properties"))?;
    Advisory::from_message(message)
        .and_then(advisory::write)
        .write(writer)
        .map_err(within("data_structure"))?;
    writer.null(); // target_consumer_id
    writer.flag(false); // compressed
    writer.i32(envelope.redelivery_counter);
    writer.null(); // broker_path
    writer.i64(0); // arrival
    properties
        .user_id
        .write(writer)
        .map_err(within("user_id"))?;
    writer.flag(false); // received_by_df_bridge
    writer.flag(envelope.droppable);
    writer.null(); // cluster
    writer.i64(0); // broker_in_time
    writer.i64(0); // broker_out_time
    if writer.version().number() >= 10 {
        writer.flag(properties.is_group_first);
    }
    Ok(())
}

/// The parts of a [`MessageId`].
struct WireId<'a> {
    text_view: Text,
    producer: ProducerIdRef<'a>,
    sequence: i64,
}

impl<'a> WireId<'a> {
    /// Splits the id of a message. An id that is not in ActiveMQ's format is preserved in
    /// `text_view`, which OpenWire version 9 does not transmit.
    fn of(headers: &'a Headers) -> Result<Option<Self>, EncodeError> {
        let Some(id) = &headers.message_id else {
            return Ok(None);
        };
        let Ok(sequence) = i64::try_from(id.sequence) else {
            return Err(EncodeError::new(EncodeErrorKind::Number {
                number: id.sequence,
            }));
        };

        let preserved = headers.preserved_id.clone();
        Ok(Some(match ProducerIdRef::parse(&id.producer) {
            Some(producer) => Self {
                text_view: preserved,
                producer,
                sequence,
            },
            None => Self {
                text_view: preserved.or_else(|| Some(id.to_string().into())),
                producer: ProducerIdRef {
                    connection_id: &id.producer,
                    value: 0,
                    session_id: 0,
                },
                sequence,
            },
        }))
    }

    fn write(&self, broker_sequence_id: i64, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
        writer.flag(true);
        writer.u8(MessageId::TYPE);
        if writer.version().number() >= 10 {
            self.text_view.write(writer)?;
        }
        write_producer(self.producer, writer)?;
        writer.i64(self.sequence);
        writer.i64(broker_sequence_id);
        Ok(())
    }
}

/// The properties of a message, some of which have fields of their own on the wire.
#[derive(Default)]
struct WireProperties<'a> {
    group_id: Text,
    group_sequence: i32,
    user_id: Text,
    is_group_first: bool,
    marshalled: Vec<(&'a str, &'a Value)>,
}

impl<'a> WireProperties<'a> {
    fn of(message: &'a corriere_core::Message, amqp_sections: Option<&'a Value>) -> Self {
        let mut wire = Self::default();
        for (name, property) in message.properties().iter() {
            match (name, property) {
                (GROUP_ID, Value::String(group)) => wire.group_id = Some(Arc::clone(group)),
                (GROUP_SEQUENCE, Value::Int(number)) if *number != 0 => {
                    wire.group_sequence = *number;
                }
                (USER_ID, Value::String(user)) => wire.user_id = Some(Arc::clone(user)),
                (GROUP_FIRST, Value::Boolean(true)) => wire.is_group_first = true,
                // The acceptor reports it in `original_destination`.
                (FORWARDED_FROM, _) => {}
                // This includes explicit zero and false values, which the dedicated fields treat as
                // unset.
                _ => wire.marshalled.push((name, property)),
            }
        }
        if let Some(sections) = amqp_sections {
            wire.marshalled.push((AMQP_SECTIONS, sections));
        }
        wire
    }

    fn write_marshalled(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
        if self.marshalled.is_empty() {
            writer.null();
            return Ok(());
        }
        let entries = self
            .marshalled
            .iter()
            .map(|&(name, property)| (name, value::from_core(property)));
        writer.byte_array(|writer| write_map(self.marshalled.len(), entries, writer))
    }
}

fn write_producer(producer: ProducerIdRef<'_>, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
    writer.flag(true);
    writer.u8(ProducerId::TYPE);
    writer.flag(true);
    writer.short_text(producer.connection_id)?;
    writer.i64(producer.value);
    writer.i64(producer.session_id);
    Ok(())
}

#[inline]
fn write_destination(
    destination: Option<&corriere_core::Destination>,
    writer: &mut Writer<'_>,
) -> Result<(), EncodeError> {
    writer.flag(destination.is_some());
    let Some(destination) = destination else {
        return Ok(());
    };
    writer.u8(Destination::type_code(destination.kind()));
    writer.flag(true);
    writer.short_text(destination.name())
}

fn within(field: &'static str) -> impl FnOnce(EncodeError) -> EncodeError {
    move |error| error.within(field)
}

fn milliseconds(timestamp: Timestamp) -> i64 {
    i64::try_from(timestamp.0).unwrap_or(i64::MAX)
}
