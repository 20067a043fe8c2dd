//! Converts between JMS messages and the headers and bodies of frames. The session converts
//! destinations, because the names of temporary destinations depend on the connection.

use corriere_broker_net::mapping::{self, BodyType};
use corriere_core::{DeliveryMode, Headers, Message};

use crate::codec::{Frame, FrameBuilder};
use crate::error::{Error, Result};

/// Returns whether a header describes the frame or the delivery rather than the message's content.
/// Such headers are not converted to message properties, so a client can resend a received message
/// without removing them.
fn is_frame_header(name: &str) -> bool {
    matches!(
        name,
        "destination"
            | "reply-to"
            | "content-length"
            | "receipt"
            | "transaction"
            | "message-id"
            | "subscription"
            | "ack"
            | "timestamp"
            | "redelivered"
            | "original-destination"
            | "JMSXDeliveryCount"
            | BodyType::HEADER
    )
}

/// Returns whether a property named `name` would clash with a STOMP header that carries one of the
/// message's JMS headers.
fn is_jms_header(name: &str, headers: &Headers) -> bool {
    match name {
        "correlation-id" => headers.correlation_id.is_some(),
        "type" => headers.message_type.is_some(),
        _ => matches!(name, "priority" | "expires" | "persistent"),
    }
}

/// Rejects ActiveMQ's message transformations, which depend on Java serialisation.
pub(crate) fn check_transformation(frame: &Frame<'_>) -> Result {
    match frame.get("transformation") {
        None | Some("jms-byte") => Ok(()),
        Some(_) => Err(Error::new(
            "the `transformation` header is not supported; use `amq-msg-type:map` for maps",
        )),
    }
}

/// Converts a `SEND` frame to a message.
///
/// A client that waits for a receipt or a commit relies on its message, so that message is
/// persistent unless the `persistent` header says otherwise.
pub(crate) fn decode(frame: &Frame<'_>) -> Result<Message> {
    check_transformation(frame)?;
    let body_type = match frame.get(BodyType::HEADER) {
        Some(name) => name.parse()?,
        None if frame.get("content-length").is_some() => BodyType::Bytes,
        None => BodyType::Text,
    };
    let content_type = frame.get("content-type");
    let mut message = Message::new(mapping::decode_body(body_type, content_type, frame.body)?);
    message.headers_mut().delivery_mode = if is_confirmed(frame) {
        DeliveryMode::Persistent
    } else {
        DeliveryMode::NonPersistent
    };
    // In reverse order, the first value of a repeated header overwrites the other values.
    for (name, value) in frame
        .headers()
        .rev()
        .filter(|(name, _)| !is_frame_header(name))
    {
        if !mapping::is_reserved_header(name) {
            mapping::set_header(&mut message, name, nearest_valid(name, value))?;
        }
    }
    Ok(message)
}

/// Returns whether the client learns the result of a `SEND` frame from a receipt or a commit.
pub(crate) fn is_confirmed(frame: &Frame<'_>) -> bool {
    frame.get("receipt").is_some() || frame.get("transaction").is_some()
}

/// Replaces a value that ActiveMQ accepts although it is out of range.
fn nearest_valid<'a>(name: &str, value: &'a str) -> &'a str {
    match name {
        "priority" => match value.trim().parse::<i64>() {
            Ok(..0) => "0",
            Ok(10..) => "9",
            _ => value,
        },
        "expires" if value.trim().parse::<i64>().is_ok_and(i64::is_negative) => "0",
        // In doubt, the message is kept.
        "persistent"
            if ["false", "no", "0", ""]
                .iter()
                .any(|it| it.eq_ignore_ascii_case(value)) =>
        {
            "false"
        }
        "persistent" => "true",
        _ => value,
    }
}

/// Writes the headers and the body of `message` to a `MESSAGE` frame, and finishes the frame.
pub(crate) fn encode(frame: FrameBuilder<'_>, message: &Message, delivery_count: u32) {
    let (headers, is_redelivered) = (message.headers(), delivery_count > 1);
    let (body_type, body) = mapping::encode_body(message.body());
    // Text has no `content-length`, so a client that forwards the frame preserves the body type.
    let has_length = body_type != BodyType::Text || memchr::memchr(0, &body).is_some();
    let frame = frame
        .header("timestamp", headers.timestamp.0)
        .header("expires", headers.expiration.map_or(0, |time| time.0))
        .header("priority", headers.priority.level())
        .optional("persistent", headers.is_persistent().then_some(true))
        .optional("redelivered", is_redelivered.then_some(true))
        .optional(
            "JMSXDeliveryCount",
            is_redelivered.then_some(delivery_count),
        )
        .optional("correlation-id", headers.correlation_id.as_ref())
        .optional("type", headers.message_type.as_ref())
        .optional("content-type", mapping::content_type(message))
        .optional("content-length", has_length.then_some(body.len()))
        .optional(
            BodyType::HEADER,
            (has_length && body_type != BodyType::Bytes).then(|| body_type.as_str()),
        );
    mapping::visible_properties(message)
        .filter(|(name, _)| !is_frame_header(name) && !is_jms_header(name, headers))
        .fold(frame, |frame, (name, value)| {
            frame.header(name, mapping::property_text(value))
        })
        .finish(&body);
}
