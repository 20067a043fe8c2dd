//! Converts between JMS messages and AMQP 0-9-1 messages.

use corriere_core::internal::{MessageInternals, PriorityInternals, PropertiesInternals};
use corriere_core::message::{
    MapBody, ObjectBody, RECEIVED_EXCHANGE, RECEIVED_ROUTING_KEY, StreamBody, keep_in_broker,
};
use corriere_core::provider::ProviderError;
use corriere_core::{
    Body, ConnectionId, DeliveryMode, Destination, Message, MessageId, Priority, Properties,
    Timestamp, Value, encoding, identity,
};
use lapin::BasicProperties;
use lapin::types::generation::{gen_field_array, gen_field_table};
use lapin::types::parsing::{parse_field_array, parse_field_table};
use lapin::types::{AMQPValue, FieldArray, FieldTable, ShortString};

use crate::direct_reply;
use crate::error::rejected;
use crate::names::{self, DIRECT_REPLY_TO, short};

// The headers for JMS data that AMQP cannot represent. AMQP timestamps have a resolution of one
// second.
const BODY_TYPE: &str = "x-jms-body";
/// The header for the timestamp in milliseconds. RabbitMQ itself uses this name.
const TIMESTAMP: &str = "timestamp_in_ms";
pub(crate) const EXPIRATION: &str = "x-jms-expiration";
/// The name of the destination that the message id was written for.
const DESTINATION: &str = "x-jms-destination";
/// The header in which a quorum queue reports how often a message was requeued.
pub(crate) const DELIVERY_COUNT: &str = "x-delivery-count";
/// The header in which RabbitMQ 4.3 counts all requeues. Its `x-delivery-count` omits those of
/// `basic.nack`.
pub(crate) const ACQUIRED_COUNT: &str = "x-acquired-count";
/// The headers that a handler does not see.
pub(crate) const HIDDEN_HEADERS: [&str; 6] = [
    BODY_TYPE,
    TIMESTAMP,
    EXPIRATION,
    DESTINATION,
    DELIVERY_COUNT,
    ACQUIRED_COUNT,
];
/// The headers that must be arrays of routing keys. RabbitMQ closes the channel at any other value.
const ROUTING_HEADERS: [&str; 2] = ["CC", "BCC"];
/// The property that holds the highest `count` in `x-death`, an array that JMS cannot represent.
const DEATH_COUNT: &str = "x-death-count";
pub(crate) const CONTENT_ENCODING: &str = "content_encoding";

/// The `x-jms-body` header value for a text message that has no `content_type` property. Such a
/// message is published as `text/plain`, and this value tells the receiver not to expose that
/// content type as a property.
const PLAIN_TEXT: &str = "plain-text";
const TRANSIENT: u8 = 1;
pub(crate) const PERSISTENT: u8 = 2;
/// The maximum total size of a message's properties. RabbitMQ closes the connection if the
/// properties do not fit in one frame (128 KiB).
const MAX_PROPERTY_BYTES: usize = 100 * 1024;
/// The longest time to live that RabbitMQ accepts: ten years.
const MAX_TIME_TO_LIVE_MILLIS: u128 = 315_360_000_000;

/// A message that is ready to be published.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing {
    pub(crate) destination: Destination,
    pub(crate) properties: BasicProperties,
    pub(crate) body: Vec<u8>,
    pub(crate) is_dead_letter: bool,
    /// The queue for the reply, if that comes by direct reply-to.
    pub(crate) direct_reply: Option<Destination>,
}

pub(crate) fn encode(
    destination: &Destination,
    message: &Message,
) -> Result<Outgoing, ProviderError> {
    let headers = message.headers();
    if message.properties().size() > MAX_PROPERTY_BYTES {
        return Err(rejected("the message properties exceed 100 KiB"));
    }
    // RabbitMQ 3 closes the connection when it parses such a header.
    if let Some((name, _)) = message
        .properties()
        .iter()
        .find(|(_, value)| is_not_finite(value))
    {
        return Err(rejected(format!(
            "property `{name}` is not a finite number"
        )));
    }
    if let Some(name) = ROUTING_HEADERS
        .iter()
        .find(|name| message.properties().get(name).is_some())
    {
        return Err(rejected(format!(
            "RabbitMQ reserves the property `{name}` for routing; give it another name"
        )));
    }
    let (mut body_type, body) = encode_body(message.body())?;
    let mut content_type = property(message, Properties::CONTENT_TYPE);
    // The route of a forwarded message describes its previous hop.
    let mut table = encode_table(
        header_properties(message)
            .filter(|(name, _)| ![RECEIVED_EXCHANGE, RECEIVED_ROUTING_KEY].contains(name)),
    )?;
    if content_type.is_none() && matches!(message.body(), Body::Text(Some(_))) {
        body_type = PLAIN_TEXT;
        content_type = Some("text/plain");
    }
    if body_type != implied_body_type(content_type) {
        table.insert(BODY_TYPE.into(), string(body_type));
    }
    table.insert(TIMESTAMP.into(), millis(headers.timestamp));
    table.insert(DESTINATION.into(), string(destination.name()));

    let mut properties = BasicProperties::default()
        .with_delivery_mode(if headers.is_persistent() {
            PERSISTENT
        } else {
            TRANSIENT
        })
        .with_timestamp(headers.timestamp.0 / 1_000);
    // In a priority queue, JMS's default would overtake the ordinary messages of other clients.
    if let Some(level) = headers.priority.chosen_level() {
        properties = properties.with_priority(level);
    }
    if let Some(encoding) = property(message, CONTENT_ENCODING) {
        properties = properties.with_content_encoding(short(CONTENT_ENCODING, encoding)?);
    }
    if let Some(content_type) = content_type {
        properties = properties.with_content_type(short("content_type", content_type)?);
    }
    if let Some(id) = &headers.message_id {
        properties = properties.with_message_id(short("message_id", &id.to_string())?);
    }
    if let Some(id) = &headers.correlation_id {
        properties = properties.with_correlation_id(short("correlation_id", id)?);
    }
    if let Some(message_type) = &headers.message_type {
        properties = properties.with_type(short("message_type", message_type)?);
    }
    let direct_reply = headers.reply_to.clone().filter(direct_reply::exists);
    if direct_reply.is_some() {
        properties = properties.with_reply_to(DIRECT_REPLY_TO.into());
    } else if let Some(reply_to) = &headers.reply_to {
        properties = properties.with_reply_to(names::reply_address(reply_to)?);
    }
    if let Some(expiration) = headers.expiration {
        let time_to_live = expiration
            .since(headers.timestamp)
            .as_millis()
            .min(MAX_TIME_TO_LIVE_MILLIS);
        properties = properties.with_expiration(time_to_live.to_string().into());
        table.insert(EXPIRATION.into(), millis(expiration));
    }
    Ok(Outgoing {
        destination: destination.clone(),
        properties: properties.with_headers(table),
        body,
        is_dead_letter: false,
        direct_reply,
    })
}

/// Returns the properties of `message` that have no AMQP property or header of their own.
pub(crate) fn header_properties(message: &Message) -> impl Iterator<Item = (&str, &Value)> {
    let properties = message.properties().iter();
    properties.filter(|(name, value)| {
        *name != DEATH_COUNT
            && (![Properties::CONTENT_TYPE, CONTENT_ENCODING].contains(name)
                || value.as_str().is_none())
    })
}

fn implied_body_type(content_type: Option<&str>) -> &'static str {
    let is_text =
        |media: &str| media.starts_with("text/") || media.contains("json") || media.contains("xml");
    if content_type.is_some_and(is_text) {
        "text"
    } else {
        "bytes"
    }
}

/// Converts a received message, except for its [route](set_route) and its [id](identify). The
/// conversion cannot fail, because a malformed body becomes a bytes body.
pub(crate) fn decode(
    destination: Destination,
    properties: &BasicProperties,
    body: Vec<u8>,
) -> Message {
    let body_type = header(properties, BODY_TYPE).and_then(as_text);
    let content_type = text(properties.content_type()).filter(|_| body_type != Some(PLAIN_TEXT));
    // Corriere's own text is always plain UTF-8, whatever its content type says.
    let is_foreign = body_type.is_none() && header(properties, DESTINATION).is_none();
    let decoded = match body_type.unwrap_or_else(|| implied_body_type(content_type)) {
        "text" if is_foreign => {
            encoding::text_body(&body, content_type).map(|text| Body::Text(Some(text.into())))
        }
        body_type => decode_body(body_type, &body),
    };
    let mut message = Message::new(decoded.unwrap_or_else(|| Body::bytes(body)));

    for (name, value) in properties.headers().iter().flatten() {
        if !HIDDEN_HEADERS.contains(&name.as_str())
            && let Some(value) = decode_value(value)
        {
            message
                .properties_mut_unchecked()
                .set_unchecked(name.as_str(), value);
        }
    }
    if let Some(count) = death_count(properties) {
        message
            .properties_mut_unchecked()
            .set_unchecked(DEATH_COUNT, Value::Long(count));
    }
    if let Some(content_type) = content_type {
        message
            .properties_mut_unchecked()
            .set_unchecked(Properties::CONTENT_TYPE, content_type.into());
    }
    if let Some(encoding) = text(properties.content_encoding()) {
        message
            .properties_mut_unchecked()
            .set_unchecked(CONTENT_ENCODING, encoding.into());
    }

    let headers = message.headers_mut();
    headers.destination = Some(destination);
    if *properties.delivery_mode() == Some(TRANSIENT) {
        headers.delivery_mode = DeliveryMode::NonPersistent;
    }
    headers.priority = properties
        .priority()
        .and_then(|level| Priority::new(level.min(9)).ok())
        .unwrap_or_default();
    let seconds = properties.timestamp().unwrap_or(0);
    headers.timestamp =
        Timestamp(number(properties, TIMESTAMP).unwrap_or(seconds.saturating_mul(1_000)));
    // RabbitMQ removes the `expiration` property, but not the header, when it dead-letters an
    // expired message.
    headers.expiration = properties
        .expiration()
        .as_ref()
        .and(number(properties, EXPIRATION))
        .map(Timestamp);
    headers.correlation_id = text(properties.correlation_id()).map(Into::into);
    headers.message_type = text(properties.kind()).map(Into::into);
    headers.reply_to = text(properties.reply_to()).and_then(names::parse_reply_address);
    // Only RabbitMQ knows when the time to live of a native publisher's message has begun.
    if properties.expiration().is_some() && headers.expiration.is_none() {
        keep_in_broker(&mut message);
    }
    message
}

/// Returns how often RabbitMQ has dead-lettered a message for the same reason from the same queue.
fn death_count(properties: &BasicProperties) -> Option<i64> {
    let deaths = header(properties, "x-death")?.as_array()?.as_slice();
    deaths
        .iter()
        .filter_map(|death| {
            death
                .as_field_table()?
                .inner()
                .get("count")?
                .as_long_long_int()
        })
        .max()
}

/// Records the exchange that `message` was sent to, unless that is the default one, and its routing
/// key.
pub(crate) fn set_route(message: &mut Message, exchange: &str, key: &str) {
    for (name, value) in [(RECEIVED_EXCHANGE, exchange), (RECEIVED_ROUTING_KEY, key)] {
        if exchange.is_empty() {
            message.properties_mut_unchecked().remove(name);
        } else {
            message
                .properties_mut_unchecked()
                .set_unchecked(name, value.into());
        }
    }
}

/// Gives a received message its sender's id, or a new one if it has none that was written for this
/// destination or route.
pub(crate) fn identify(message: &mut Message, properties: &BasicProperties) {
    if let Some(id) = text(properties.message_id()).filter(|id| !id.is_empty()) {
        let headers = message.headers_mut();
        headers.message_id = id.parse().ok();
        if headers.message_id.is_none() {
            headers.message_id = Some(MessageId::new(format!("ID:AMQP:{id}").into(), 1));
            // A requester without a correlation id expects its message id back as the correlation
            // id.
            headers.preserved_id = Some(id.into());
        }
    }
    if let Some(written_for) = header(properties, DESTINATION).and_then(as_text) {
        let [exchange, key] = [RECEIVED_EXCHANGE, RECEIVED_ROUTING_KEY]
            .map(|name| property(message, name).unwrap_or_default());
        if !names::is_route_of(written_for, exchange, key) {
            identity::disown_if_copied(message, written_for);
        }
    }
    // A queue has no positions, so a message without an id cannot be recognised after a requeue.
    let new_id = || MessageId::new(ConnectionId::unique().as_str().into(), 1);
    message.headers_mut().message_id.get_or_insert_with(new_id);
}

/// Returns how many times RabbitMQ has requeued a redelivered message. Only quorum queues report
/// this count. For other queue types, the result is 1.
pub(crate) fn requeue_count(properties: &BasicProperties) -> u32 {
    let count = number(properties, DELIVERY_COUNT).max(number(properties, ACQUIRED_COUNT));
    count
        .and_then(|count| count.try_into().ok())
        .unwrap_or(1)
        .max(1)
}

/// Returns the body type and the encoded body.
pub(crate) fn encode_body(body: &Body) -> Result<(&'static str, Vec<u8>), ProviderError> {
    let failed = |error| rejected(format!("cannot encode the message body: {error}"));
    Ok(match body {
        Body::Empty => ("empty", Vec::new()),
        Body::Text(None) => ("null-text", Vec::new()),
        Body::Text(Some(text)) => ("text", text.as_bytes().into()),
        Body::Bytes(body) => ("bytes", body.as_bytes().to_vec()),
        Body::Object(body) => ("object", body.as_bytes().to_vec()),
        Body::Map(map) => {
            let table = encode_table(map.iter())?;
            (
                "map",
                gen_field_table(&table)(Vec::new().into())
                    .map_err(failed)?
                    .write,
            )
        }
        Body::Stream(stream) => {
            let array = FieldArray::from(stream.iter().map(encode_value).collect::<Vec<_>>());
            (
                "stream",
                gen_field_array(&array)(Vec::new().into())
                    .map_err(failed)?
                    .write,
            )
        }
    })
}

/// Decodes a body of type `body_type`. Returns `None` for a bytes body or for malformed content.
fn decode_body(body_type: &str, bytes: &[u8]) -> Option<Body> {
    Some(match body_type {
        "empty" if bytes.is_empty() => Body::Empty,
        "null-text" if bytes.is_empty() => Body::Text(None),
        "text" | PLAIN_TEXT => Body::Text(Some(str::from_utf8(bytes).ok()?.into())),
        "object" => Body::Object(ObjectBody::new(bytes.to_vec())),
        "map" => {
            let mut map = MapBody::new();
            for (name, value) in &parse_field_table(bytes).ok()?.1 {
                map.set_unchecked(name.as_str(), decode_body_value(value)?);
            }
            Body::Map(map)
        }
        "stream" => {
            let mut stream = StreamBody::new();
            for value in &parse_field_array(bytes).ok()?.1 {
                stream.push(decode_body_value(value)?);
            }
            Body::Stream(stream)
        }
        _ => return None,
    })
}

fn encode_table<'a>(
    entries: impl Iterator<Item = (&'a str, &'a Value)>,
) -> Result<FieldTable, ProviderError> {
    let mut table = FieldTable::default();
    for (name, value) in entries {
        table.insert(
            short("name of a property or map entry", name)?,
            encode_value(value),
        );
    }
    Ok(table)
}

pub(crate) fn encode_value(value: &Value) -> AMQPValue {
    match value {
        Value::Null => AMQPValue::Void,
        Value::Boolean(value) => AMQPValue::Boolean(*value),
        Value::Byte(value) => AMQPValue::ShortShortInt(*value),
        Value::Short(value) => AMQPValue::ShortInt(*value),
        Value::Char(value) => AMQPValue::ShortUInt(*value),
        Value::Int(value) => AMQPValue::LongInt(*value),
        Value::Long(value) => AMQPValue::LongLongInt(*value),
        Value::Float(value) => AMQPValue::Float(*value),
        Value::Double(value) => AMQPValue::Double(*value),
        Value::String(value) => string(value),
        Value::Bytes(value) => AMQPValue::ByteArray(value.to_vec().into()),
    }
}

/// Converts an item of a map or stream body. Unlike a property, an item can be a `char`.
fn decode_body_value(value: &AMQPValue) -> Option<Value> {
    match value {
        AMQPValue::ShortUInt(unit) => Some(Value::Char(*unit)),
        _ => decode_value(value),
    }
}

/// Converts an AMQP field value. Returns `None` if JMS has no equivalent type.
pub(crate) fn decode_value(value: &AMQPValue) -> Option<Value> {
    Some(match value {
        AMQPValue::Void => Value::Null,
        AMQPValue::Boolean(value) => Value::Boolean(*value),
        AMQPValue::ShortShortInt(value) => Value::Byte(*value),
        AMQPValue::ShortShortUInt(value) => Value::Short((*value).into()),
        AMQPValue::ShortInt(value) => Value::Short(*value),
        AMQPValue::ShortUInt(value) => Value::Int((*value).into()),
        AMQPValue::LongInt(value) => Value::Int(*value),
        AMQPValue::LongUInt(value) => Value::Long((*value).into()),
        AMQPValue::LongLongInt(value) => Value::Long(*value),
        AMQPValue::Timestamp(value) => Value::Long((*value).try_into().ok()?),
        AMQPValue::Float(value) => Value::Float(*value),
        AMQPValue::Double(value) => Value::Double(*value),
        AMQPValue::ShortString(value) => value.as_str().into(),
        AMQPValue::LongString(value) => str::from_utf8(value.as_bytes())
            .map_or_else(|_| value.as_bytes().to_vec().into(), Value::from),
        AMQPValue::ByteArray(value) => value.as_slice().to_vec().into(),
        AMQPValue::DecimalValue(_) | AMQPValue::FieldArray(_) | AMQPValue::FieldTable(_) => {
            return None;
        }
    })
}

fn is_not_finite(value: &Value) -> bool {
    match value {
        Value::Float(number) => !number.is_finite(),
        Value::Double(number) => !number.is_finite(),
        _ => false,
    }
}

pub(crate) fn header<'a>(properties: &'a BasicProperties, name: &str) -> Option<&'a AMQPValue> {
    properties.headers().as_ref()?.inner().get(name)
}

fn number(properties: &BasicProperties, name: &str) -> Option<u64> {
    header(properties, name)?
        .as_long_long_int()?
        .try_into()
        .ok()
}

fn text(property: &Option<ShortString>) -> Option<&str> {
    property.as_ref().map(ShortString::as_str)
}

pub(crate) fn as_text(value: &AMQPValue) -> Option<&str> {
    str::from_utf8(value.as_long_string()?.as_bytes()).ok()
}

pub(crate) fn property<'a>(message: &'a Message, name: &str) -> Option<&'a str> {
    message.properties().get(name)?.as_str()
}

fn string(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

fn millis(time: Timestamp) -> AMQPValue {
    AMQPValue::LongLongInt(time.0.try_into().unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requeues_are_read_from_either_header() {
        for headers in [
            vec![(DELIVERY_COUNT, 3)],
            vec![(ACQUIRED_COUNT, 3)],
            vec![(DELIVERY_COUNT, 1), (ACQUIRED_COUNT, 3)],
        ] {
            let mut table = FieldTable::default();
            for (name, count) in headers {
                table.insert(name.into(), AMQPValue::LongLongInt(count));
            }
            let properties = BasicProperties::default().with_headers(table);
            assert_eq!(requeue_count(&properties), 3);
            assert!(
                decode(Destination::queue("q").unwrap(), &properties, Vec::new())
                    .properties()
                    .is_empty()
            );
        }
    }

    #[test]
    fn malformed_body_is_delivered_as_bytes() {
        for body_type in ["empty", "null-text", "text", "map", "stream", "unknown"] {
            let mut table = FieldTable::default();
            table.insert(BODY_TYPE.into(), string(body_type));
            let properties = BasicProperties::default().with_headers(table);
            let message = decode(Destination::queue("q").unwrap(), &properties, vec![255; 9]);
            assert_eq!(message.body(), &Body::bytes(vec![255; 9]), "{body_type}");
        }
    }

    #[test]
    fn text_of_another_client_stays_bytes_if_it_needs_decoding() {
        let body = |properties: &BasicProperties| {
            let queue = Destination::queue("q").unwrap();
            decode(queue, properties, b"a\0".to_vec()).body().clone()
        };
        let foreign =
            BasicProperties::default().with_content_type("text/plain; charset=UTF-16LE".into());
        assert_eq!(body(&foreign), Body::bytes(b"a\0".to_vec()));

        let mut table = FieldTable::default();
        table.insert(DESTINATION.into(), string("queue://q"));
        let own = foreign.with_headers(table);
        assert_eq!(body(&own), Body::Text(Some("a\0".into())));
    }
}
