//! Converts core messages to OpenWire messages.

use std::sync::Arc;

use corriere_core::advisory::Advisory;
use corriere_core::message::{FORWARDED_FROM, GROUP_FIRST, GROUP_ID, GROUP_SEQUENCE};
use corriere_core::{Properties, Timestamp, Value};

use super::{AMQP_SECTIONS, ConversionError, USER_ID, advisory, body, value};
use crate::codec::primitive::encode_map;
use crate::codec::structures::{Destination, Message, MessageId};

impl Message {
    /// Converts a core message to an OpenWire message. OpenWire fields that have no core equivalent are set
    /// to their defaults. See [`conversion`](crate::conversion).
    ///
    /// # Errors
    /// Fails if the id, properties or body are too large for OpenWire to encode.
    pub fn from_core(message: &corriere_core::Message) -> Result<Self, ConversionError> {
        Self::for_peer(message, false).map(|message| *message)
    }

    /// Like [`Message::from_core`], but passes the original AMQP encoding on if `keeps_amqp_sections` is set.
    ///
    /// The result is boxed because it is expensive to move, and every command holds it in a box.
    pub(crate) fn for_peer(
        message: &corriere_core::Message,
        keeps_amqp_sections: bool,
    ) -> Result<Box<Self>, ConversionError> {
        let headers = message.headers();
        let (kind, content) = body::write(message.body()).map_err(ConversionError::WriteBody)?;
        let mut message_id = headers.message_id.as_ref().map(MessageId::from_core).transpose()?;
        if let (Some(id), Some(preserved)) = (&mut message_id, &headers.preserved_id) {
            id.text_view = Some(Arc::clone(preserved));
        }
        let redeliveries = headers.delivery_count.saturating_sub(1);
        let mut converted = Box::new(Self {
            kind,
            content,
            producer_id: message_id.as_ref().and_then(|id| id.producer_id.clone()),
            message_id,
            destination: headers.destination.as_ref().map(Destination::from),
            correlation_id: headers.correlation_id.clone(),
            persistent: headers.is_persistent(),
            // Zero would mean that the message never expires.
            expiration: headers.expiration.map_or(0, |timestamp| milliseconds(timestamp).max(1)),
            priority: i8::try_from(headers.priority.level()).unwrap_or(i8::MAX),
            reply_to: headers.reply_to.as_ref().map(Destination::from),
            timestamp: milliseconds(headers.timestamp),
            message_type: headers.message_type.clone(),
            redelivery_counter: i32::try_from(redeliveries).unwrap_or(i32::MAX),
            data_structure: Advisory::from_message(message).and_then(advisory::write),
            ..Self::default()
        });
        let sections = if keeps_amqp_sections { message.amqp_sections() } else { None };
        converted.set_properties(message.properties(), sections.cloned().map(Value::Bytes).as_ref())?;
        Ok(converted)
    }

    fn set_properties(
        &mut self,
        properties: &Properties,
        sections: Option<&Value>,
    ) -> Result<(), ConversionError> {
        let mut others = Vec::new();
        for (name, property) in properties.iter() {
            match (name, property) {
                (GROUP_ID, Value::String(group)) => self.group_id = Some(Arc::clone(group)),
                (GROUP_SEQUENCE, Value::Int(number)) if *number != 0 => self.group_sequence = *number,
                (USER_ID, Value::String(user)) => self.user_id = Some(Arc::clone(user)),
                (GROUP_FIRST, Value::Boolean(true)) => self.jmsx_group_first_for_consumer = true,
                // The acceptor reports it in `original_destination`.
                (FORWARDED_FROM, _) => {}
                // This includes explicit zero and false values, which the dedicated fields treat as unset.
                _ => others.push((name, value::from_core(property))),
            }
        }
        others.extend(sections.map(|sections| (AMQP_SECTIONS, value::from_core(sections))));
        if !others.is_empty() {
            let marshalled = encode_map(others.len(), others).map_err(ConversionError::WriteProperties)?;
            self.marshalled_properties = Some(marshalled);
        }
        Ok(())
    }
}

fn milliseconds(timestamp: Timestamp) -> i64 {
    i64::try_from(timestamp.0).unwrap_or(i64::MAX)
}
