//! Writes dead letters with all AMQP properties of their originals, and reads those that RabbitMQ
//! has moved itself.

use std::collections::BTreeMap;

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::{amqp_properties, set_amqp_properties};
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, Message, Properties, Value, dead_letter};
use lapin::BasicProperties;
use lapin::protocol::basic::{gen_properties, parse_properties};
use lapin::types::generation::gen_value;
use lapin::types::{AMQPValue, ShortString};

use crate::message::{
    self, ACQUIRED_COUNT, CONTENT_ENCODING, DELIVERY_COUNT, EXPIRATION, HIDDEN_HEADERS, Outgoing,
    PERSISTENT, as_text, decode_value,
};

/// The room for headers that RabbitMQ's default frame of 128 KiB leaves beside the other
/// properties.
const MAX_HEADER_BYTES: usize = 125 * 1024;

/// Encodes a dead letter. Starts from the `original` AMQP properties, so that it retains what JMS
/// cannot represent.
pub(crate) fn encode(
    destination: &Destination,
    letter: &Message,
    original: &BasicProperties,
) -> Result<Outgoing, ProviderError> {
    let mut table = original
        .headers()
        .as_ref()
        .map_or_default(|table| table.inner().clone());
    table.retain(|name, value| match name.as_str() {
        // RabbitMQ would send another copy to each queue in `CC`.
        DELIVERY_COUNT | ACQUIRED_COUNT | EXPIRATION | "CC" => false,
        name if HIDDEN_HEADERS.contains(&name) => true,
        name => decode_value(value).as_ref() == letter.properties().get(name),
    });
    for (name, value) in message::header_properties(letter) {
        table
            .entry(ShortString::truncated(name))
            .or_insert_with(|| message::encode_value(value));
    }
    fit_into_frame(&mut table, destination);
    // An operator can have edited the content type and the encoding.
    let [content_type, content_encoding] = [Properties::CONTENT_TYPE, CONTENT_ENCODING]
        .map(|name| message::property(letter, name).map(ShortString::truncated));
    let content_type = content_type.or_else(|| original.content_type().clone());

    // The copy omits `expiration`, because dead letters do not expire, and `user_id`, which
    // RabbitMQ accepts only from that user.
    let mut properties = BasicProperties::default()
        .with_delivery_mode(PERSISTENT)
        .with_headers(table.into());
    properties = copy(
        properties,
        &content_type,
        BasicProperties::with_content_type,
    );
    properties = copy(
        properties,
        &content_encoding,
        BasicProperties::with_content_encoding,
    );
    properties = copy(
        properties,
        original.priority(),
        BasicProperties::with_priority,
    );
    properties = copy(
        properties,
        original.correlation_id(),
        BasicProperties::with_correlation_id,
    );
    properties = copy(
        properties,
        original.reply_to(),
        BasicProperties::with_reply_to,
    );
    properties = copy(
        properties,
        original.message_id(),
        BasicProperties::with_message_id,
    );
    properties = copy(
        properties,
        original.timestamp(),
        BasicProperties::with_timestamp,
    );
    properties = copy(properties, original.kind(), BasicProperties::with_type);
    properties = copy(properties, original.app_id(), BasicProperties::with_app_id);
    let body = message::encode_body(letter.body())?.1;
    Ok(Outgoing {
        destination: destination.clone(),
        properties,
        body,
        is_dead_letter: true,
        direct_reply: None,
    })
}

/// Omits the largest headers if the failure's description has made them too many for a frame. Such
/// a letter would end the connection at every attempt, until its original and all that were
/// prefetched with it reach their delivery limit.
fn fit_into_frame(headers: &mut BTreeMap<ShortString, AMQPValue>, queue: &Destination) {
    let mut sizes = Vec::new();
    for (name, value) in &*headers {
        let value_bytes =
            gen_value(value)(Vec::<u8>::new().into()).map_or(0, |encoded| encoded.write.len());
        sizes.push((1 + name.as_str().len() + value_bytes, name.clone()));
    }
    sizes.sort_unstable();
    let mut total: usize = sizes.iter().map(|(bytes, _)| bytes).sum();
    while total > MAX_HEADER_BYTES
        && let Some((bytes, name)) = sizes.pop()
    {
        tracing::warn!(%queue, header = name.as_str(), bytes, "omitting a header that does not fit into a dead letter");
        headers.remove(&name);
        total -= bytes;
    }
}

fn copy<T: Clone>(
    target: BasicProperties,
    value: &Option<T>,
    set: fn(BasicProperties, T) -> BasicProperties,
) -> BasicProperties {
    value.iter().cloned().fold(target, set)
}

/// Returns whether `message` is a letter in the dead-letter queue that it was written for.
pub(crate) fn is_in_its_queue(message: &Message) -> bool {
    let Some(queue) = &message.headers().destination else {
        return false;
    };
    message::property(message, dead_letter::QUEUE) == Some(queue.name())
}

/// Turns a message into a letter if RabbitMQ has dead-lettered it to `queue`, as its latest
/// `x-death` entry describes.
pub(crate) fn describe_death(
    message: &mut Message,
    properties: &BasicProperties,
    queue: &Destination,
) {
    let deaths = message::header(properties, "x-death").and_then(|deaths| deaths.as_array());
    let Some(death) = deaths.and_then(|deaths| deaths.as_slice().first()?.as_field_table()) else {
        return;
    };
    let field = |name: &str| death.inner().get(name);
    let text = |name: &str| field(name).and_then(as_text).unwrap_or_default();
    let key = field("routing-keys").and_then(|keys| as_text(keys.as_array()?.as_slice().first()?));
    message::set_route(message, text("exchange"), key.unwrap_or_default());
    dead_letter::remove_failure(message);
    let properties = message.properties_mut_unchecked();
    properties.set_unchecked(dead_letter::QUEUE, queue.name().into());
    properties.set_unchecked(
        dead_letter::ORIGINAL_DESTINATION,
        format!("queue://{}", text("queue")).into(),
    );
    properties.set_unchecked(
        dead_letter::CAUSE,
        format!("dead-lettered by RabbitMQ: {}", text("reason")).into(),
    );
    if let Some(Value::Long(seconds)) = field("time").and_then(decode_value) {
        properties.set_unchecked(
            dead_letter::TIME,
            Value::Long(seconds.saturating_mul(1_000)),
        );
    }
}

/// Lets a received message carry its AMQP properties to its dead letter, also through a data
/// source. A send clears them.
pub(crate) fn attach_properties(message: &mut Message, properties: &BasicProperties) {
    // Encoding does not fail for properties that have been parsed.
    let Ok(encoded) = gen_properties(properties)(Vec::<u8>::new().into()) else {
        return;
    };
    set_amqp_properties(message, encoded.write.into());
}

/// Returns the [attached](attach_properties) properties of a dead letter.
pub(crate) fn attached_properties(letter: &Message) -> Option<BasicProperties> {
    Some(parse_properties(&amqp_properties(letter)?[..]).ok()?.1)
}

#[cfg(test)]
mod tests {
    use lapin::types::FieldTable;

    use super::*;

    #[test]
    fn letter_omits_only_the_header_that_would_overflow_its_frame() {
        let queue = Destination::queue("DLQ.orders").unwrap();
        let mut table = FieldTable::default();
        table.insert(
            "trace".into(),
            AMQPValue::LongString("a".repeat(130_500).into()),
        );
        table.insert("tenant".into(), AMQPValue::LongString("acme".into()));
        let original = BasicProperties::default().with_headers(table);
        let mut letter = message::decode(queue.clone(), &original, Vec::new());
        letter
            .properties_mut_unchecked()
            .set_unchecked(dead_letter::CAUSE, "b".repeat(1_000).into());

        let properties = encode(&queue, &letter, &original).unwrap().properties;
        let is_kept = |name| message::header(&properties, name).is_some();
        assert_eq!(
            ["trace", "tenant", dead_letter::CAUSE].map(is_kept),
            [false, true, true]
        );
    }
}
