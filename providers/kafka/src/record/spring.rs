//! The headers that Spring Kafka uses for types, requests and replies.

use corriere_core::internal::MessageInternals;
use corriere_core::{Destination, Message, Properties, Value};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use crate::names;

/// The header that names the payload's class.
const TYPE_ID: &str = "__TypeId__";
const REPLY_TOPIC: &str = "kafka_replyTopic";
/// The header that a reply copies from its request. Spring's own ids are 16 random bytes.
const CORRELATION_ID: &str = "kafka_correlationId";
/// The start of a `JMSCorrelationID` that holds percent-encoded bytes.
const BINARY_PREFIX: &str = "kafka-bytes:";

/// Returns the headers from which Spring reads the type, the reply destination and the correlation
/// id of `message`.
pub(super) fn headers(message: &Message) -> Vec<(&'static str, Vec<u8>)> {
    let jms = message.headers();
    let properties = message.properties();
    let mut headers = Vec::new();
    if let Some(type_id) = properties
        .get(Properties::TYPE_NAME)
        .and_then(Value::as_str)
    {
        headers.push((TYPE_ID, Vec::from(type_id)));
    }

    if let Some(reply_to) = &jms.reply_to {
        headers.push((REPLY_TOPIC, names::topic(reply_to).into_bytes()));
    }
    if let Some(id) = jms.correlation_id.as_deref() {
        let bytes = match id.strip_prefix(BINARY_PREFIX) {
            Some(encoded) => percent_decode_str(encoded).collect(),
            None => Vec::from(id),
        };
        headers.push((CORRELATION_ID, bytes));
    }
    // The application may have set them itself.
    headers.retain(|(name, _)| properties.get(name).is_none());
    headers
}

/// Moves Spring's reply topic and correlation id from the properties of a received message to its
/// JMS headers, unless the sender has set those too.
pub(super) fn adopt_headers(message: &mut Message) {
    let properties = message.properties_mut_unchecked();
    let topic = properties.remove(REPLY_TOPIC);
    let id = properties.remove(CORRELATION_ID);
    let jms = message.headers_mut();
    if jms.reply_to.is_none()
        && let Some(Value::String(topic)) = topic
    {
        jms.reply_to = Destination::queue(&topic).ok();
    }

    if jms.correlation_id.is_none() {
        jms.correlation_id = match id {
            Some(Value::String(text)) => Some(text),
            Some(Value::Bytes(bytes)) => Some(
                format!(
                    "{BINARY_PREFIX}{}",
                    percent_encode(&bytes, NON_ALPHANUMERIC)
                )
                .into(),
            ),
            _ => None,
        };
    }
}
