//! Encoding and decoding of messages.
//!
//! A stored message consists of a summary and a payload. The summary holds the headers that the
//! broker needs while the message is paged out. The payload holds the other headers, the properties
//! and the body.

use bytes::Bytes;

use super::fields::{
    DecodeError, FieldReader, TooLong, put_bytes, put_count, put_option, put_u32, put_u64,
};
use crate::internal::{MessageInternals, PropertiesInternals};
use crate::message::{
    Body, BytesBody, DeliveryMode, Headers, MapBody, ObjectBody, Priority, StreamBody, Value,
    amqp_sections, set_amqp_sections,
};
use crate::{Destination, DestinationKind, Message, MessageId, Timestamp};

/// The headers that can be read without decoding the payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    pub priority: Priority,
    pub expiration: Option<Timestamp>,
    pub message_id: Option<MessageId>,
}

impl Summary {
    pub fn put(out: &mut Vec<u8>, headers: &Headers) -> Result<(), TooLong> {
        out.push(headers.priority.level());
        put_option(out, headers.expiration, put_timestamp)?;
        put_option(out, headers.message_id.as_ref(), |out, id| {
            put_bytes(out, id.producer.as_bytes())?;
            put_u64(out, id.sequence);
            Ok(())
        })
    }

    pub fn read(fields: &mut FieldReader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            priority: match fields.u8()? {
                // The format does not distinguish an unset priority from a priority that was
                // explicitly set to the default level. Assume that it was unset, which is more
                // common.
                level if level == Priority::default().level() => Priority::default(),
                level => Priority::new(level).map_err(|_| "priority is greater than 9")?,
            },
            expiration: fields.option(read_timestamp)?,
            message_id: fields.option(|fields| {
                Ok(MessageId {
                    producer: fields.shared_text()?,
                    sequence: fields.u64()?,
                })
            })?,
        })
    }
}

/// Appends a message to `out` in the journal's binary format, which later versions of Corriere can
/// read.
///
/// The delivery count is not encoded. Returns `None` if a field is longer than 4 GiB.
#[must_use]
pub fn encode_message(out: &mut Vec<u8>, message: &Message) -> Option<()> {
    let mut summary = Vec::new();
    Summary::put(&mut summary, message.headers()).ok()?;
    put_u32(out, u32::try_from(summary.len()).ok()?);
    out.extend(summary);
    put_payload(out, message).ok()
}

/// Decodes a message that was encoded by [`encode_message`]. Returns `None` if the bytes are
/// invalid.
#[must_use]
pub fn decode_message(bytes: &Bytes) -> Option<Message> {
    let end = 4 + FieldReader::new(bytes).u32().ok()? as usize;
    let summary = Summary::read(&mut FieldReader::new(bytes.get(4..end)?)).ok()?;
    read_message(summary, &bytes.slice(end..)).ok()
}

/// Encodes a message's payload. The [`Summary`] headers and the delivery count are stored
/// separately.
pub fn put_payload(out: &mut Vec<u8>, message: &Message) -> Result<(), TooLong> {
    let headers = message.headers();
    put_u64(out, headers.timestamp.0);
    out.push(match headers.delivery_mode {
        DeliveryMode::Persistent => 0,
        DeliveryMode::NonPersistent => 1,
    });
    put_option(out, headers.destination.as_ref(), put_destination)?;
    put_option(out, headers.correlation_id.as_deref(), put_text)?;
    put_option(out, headers.reply_to.as_ref(), put_destination)?;
    put_option(out, headers.message_type.as_deref(), put_text)?;
    put_option(out, headers.preserved_id.as_deref(), put_text)?;
    put_option(out, amqp_sections(message), |out, sections| {
        put_bytes(out, sections)
    })?;

    put_map(out, message.properties().len(), message.properties().iter())?;
    put_body(out, message.body())
}

/// Decodes a message from its summary and payload. Byte arrays in the decoded message are zero-copy
/// slices of `payload`.
pub fn read_message(summary: Summary, payload: &Bytes) -> Result<Message, DecodeError> {
    let fields = &mut FieldReader::new(payload);
    let headers = Headers {
        timestamp: read_timestamp(fields)?,
        delivery_mode: match fields.u8()? {
            0 => DeliveryMode::Persistent,
            1 => DeliveryMode::NonPersistent,
            _ => return Err("unknown delivery mode"),
        },
        destination: fields.option(read_destination)?,
        correlation_id: fields.option(FieldReader::shared_text)?,
        reply_to: fields.option(read_destination)?,
        message_type: fields.option(FieldReader::shared_text)?,
        preserved_id: fields.option(FieldReader::shared_text)?,
        priority: summary.priority,
        expiration: summary.expiration,
        message_id: summary.message_id,
        delivery_count: 0,
    };

    let amqp_sections = fields.option(|fields| fields.shared_bytes(payload))?;
    let mut properties = Vec::new();
    read_map(fields, payload, |name, value| {
        properties.push((name, value));
    })?;
    let mut message = Message::new(read_body(fields, payload)?);
    fields.finish()?;

    *message.headers_mut() = headers;
    set_amqp_sections(&mut message, amqp_sections);
    for (name, value) in properties {
        message
            .properties_mut_unchecked()
            .set_unchecked(name, value);
    }
    Ok(message)
}

pub fn put_destination(out: &mut Vec<u8>, destination: &Destination) -> Result<(), TooLong> {
    out.push(match destination.kind() {
        DestinationKind::Queue => 0,
        DestinationKind::Topic => 1,
        DestinationKind::TemporaryQueue => 2,
        DestinationKind::TemporaryTopic => 3,
    });
    put_text(out, destination.name())
}

pub fn read_destination(fields: &mut FieldReader<'_>) -> Result<Destination, DecodeError> {
    let kind = match fields.u8()? {
        0 => DestinationKind::Queue,
        1 => DestinationKind::Topic,
        2 => DestinationKind::TemporaryQueue,
        3 => DestinationKind::TemporaryTopic,
        _ => return Err("unknown destination kind"),
    };

    let name = fields.text()?;
    // A name with a scheme or options would parse as a different destination.
    Destination::parse(name, kind)
        .ok()
        .filter(|destination| destination.kind() == kind && destination.name() == name)
        .ok_or("invalid destination name")
}

pub fn put_timestamp(out: &mut Vec<u8>, timestamp: Timestamp) -> Result<(), TooLong> {
    put_u64(out, timestamp.0);
    Ok(())
}

pub fn read_timestamp(fields: &mut FieldReader<'_>) -> Result<Timestamp, DecodeError> {
    fields.u64().map(Timestamp)
}

pub fn put_text(out: &mut Vec<u8>, text: &str) -> Result<(), TooLong> {
    put_bytes(out, text.as_bytes())
}

fn put_map<'a>(
    out: &mut Vec<u8>,
    count: usize,
    mut entries: impl Iterator<Item = (&'a str, &'a Value)>,
) -> Result<(), TooLong> {
    put_count(out, count)?;
    entries.try_for_each(|(name, value)| {
        put_text(out, name)?;
        put_value(out, value)
    })
}

fn read_map<'a>(
    fields: &mut FieldReader<'a>,
    buffer: &Bytes,
    mut insert: impl FnMut(&'a str, Value),
) -> Result<(), DecodeError> {
    for _ in 0..fields.u32()? {
        insert(fields.text()?, read_value(fields, buffer)?);
    }
    Ok(())
}

fn put_value(out: &mut Vec<u8>, value: &Value) -> Result<(), TooLong> {
    match value {
        Value::Null => out.push(0),
        Value::Boolean(value) => out.extend([1, (*value).into()]),
        Value::Byte(value) => {
            out.push(2);
            out.extend(value.to_le_bytes());
        }
        Value::Short(value) => {
            out.push(3);
            out.extend(value.to_le_bytes());
        }
        Value::Char(value) => {
            out.push(4);
            out.extend(value.to_le_bytes());
        }
        Value::Int(value) => {
            out.push(5);
            out.extend(value.to_le_bytes());
        }
        Value::Long(value) => {
            out.push(6);
            out.extend(value.to_le_bytes());
        }
        Value::Float(value) => {
            out.push(7);
            put_u32(out, value.to_bits());
        }
        Value::Double(value) => {
            out.push(8);
            put_u64(out, value.to_bits());
        }
        Value::String(text) => {
            out.push(9);
            put_text(out, text)?;
        }
        Value::Bytes(bytes) => {
            out.push(10);
            put_bytes(out, bytes)?;
        }
    }
    Ok(())
}

fn read_value(fields: &mut FieldReader<'_>, buffer: &Bytes) -> Result<Value, DecodeError> {
    Ok(match fields.u8()? {
        0 => Value::Null,
        1 => Value::Boolean(fields.bool()?),
        2 => Value::Byte(i8::from_le_bytes(fields.array()?)),
        3 => Value::Short(i16::from_le_bytes(fields.array()?)),
        4 => Value::Char(u16::from_le_bytes(fields.array()?)),
        5 => Value::Int(i32::from_le_bytes(fields.array()?)),
        6 => Value::Long(i64::from_le_bytes(fields.array()?)),
        7 => Value::Float(f32::from_bits(fields.u32()?)),
        8 => Value::Double(f64::from_bits(fields.u64()?)),
        9 => Value::String(fields.shared_text()?),
        10 => Value::Bytes(fields.shared_bytes(buffer)?),
        _ => return Err("unknown value type"),
    })
}

fn put_body(out: &mut Vec<u8>, body: &Body) -> Result<(), TooLong> {
    match body {
        Body::Empty => out.push(0),
        Body::Text(Some(text)) => {
            out.push(1);
            put_text(out, text)?;
        }
        Body::Text(None) => out.push(2),
        Body::Bytes(body) => {
            out.push(3);
            put_bytes(out, body.as_bytes())?;
        }
        Body::Map(body) => {
            out.push(4);
            put_map(out, body.len(), body.iter())?;
        }
        Body::Stream(body) => {
            out.push(5);
            put_count(out, body.len())?;
            body.iter().try_for_each(|value| put_value(out, value))?;
        }
        Body::Object(body) => {
            out.push(6);
            put_bytes(out, body.as_bytes())?;
        }
    }
    Ok(())
}

fn read_body(fields: &mut FieldReader<'_>, buffer: &Bytes) -> Result<Body, DecodeError> {
    Ok(match fields.u8()? {
        0 => Body::Empty,
        1 => Body::Text(Some(fields.shared_text()?)),
        2 => Body::Text(None),
        3 => Body::Bytes(BytesBody::new(fields.shared_bytes(buffer)?)),
        4 => {
            let mut body = MapBody::new();
            read_map(fields, buffer, |name, value| {
                body.set_unchecked(name, value);
            })?;
            Body::Map(body)
        }
        5 => {
            let mut body = StreamBody::new();
            for _ in 0..fields.u32()? {
                body.push(read_value(fields, buffer)?);
            }
            Body::Stream(body)
        }
        6 => Body::Object(ObjectBody::new(fields.shared_bytes(buffer)?)),
        _ => return Err("unknown body type"),
    })
}
