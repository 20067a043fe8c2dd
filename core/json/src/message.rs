//! The JSON representation of a message.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::{MapBody, ObjectBody, StreamBody, amqp_sections, set_amqp_sections};
use corriere_core::{Body, DeliveryMode, Message, MessageId, Priority, Timestamp, Value};
use serde::{Deserialize, Serialize};

use super::TypedValue;

/// The JSON representation of a message. Converting a `Message` to this type and back preserves its
/// headers, properties and body.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct MessageData {
    /// The message id (`JMSMessageID`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The unique id of the send. Set only if `id` was preserved from an AMQP client or another
    /// broker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub send_id: Option<String>,
    /// The destination to which the message was sent (`JMSDestination`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destination: Option<String>,
    /// Whether `JMSDeliveryMode` is persistent. Default: `true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub persistent: Option<bool>,
    /// `JMSPriority`, from 0 to 9. Default: 4.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u8>,
    /// The send time (`JMSTimestamp`), in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timestamp: Option<u64>,
    /// The expiry time (`JMSExpiration`), in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiration: Option<u64>,
    /// The correlation id (`JMSCorrelationID`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub correlation_id: Option<String>,
    /// The destination for replies (`JMSReplyTo`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reply_to: Option<String>,
    /// The application-defined message type (`JMSType`).
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "type")]
    pub message_type: Option<String>,
    /// The delivery count (`JMSXDeliveryCount`). Set only on messages that were delivered to a
    /// consumer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delivery_count: Option<u32>,
    /// The message properties.
    #[serde(default)]
    pub properties: BTreeMap<String, TypedValue>,
    /// The body. Default: no body.
    #[serde(default)]
    pub body: BodyData,
    /// The original encoding of a message from an AMQP client, in Base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub amqp_sections: Option<String>,
}

/// A message body, such as `{"text": "hello"}`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum BodyData {
    /// No body.
    #[default]
    Empty,
    /// The text of a `TextMessage`, which can be null.
    Text(Option<String>),
    /// The content of a `BytesMessage`, in Base64.
    Bytes(String),
    /// The entries of a `MapMessage`.
    Map(BTreeMap<String, TypedValue>),
    /// The items of a `StreamMessage`.
    Stream(Vec<TypedValue>),
    /// The serialised object of an `ObjectMessage`, in Base64.
    Object(String),
}

/// The error returned when a [`MessageData`] does not describe a valid message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid message field `{field}`: {reason}")]
pub struct InvalidMessage {
    field: &'static str,
    reason: String,
}

fn invalid<E: ToString>(field: &'static str) -> impl Fn(E) -> InvalidMessage {
    move |error| InvalidMessage {
        field,
        reason: error.to_string(),
    }
}

impl From<&Message> for MessageData {
    fn from(message: &Message) -> Self {
        let headers = message.headers();
        let entry = |(name, value): (&str, &Value)| (name.to_owned(), TypedValue(value.clone()));
        Self {
            id: headers.jms_message_id(),
            send_id: match (&headers.preserved_id, &headers.message_id) {
                (Some(_), Some(id)) => Some(id.to_string()),
                _ => None,
            },
            amqp_sections: amqp_sections(message).map(|sections| BASE64_STANDARD.encode(sections)),
            destination: headers.destination.as_ref().map(ToString::to_string),
            persistent: Some(headers.is_persistent()),
            priority: Some(headers.priority.level()),
            timestamp: Some(headers.timestamp.0).filter(|time| *time > 0),
            expiration: headers.expiration.map(|time| time.0),
            correlation_id: headers.correlation_id.as_deref().map(str::to_owned),
            reply_to: headers.reply_to.as_ref().map(ToString::to_string),
            message_type: headers.message_type.as_deref().map(str::to_owned),
            delivery_count: Some(headers.delivery_count).filter(|count| *count > 0),
            properties: message.properties().iter().map(entry).collect(),
            body: match message.body() {
                Body::Empty => BodyData::Empty,
                Body::Text(text) => BodyData::Text(text.as_deref().map(str::to_owned)),
                Body::Bytes(body) => BodyData::Bytes(BASE64_STANDARD.encode(body.as_bytes())),
                Body::Map(body) => BodyData::Map(body.iter().map(entry).collect()),
                Body::Stream(body) => {
                    BodyData::Stream(body.iter().cloned().map(TypedValue).collect())
                }
                Body::Object(body) => BodyData::Object(BASE64_STANDARD.encode(body.as_bytes())),
            },
        }
    }
}

impl TryFrom<MessageData> for Message {
    type Error = InvalidMessage;

    fn try_from(data: MessageData) -> Result<Self, InvalidMessage> {
        let mut message = Self::new(data.body.try_into()?);
        let sections = data
            .amqp_sections
            .map(|text| BASE64_STANDARD.decode(text))
            .transpose();
        set_amqp_sections(
            &mut message,
            sections.map_err(invalid("amqp_sections"))?.map(Into::into),
        );
        let (message_id, preserved_id) = match data.send_id {
            Some(send_id) => (
                Some(parse_id(&send_id, "send_id")?),
                data.id.map(Into::into),
            ),
            None => (data.id.map(|id| parse_id(&id, "id")).transpose()?, None),
        };
        let headers = message.headers_mut();
        headers.message_id = message_id;
        headers.preserved_id = preserved_id;
        headers.destination = data
            .destination
            .map(|it| it.parse())
            .transpose()
            .map_err(invalid("destination"))?;
        headers.delivery_mode = match data.persistent {
            Some(false) => DeliveryMode::NonPersistent,
            _ => DeliveryMode::Persistent,
        };
        headers.priority = data
            .priority
            .map_or(Ok(Priority::default()), Priority::new)
            .map_err(invalid("priority"))?;
        headers.timestamp = Timestamp(data.timestamp.unwrap_or(0));
        headers.expiration = data.expiration.map(Timestamp);
        headers.correlation_id = data.correlation_id.map(Into::into);
        headers.reply_to = data
            .reply_to
            .map(|it| it.parse())
            .transpose()
            .map_err(invalid("reply_to"))?;
        headers.message_type = data.message_type.map(Into::into);
        headers.delivery_count = data.delivery_count.unwrap_or(0);

        // An exported message can have property names that only a wire protocol allows.
        for (name, value) in data.properties {
            message
                .properties_mut_unchecked()
                .set_unchecked(name, value.0);
        }
        Ok(message)
    }
}

/// Parses a message id. The `ID:` prefix is optional, because a Java client can configure another
/// prefix.
fn parse_id(text: &str, field: &'static str) -> Result<MessageId, InvalidMessage> {
    let parts = text
        .rsplit_once(':')
        .and_then(|(producer, number)| Some((producer, number.parse().ok()?)));
    let (producer, sequence) = parts
        .ok_or("expected `<producer>:<sequence>`")
        .map_err(invalid(field))?;
    Ok(MessageId::new(producer.into(), sequence))
}

impl TryFrom<BodyData> for Body {
    type Error = InvalidMessage;

    fn try_from(data: BodyData) -> Result<Self, InvalidMessage> {
        let decode = |text: String| {
            BASE64_STANDARD
                .decode(text)
                .map_err(|error| invalid("body")(format!("expected Base64: {error}")))
        };
        Ok(match data {
            BodyData::Empty => Self::Empty,
            BodyData::Text(text) => Self::Text(text.map(Into::into)),
            BodyData::Bytes(text) => Self::bytes(decode(text)?),
            BodyData::Object(text) => Self::Object(ObjectBody::new(decode(text)?)),
            BodyData::Map(entries) => {
                let mut body = MapBody::new();
                for (name, value) in entries {
                    body.set_unchecked(name, value.0);
                }
                Self::Map(body)
            }
            BodyData::Stream(items) => {
                let mut body = StreamBody::new();
                for item in items {
                    body.push(item.0);
                }
                Self::Stream(body)
            }
        })
    }
}
