//! The JMS message model: headers, typed properties and five body types (Jakarta Messaging 3.1, chapter 3).

mod body;
mod convert;
mod data;
mod entries;
mod error;
mod headers;
mod map;
#[doc(hidden)]
pub mod modified_utf8;
mod properties;
mod property_name;
mod stream;
mod value;

use std::sync::Arc;

use ::bytes::Bytes;

pub use body::{Body, ObjectBody};
pub use convert::FromValue;
pub use data::{BytesBody, BytesReader, BytesWriter};
pub use error::MessageError;
pub use headers::{DeliveryMode, Headers, Priority};
pub use map::MapBody;
pub use properties::Properties;
pub use stream::{StreamBody, StreamReader};
pub use value::Value;

pub(crate) const DELIVERY_COUNT: &str = "JMSXDeliveryCount";
/// Name of the string property that assigns a message to a message group. A queue delivers all messages of a
/// group to the same consumer, in order.
pub const GROUP_ID: &str = "JMSXGroupID";
/// Name of the `int` property that holds a message's sequence number within its group. A negative value
/// closes the group.
pub const GROUP_SEQUENCE: &str = "JMSXGroupSeq";
/// Name of the boolean property that tells a consumer it has been assigned a message group. The broker sets
/// it on the first message that the consumer receives from that group.
pub const GROUP_FIRST: &str = "JMSXGroupFirstForConsumer";
/// Name of the boolean property with which a publisher makes a message the retained message of its topic. An
/// empty body deletes the topic's retained message instead.
pub const RETAIN: &str = "ActiveMQ.Retain";
/// Name of the boolean property that replaces [`RETAIN`] when the broker replays the message to a retroactive
/// consumer.
pub const RETAINED: &str = "ActiveMQ.Retained";
/// Name of the `long` property that holds `JMSDeliveryTime`, in milliseconds since 1970. The broker does not
/// deliver the message before that time.
pub const DELIVERY_TIME: &str = "_AMQ_SCHED_DELIVERY";
/// Name of the string property that holds an application's id for duplicate detection. The broker drops a
/// message if its destination has recently received the same id.
pub const DUPLICATE_ID: &str = "_AMQ_DUPL_ID";
/// The property that takes the place of [`DUPLICATE_ID`] in a [bridged](Message::is_bridged) message. It has no
/// effect on a copy that an application sends.
pub const BRIDGE_DUPLICATE_ID: &str = "bridgeDuplicateId";
/// The property in which a bridge records the [original id](Message::original_id) of a message.
pub const BRIDGE_ORIGINAL_ID: &str = "bridgeOriginalMessageId";
/// The property that keeps a [bridged](Message::is_bridged) message of a virtual topic out of the topic's consumer
/// queues. A bridge sets it if it forwards those queues separately.
pub const BRIDGE_SUBSCRIBERS_ONLY: &str = "bridgeSubscribersOnly";
/// The text that identifies the connection ids, and therefore the message ids, of a bridge between brokers.
pub const BRIDGE_MARKER: &str = "~bridge~";

/// A JMS message. Cloning is cheap because the body and properties are copy-on-write.
///
/// The body and properties of a received message are read-only until cleared with [`Message::clear_body`] and
/// [`Message::clear_properties`] (Jakarta Messaging 3.1, section 3.10). Sending copies the message, so the
/// sender can modify and reuse it. Equality ignores the read-only state.
///
/// ```
/// # use corriere_core::Message;
/// # fn main() -> Result<(), corriere_core::MessageError> {
/// let mut message = Message::text("one espresso");
/// message.set_property("table", 7)?;
///
/// let received = message.received(1);
/// assert_eq!(received.as_text()?, Some("one espresso"));
/// assert_eq!(received.property::<i64>("table")?, Some(7));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Message {
    headers: Headers,
    properties: Properties,
    body: Body,
    body_is_read_only: bool,
    properties_are_read_only: bool,
}

impl Message {
    /// Creates a message with the given body, default headers and no properties.
    #[must_use]
    pub fn new(body: Body) -> Self {
        Self {
            headers: Headers::default(),
            properties: Properties::default(),
            body,
            body_is_read_only: false,
            properties_are_read_only: false,
        }
    }

    /// Creates a text message.
    #[must_use]
    pub fn text(text: impl Into<String>) -> Self {
        Self::new(Body::text(text))
    }

    /// Creates a bytes message.
    #[must_use]
    pub fn bytes(bytes: impl Into<Bytes>) -> Self {
        Self::new(Body::bytes(bytes))
    }

    /// Creates a map message.
    #[must_use]
    pub fn map(body: MapBody) -> Self {
        Self::new(Body::Map(body))
    }

    /// Creates a stream message.
    #[must_use]
    pub fn stream(body: StreamBody) -> Self {
        Self::new(Body::Stream(body))
    }

    /// Creates an object message from serialised bytes. The media type and the type name are stored in the
    /// `content_type` and `_type` properties.
    #[must_use]
    pub fn object(bytes: impl Into<Bytes>, content_type: &str, type_name: &str) -> Self {
        let mut message = Self::new(Body::Object(ObjectBody::new(bytes)));
        message.properties.set_unchecked(Properties::CONTENT_TYPE, content_type.into());
        message.properties.set_unchecked(Properties::TYPE_NAME, type_name.into());
        message
    }

    /// Returns the headers.
    #[must_use]
    pub fn headers(&self) -> &Headers {
        &self.headers
    }

    /// Returns a mutable reference to the headers. Provider-assigned headers are overwritten when the message
    /// is sent.
    pub fn headers_mut(&mut self) -> &mut Headers {
        &mut self.headers
    }

    /// Returns the properties.
    #[must_use]
    pub fn properties(&self) -> &Properties {
        &self.properties
    }

    /// Returns the properties mutably, bypassing the read-only check.
    ///
    /// Intended for providers. Applications should use [`Message::set_property`].
    pub fn properties_mut_unchecked(&mut self) -> &mut Properties {
        &mut self.properties
    }

    /// Sets a property, replacing any previous value.
    ///
    /// # Errors
    /// Fails if the properties are read-only, the name is invalid or the value's type is not allowed.
    pub fn set_property(&mut self, name: &str, value: impl Into<Value>) -> Result<&mut Self, MessageError> {
        if self.properties_are_read_only {
            return Err(MessageError::NotWriteable { part: "properties" });
        }
        self.properties.set(name, value.into())?;
        Ok(self)
    }

    /// Reads a property as `T`, using the [`FromValue`] conversions. Returns `None` if the property is
    /// missing or null. To distinguish a null property from a missing property, read it as [`Value`] or
    /// `Option<_>`.
    ///
    /// Reading `JMSXDeliveryCount` normally returns the current delivery count. For a dead-lettered message,
    /// it returns the number of deliveries that failed before the message was dead-lettered.
    ///
    /// # Errors
    /// See [`FromValue::from_value`].
    pub fn property<T: FromValue>(&self, name: &str) -> Result<Option<T>, MessageError> {
        if name == DELIVERY_COUNT && self.headers.delivery_count > 0 && self.properties.get(name).is_none() {
            let count = Value::Int(i32::try_from(self.headers.delivery_count).unwrap_or(i32::MAX));
            return convert::read_named(Some(&count), "property", name);
        }
        self.properties.read(name)
    }

    /// Returns the message's group ([`GROUP_ID`]), if it has one.
    #[must_use]
    pub fn group_id(&self) -> Option<&str> {
        if let Value::String(id) = self.properties.get(GROUP_ID)? { Some(id) } else { None }
    }

    /// Returns `true` if a bridge forwarded the message from another broker.
    #[must_use]
    pub fn is_bridged(&self) -> bool {
        self.properties().get(BRIDGE_DUPLICATE_ID).is_some()
            && self.headers().message_id.as_ref().is_some_and(|id| id.producer.contains(BRIDGE_MARKER))
    }

    /// Returns the id that the producer assigned, or `None` if the message has no id. Unlike `JMSMessageID`, this
    /// id does not change when a bridge forwards the message, so it identifies duplicates in a network of brokers.
    #[must_use]
    pub fn original_id(&self) -> Option<String> {
        match self.properties().get(BRIDGE_ORIGINAL_ID).and_then(Value::as_str) {
            Some(id) if self.is_bridged() => Some(id.to_owned()),
            _ => self.headers().message_id.as_ref().map(ToString::to_string),
        }
    }

    /// Returns the body.
    #[must_use]
    pub fn body(&self) -> &Body {
        &self.body
    }

    /// Returns the body mutably.
    ///
    /// # Errors
    /// Returns [`MessageError::NotWriteable`] if the body is read-only.
    pub fn body_mut(&mut self) -> Result<&mut Body, MessageError> {
        if self.body_is_read_only {
            return Err(MessageError::NotWriteable { part: "body" });
        }
        Ok(&mut self.body)
    }

    /// Returns the text of a text message, or `None` if the text is null.
    ///
    /// # Errors
    /// Returns [`MessageError::Format`] if this is not a text message.
    pub fn as_text(&self) -> Result<Option<&str>, MessageError> {
        match &self.body {
            Body::Text(text) => Ok(text.as_deref()),
            other => Err(other.type_mismatch("text")),
        }
    }

    /// Returns the body of a bytes message.
    ///
    /// # Errors
    /// Returns [`MessageError::Format`] if this is not a bytes message.
    pub fn as_bytes(&self) -> Result<&BytesBody, MessageError> {
        match &self.body {
            Body::Bytes(body) => Ok(body),
            other => Err(other.type_mismatch("bytes")),
        }
    }

    /// Returns the body of a map message.
    ///
    /// # Errors
    /// Returns [`MessageError::Format`] if this is not a map message.
    pub fn as_map(&self) -> Result<&MapBody, MessageError> {
        match &self.body {
            Body::Map(body) => Ok(body),
            other => Err(other.type_mismatch("map")),
        }
    }

    /// Returns the body of a stream message.
    ///
    /// # Errors
    /// Returns [`MessageError::Format`] if this is not a stream message.
    pub fn as_stream(&self) -> Result<&StreamBody, MessageError> {
        match &self.body {
            Body::Stream(body) => Ok(body),
            other => Err(other.type_mismatch("stream")),
        }
    }

    /// Returns the body of an object message.
    ///
    /// # Errors
    /// Returns [`MessageError::Format`] if this is not an object message.
    pub fn as_object(&self) -> Result<&ObjectBody, MessageError> {
        match &self.body {
            Body::Object(body) => Ok(body),
            other => Err(other.type_mismatch("object")),
        }
    }

    /// Clears the body and makes it writable. Headers and properties are unchanged.
    pub fn clear_body(&mut self) {
        self.body.clear();
        self.body_is_read_only = false;
    }

    /// Removes all properties and clears their read-only flag, so that new properties can be set. The headers
    /// and body are unchanged.
    pub fn clear_properties(&mut self) {
        self.properties = Properties::default();
        self.properties_are_read_only = false;
    }

    /// Prepares the message for a consumer: makes it read-only and sets its 1-based delivery count.
    #[must_use]
    pub fn received(mut self, delivery_count: u32) -> Self {
        self.mark_received(delivery_count);
        self
    }

    pub(crate) fn mark_received(&mut self, delivery_count: u32) {
        self.headers.delivery_count = delivery_count;
        self.body_is_read_only = true;
        self.properties_are_read_only = true;
    }

    /// Returns the destination from which this message was dead-lettered, as recorded in `dlqOriginalDestination`.
    #[must_use]
    pub fn original_destination(&self) -> Option<crate::Destination> {
        let Value::String(name) = self.properties.get("dlqOriginalDestination")? else { return None };
        crate::Destination::parse(name, crate::DestinationKind::Queue).ok()
    }

    /// Returns the estimated memory usage in bytes, in constant time.
    #[must_use]
    pub fn size(&self) -> usize {
        /// Estimated fixed overhead per message: the `Message` struct and its header strings.
        const OVERHEAD_BYTES: usize = 256;
        let text = |text: &Option<Arc<str>>| text.as_deref().map_or(0, str::len);
        OVERHEAD_BYTES
            + text(&self.headers.correlation_id)
            + text(&self.headers.message_type)
            + self.properties.size()
            + self.body.size()
    }
}

impl PartialEq for Message {
    fn eq(&self, other: &Self) -> bool {
        self.headers == other.headers && self.properties == other.properties && self.body == other.body
    }
}

impl Eq for Message {}

#[cfg(test)]
mod tests;
