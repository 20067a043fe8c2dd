//! Converts an AMQP message to a JMS message.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::{
    BRIDGE_MESSAGE_ID, DELIVERY_TIME, GROUP_ID, GROUP_SEQUENCE, set_amqp_sections,
};
use corriere_core::{
    Body, DeliveryMode, Destination, Message, Priority, Properties, Timestamp, schedule,
};

use super::sections::{DESTINATION_ANNOTATION, REPLY_TO_ANNOTATION, Sections};
use super::{body, identifier, value};
use crate::address;
use crate::codec::Value;
use crate::error::{Condition, Result};

/// The content type of a bytes message that holds AMQP body sections which JMS cannot represent.
pub(super) const AMQP_CONTENT_TYPE: &str = "application/x-amqp-body";

/// The maximum length of a `message-id` in its JMS form. OpenWire and HTTP cannot carry much longer
/// headers.
const MAX_ID_BYTES: usize = 16 * 1024;

/// The annotations that schedule a message, and the equivalent message properties.
pub(super) const SCHEDULING_ANNOTATIONS: [(&str, &str); 5] = [
    ("x-opt-delivery-time", DELIVERY_TIME),
    ("x-opt-delivery-delay", schedule::DELAY),
    ("x-opt-delivery-period", schedule::PERIOD),
    ("x-opt-delivery-repeat", schedule::REPEAT),
    ("x-opt-delivery-cron", schedule::CRON),
];

/// Decodes a message that arrived on a link to `target`, or on an anonymous link if `target` is
/// `None`.
pub(crate) fn decode(
    bytes: &[u8],
    target: Option<&Destination>,
    now: Timestamp,
) -> Result<Message> {
    let sections = Sections::parse(bytes)?;
    let (mut message, to) = convert(&sections)?;
    let headers = message.headers_mut();
    headers.destination = Some(match (target, to) {
        (Some(target), _) => target.clone(),
        (None, Some(to)) => address::parse(to, sections.destination_kind(DESTINATION_ANNOTATION))?,
        (None, None) => {
            return Err(Condition::INVALID_FIELD
                .error("a message on an anonymous link needs a `to` address"));
        }
    });
    if headers.timestamp == Timestamp::default() {
        headers.timestamp = now;
    }

    let mut fields = sections.header.clone();
    if fields.field("durable", Value::boolean)? != Some(true) {
        headers.delivery_mode = DeliveryMode::NonPersistent;
    }
    let priority = fields.field("priority", Value::integer::<u8>)?;
    headers.priority = priority
        .and_then(|level| Priority::new(level.min(9)).ok())
        .unwrap_or_default();
    if let Some(ttl @ 1..) = fields.field("ttl", Value::integer::<u64>)? {
        headers
            .expiration
            .get_or_insert(now.saturating_add(Duration::from_millis(ttl)));
    }

    set_amqp_sections(&mut message, Some(sections.copy_without_content().into()));
    Ok(message)
}

/// Converts the sections of an AMQP message (its annotations and bare message) to a `Message`. Also
/// returns the `to` address.
pub(super) fn convert<'a>(sections: &Sections<'a>) -> Result<(Message, Option<&'a str>)> {
    let mut fields = sections.properties.clone();
    let message_id = fields
        .field("message-id", Some)?
        .and_then(identifier::decode_message_id);
    if message_id
        .as_ref()
        .is_some_and(|id| id.len() > MAX_ID_BYTES)
    {
        return Err(Condition::INVALID_FIELD
            .error(format_args!("`message-id` exceeds {MAX_ID_BYTES} bytes")));
    }
    fields.field("user-id", Some)?;
    let to = fields.field("to", Value::text)?;
    let subject = fields.field("subject", Value::text)?;
    let reply_to = fields.field("reply-to", Value::text)?;
    let correlation_id = fields.field("correlation-id", identifier::decode)?;
    let mut content_type = fields.field("content-type", Value::text)?;
    fields.field("content-encoding", Some)?;
    let expiration = fields.field("absolute-expiry-time", Value::integer::<u64>)?;
    let creation_time = fields.field("creation-time", Value::integer::<u64>)?;
    let group_id = fields.field("group-id", Value::text)?;
    let group_sequence = fields.field("group-sequence", Value::integer::<u32>)?;

    let mut message = Message::new(body::decode(sections, content_type).unwrap_or_else(|| {
        content_type = Some(AMQP_CONTENT_TYPE);
        Body::bytes(Bytes::copy_from_slice(sections.encoded_body))
    }));
    let headers = message.headers_mut();
    headers.message_type = subject.map(Arc::from);
    // An address that is not a valid destination, such as a URL, is meaningful only to other AMQP
    // clients.
    headers.reply_to = reply_to.and_then(|reply_to| {
        address::parse(reply_to, sections.destination_kind(REPLY_TO_ANNOTATION)).ok()
    });
    headers.preserved_id = message_id;
    headers.correlation_id = correlation_id;
    headers.expiration = expiration.filter(|time| *time > 0).map(Timestamp);
    headers.timestamp = creation_time.map_or_default(Timestamp);

    let properties = message.properties_mut_unchecked();
    for (name, item) in sections.application_properties.clone().entries() {
        let Some(name) = name.value().text() else {
            return Err(Condition::DECODE_ERROR
                .error("the name of an application property is not a string"));
        };
        // A resent message keeps its id, so bridges would take it for one that they have already
        // forwarded.
        if name != BRIDGE_MESSAGE_ID
            && let Some(item) = value::decode_property(item.value())
        {
            properties.set_unchecked(name, item);
        }
    }
    if let Some(content_type) = content_type {
        properties.set_unchecked(Properties::CONTENT_TYPE, content_type.into());
    }
    if let Some(group_id) = group_id {
        properties.set_unchecked(GROUP_ID, group_id.into());
        if let Some(sequence) = group_sequence {
            properties.set_unchecked(GROUP_SEQUENCE, sequence.cast_signed().into());
        }
    }
    for (annotation, property) in SCHEDULING_ANNOTATIONS {
        if let Some(item) = sections.annotation(annotation) {
            let invalid = || {
                Condition::INVALID_FIELD.error(format_args!(
                    "annotation `{annotation}` has an invalid type"
                ))
            };
            properties.set_unchecked(property, value::decode_property(item).ok_or_else(invalid)?);
        }
    }
    Ok((message, to))
}
