//! Converts between `PUBLISH` packets and messages.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write;
use std::num::{NonZeroU16, NonZeroU32};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use bytestring::ByteString;
use corriere_broker_net::mapping::{
    MAX_HEADERS, content_type, encode_body, property_text, visible_properties,
};
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::{GROUP_ID, RETAIN, RETAINED};
use corriere_core::provider::MAILBOX_STATE_KEY;
use corriere_core::{Body, DeliveryMode, Destination, Message, Properties, Timestamp, Value};
use rmqtt_codec::types::Publish;
use rmqtt_codec::v5::{PublishProperties, QoS, UserProperties};

use crate::error::{Code, Error, Result};
use crate::topic;

/// The number of topic aliases that a client may define.
pub(crate) const MAX_ALIASES: u16 = 16;

/// ActiveMQ's property for the quality of service with which a message was published.
const QOS: &str = "ActiveMQ.MQTT.QoS";
const CLIENT_ID: &str = "mqttClientId";
const USER_ID: &str = "JMSXUserID";
/// The user properties, each name and value as `LENGTH:TEXT`. Set only if the JMS properties, which
/// are unique and sorted, cannot reproduce them.
const USER_PROPERTIES: &str = "mqttUserProperties";
/// The start of a correlation id that holds binary data in hexadecimal.
const BINARY_PREFIX: &str = "ID:MQTT_BINARY:";

/// Converts the packets of one client.
#[derive(Debug)]
pub(crate) struct Publisher {
    client_id: Arc<str>,
    aliases: BTreeMap<NonZeroU16, Destination>,
    /// The last topic and the last basic properties. Most clients repeat them.
    recent_topic: Option<(String, Destination)>,
    recent_properties: Option<(QoS, Properties)>,
}

impl Publisher {
    pub(crate) fn new(client_id: Arc<str>) -> Self {
        Self {
            client_id,
            aliases: BTreeMap::new(),
            recent_topic: None,
            recent_properties: None,
        }
    }

    /// Builds the message. It shares no memory with the packet, which would keep a read buffer
    /// alive.
    pub(crate) fn decode(&mut self, publish: &Publish, now: Timestamp) -> Result<Message> {
        // A packet defines its alias even if its payload is refused.
        let destination = self.topic_of(publish)?;
        let properties = publish.properties.as_ref();
        let body = if properties.is_some_and(|it| it.is_utf8_payload) {
            let Ok(text) = str::from_utf8(&publish.payload) else {
                return Err(Error::new(
                    Code::InvalidPayload,
                    "the payload is marked as UTF-8, but is not",
                ));
            };
            Body::Text(Some(text.into()))
        } else {
            Body::bytes(Bytes::copy_from_slice(&publish.payload))
        };
        let mut message = Message::new(body);
        *message.properties_mut_unchecked() = self.basic_properties(publish.qos);
        if publish.retain {
            message
                .properties_mut_unchecked()
                .set_unchecked(RETAIN, Value::Boolean(true));
        }

        let headers = message.headers_mut();
        headers.destination = Some(destination);
        headers.timestamp = now;
        if publish.qos == QoS::AtMostOnce {
            headers.delivery_mode = DeliveryMode::NonPersistent;
        }

        if let Some(properties) = properties {
            decode_properties(properties, &mut message)?;
        }
        Ok(message)
    }

    fn basic_properties(&mut self, qos: QoS) -> Properties {
        if let Some((recent, properties)) = &self.recent_properties
            && *recent == qos
        {
            return properties.clone();
        }
        let mut properties = Properties::default();
        properties.set_unchecked(QOS, Value::Int(qos.value().into()));
        properties.set_unchecked(CLIENT_ID, Value::String(Arc::clone(&self.client_id)));
        self.recent_properties = Some((qos, properties.clone()));
        properties
    }

    pub(crate) fn topic_of(&mut self, publish: &Publish) -> Result<Destination> {
        let name: &str = &publish.topic;
        if let Some(alias) = publish.properties.as_ref().and_then(|it| it.topic_alias) {
            if alias.get() > MAX_ALIASES {
                return Err(Error::new(
                    Code::InvalidAlias,
                    format!("topic alias {alias} exceeds {MAX_ALIASES}"),
                ));
            }
            if !name.is_empty() {
                // If the name is refused, the alias must not keep naming its earlier topic.
                self.aliases.remove(&alias);
                self.aliases.insert(alias, topic::parse_name(name)?);
            }
            let unknown = || {
                Error::new(
                    Code::ProtocolError,
                    format!("topic alias {alias} is not defined"),
                )
            };
            return self.aliases.get(&alias).cloned().ok_or_else(unknown);
        }
        if let Some((recent, destination)) = &self.recent_topic
            && recent == name
        {
            return Ok(destination.clone());
        }
        let destination = topic::parse_name(name)?;
        self.recent_topic = Some((name.to_owned(), destination.clone()));
        Ok(destination)
    }
}

fn decode_properties(properties: &PublishProperties, message: &mut Message) -> Result {
    if !properties.subscription_ids.is_empty() {
        return Err(Error::new(
            Code::ProtocolError,
            "only a server may send a subscription identifier",
        ));
    }

    let headers = message.headers_mut();
    if let Some(seconds) = properties.message_expiry_interval
        && seconds != NonZeroU32::MAX
    {
        headers.expiration = Some(
            headers
                .timestamp
                .saturating_add(Duration::from_secs(seconds.get().into())),
        );
    }

    if let Some(name) = &properties.response_topic {
        headers.reply_to = Some(topic::parse_name(name)?);
    }
    headers.correlation_id = properties.correlation_data.as_deref().map(correlation_id);
    if let Some(media_type) = &properties.content_type {
        message
            .properties_mut_unchecked()
            .set_unchecked(Properties::CONTENT_TYPE, text(media_type)?.into());
    }

    decode_user_properties(
        &properties.user_properties,
        message.properties_mut_unchecked(),
    )
}

fn decode_user_properties(
    pairs: &[(ByteString, ByteString)],
    properties: &mut Properties,
) -> Result {
    if pairs.len() > MAX_HEADERS {
        return Err(Error::new(
            Code::PacketTooLarge,
            format!("more than {MAX_HEADERS} user properties"),
        ));
    }

    let (mut is_exact, mut previous) = (true, "");
    for (name, value) in pairs {
        let (name, value) = (text(name)?, text(value)?);
        is_exact &= previous < name && !is_reserved(name);
        previous = name;
        if !is_reserved(name) {
            properties.set_unchecked(name, value.into());
        }
    }

    if !is_exact {
        let mut list = String::new();
        for (name, value) in pairs {
            let _ = write!(list, "{}:{name}{}:{value}", name.len(), value.len());
        }
        properties.set_unchecked(USER_PROPERTIES, list.into());
    }
    Ok(())
}

/// Rejects the null character, which would make subscribers close their connections.
fn text(text: &str) -> Result<&str> {
    if text.contains('\0') {
        return Err(Error::new(
            Code::MalformedPacket,
            "a property contains a null character",
        ));
    }
    Ok(text)
}

/// Returns whether the JMS property `name` is kept apart from the user property of that name.
fn is_reserved(name: &str) -> bool {
    let is_own = matches!(
        name,
        "" | CLIENT_ID
            | USER_PROPERTIES
            | MAILBOX_STATE_KEY
            | Properties::CONTENT_TYPE
            | "content-type"
    );
    let has_prefix = [
        "JMS",
        "ActiveMQ.",
        "AMQ_SCHEDULE",
        "_AMQ_SCHED",
        "bridge",
        "$corriere.",
    ]
    .into_iter()
    .any(|it| name.starts_with(it));
    is_own || (has_prefix && name != GROUP_ID) || name.trim().eq_ignore_ascii_case(USER_ID)
}

fn correlation_id(data: &[u8]) -> Arc<str> {
    if let Ok(text) = str::from_utf8(data)
        && !text.is_empty()
        && !text.starts_with(BINARY_PREFIX)
        && !text.contains(char::is_control)
    {
        return text.into();
    }
    format!("{BINARY_PREFIX}{}", hex::encode_upper(data)).into()
}

/// The inverse of [`correlation_id`].
fn correlation_data(id: &str) -> Bytes {
    if let Some(digits) = id.strip_prefix(BINARY_PREFIX)
        && let Ok(data) = hex::decode(digits)
    {
        return data.into();
    }
    Bytes::copy_from_slice(id.as_bytes())
}

/// Returns the highest quality of service with which `message` can be delivered.
pub(crate) fn qos_of(message: &Message) -> QoS {
    match message.property::<i32>(QOS) {
        Ok(Some(0)) => QoS::AtMostOnce,
        Ok(Some(1)) => QoS::AtLeastOnce,
        Ok(Some(2)) => QoS::ExactlyOnce,
        _ if message.headers().is_persistent() => QoS::ExactlyOnce,
        _ => QoS::AtMostOnce,
    }
}

/// Returns whether `message` is a retained message that is being sent because of a new
/// subscription.
pub(crate) fn is_replayed(message: &Message) -> bool {
    matches!(message.property::<bool>(RETAINED), Ok(Some(true)))
}

pub(crate) fn was_published_to_retain(message: &Message) -> bool {
    matches!(message.property::<bool>(RETAIN), Ok(Some(true)))
}

pub(crate) fn is_from(message: &Message, client_id: &str, user: Option<&str>) -> bool {
    let property = |name: &str| message.properties().get(name).and_then(Value::as_str);
    // On a broker with users, the account of an anonymous client has a name, but its messages have
    // none.
    let sender = property(USER_ID).unwrap_or("anonymous");
    property(CLIENT_ID) == Some(client_id) && sender == user.unwrap_or("anonymous")
}

/// Returns a `PUBLISH` for `message` without flags, packet id or properties.
pub(crate) fn encode(message: &Message) -> Publish {
    let payload = match message.body() {
        Body::Bytes(body) => body.as_bytes().clone(),
        other => Bytes::from(encode_body(other).1.into_owned()),
    };
    Publish {
        dup: false,
        retain: false,
        qos: QoS::AtMostOnce,
        topic: message
            .headers()
            .destination
            .as_ref()
            .map_or_default(topic::name_of)
            .into(),
        packet_id: None,
        payload,
        properties: None,
    }
}

pub(crate) fn encode_properties(message: &Message, now: Timestamp) -> PublishProperties {
    let headers = message.headers();
    let mut correlation = headers.correlation_id.as_deref().map(correlation_data);
    if correlation.is_none()
        && headers.reply_to.is_some()
        && message.properties().get(QOS).is_none()
    {
        // A JMS requester expects its message id back, which a device cannot see otherwise.
        correlation = headers.jms_message_id().map(Bytes::from);
    }

    let message_expiry_interval = headers.expiration.map(|expiration| {
        let seconds =
            u32::try_from(expiration.0.saturating_sub(now.0).div_ceil(1_000)).unwrap_or(u32::MAX);
        NonZeroU32::new(seconds).unwrap_or(NonZeroU32::MIN)
    });
    PublishProperties {
        correlation_data: correlation,
        message_expiry_interval,
        content_type: content_type(message)
            .and_then(|it| text(it).ok())
            .map(ByteString::from),
        user_properties: encode_user_properties(message),
        is_utf8_payload: matches!(
            message.body(),
            Body::Text(_) | Body::Map(_) | Body::Stream(_)
        ),
        response_topic: headers
            .reply_to
            .as_ref()
            .map(|it| topic::name_of(it).into()),
        ..PublishProperties::default()
    }
}

fn encode_user_properties(message: &Message) -> UserProperties {
    let mut pairs = UserProperties::new();
    let mut add = |name: &str, value: &str| {
        if text(name).is_ok() && text(value).is_ok() {
            pairs.push((name.into(), value.into()));
        }
    };
    let mut sent = Vec::new();
    let mut list = message
        .properties()
        .get(USER_PROPERTIES)
        .and_then(Value::as_str)
        .unwrap_or_default();
    while let Some((name, rest)) = split_counted(list)
        && let Some((value, rest)) = split_counted(rest)
    {
        sent.push((name, value));
        list = rest;
    }

    // The sender's order and repetitions apply only to the properties that nobody has changed or
    // removed since.
    let last_values: HashMap<&str, &str> = sent.iter().copied().collect();
    let is_unchanged = |name: &str| match (last_values.get(name), message.properties().get(name)) {
        (Some(before), Some(now)) => now.as_str() == Some(*before),
        _ => false,
    };
    for (name, value) in sent {
        if is_reserved(name) || is_unchanged(name) {
            add(name, value);
        }
    }

    for (name, value) in visible_properties(message) {
        if !is_reserved(name) && !is_unchanged(name) {
            add(name, &property_text(value));
        }
    }
    pairs
}

/// Splits a `LENGTH:TEXT` off `list`.
fn split_counted(list: &str) -> Option<(&str, &str)> {
    let (length, rest) = list.split_once(':')?;
    rest.split_at_checked(length.parse().ok()?)
}

/// Returns a hash that recognises a redelivery of `message`. Sessions store it, so it must not
/// change.
pub(crate) fn fingerprint(message: &Message) -> u64 {
    let headers = message.headers();
    let (producer, sequence) = headers
        .message_id
        .as_ref()
        .map_or(("", 0), |id| (&*id.producer, id.sequence));
    // The members of a composite send have the same id.
    let topic = headers.destination.as_ref().map_or("", Destination::name);
    // FNV-1a.
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in producer
        .bytes()
        .chain(sequence.to_be_bytes())
        .chain(topic.bytes())
    {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    hash
}
