//! Replies returned by handlers.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::message::{GROUP_ID, group_of_key};
use corriere_core::{DeliveryMode, Message, MessageError, Priority, SendOptions, Value};
use corriere_templates::{DestinationRef, MessageConverter};
use serde::Serialize;

use super::empty_reply::{ReplyKind, kind_of};
use super::{ListenerError, returned};

/// A reply with its own destination, quality of service, properties or headers, like Spring's `JmsResponse`.
///
/// The destination is chosen in this order of precedence: [`Reply::to`], the request's `JMSReplyTo`, and the
/// listener's `send_to`.
///
/// By default, the reply's correlation id is copied from the request. If the request has no correlation id,
/// its message id is used instead.
///
/// ```
/// use corriere::listener::{Reply, secs};
///
/// fn main() {
///     let reply = Reply::new("packed").to("shipping.express").priority(8).time_to_live(secs(60));
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Reply<T> {
    value: T,
    destination: Option<DestinationRef>,
    options: SendOptions,
    /// The requested priority, which is validated when the reply is converted.
    priority: Option<u8>,
    properties: Vec<(String, Value)>,
    correlation_id: Option<Arc<str>>,
    message_type: Option<Arc<str>>,
}

impl<T> Reply<T> {
    /// Creates a reply with the given payload.
    #[must_use]
    pub fn new(value: T) -> Self {
        Self {
            value,
            destination: None,
            options: SendOptions::default(),
            priority: None,
            properties: Vec::new(),
            correlation_id: None,
            message_type: None,
        }
    }

    /// Sends the reply to `destination`, even if the request has a `JMSReplyTo`. If `destination` is a name that
    /// cannot be resolved, the request is dead-lettered.
    #[must_use]
    pub fn to(mut self, destination: impl Into<DestinationRef>) -> Self {
        self.destination = Some(destination.into());
        self
    }

    /// Sets whether the reply survives a broker restart.
    #[must_use]
    pub fn delivery_mode(mut self, mode: DeliveryMode) -> Self {
        self.options.delivery_mode = Some(mode);
        self
    }

    /// Sets the reply's priority, from 0 (lowest) to 9 (highest). A value above 9 is invalid and causes the
    /// request message to be dead-lettered.
    #[must_use]
    pub fn priority(mut self, level: u8) -> Self {
        self.priority = Some(level);
        self
    }

    /// Sets the reply's time to live. Zero means that the reply never expires.
    #[must_use]
    pub fn time_to_live(mut self, time_to_live: Duration) -> Self {
        self.options.time_to_live = Some(time_to_live);
        self
    }

    /// Adds a property to the reply. If the name or value is invalid, the handler invocation fails. Only Corriere and
    /// ActiveMQ require the name to be a JMS identifier.
    #[must_use]
    pub fn property(mut self, name: impl Into<String>, value: impl Into<Value>) -> Self {
        self.properties.push((name.into(), value.into()));
        self
    }

    /// Sets the reply's message group. Default: the group of the input, unless the reply answers a request or the
    /// listener sets `inherit_group = false`.
    #[must_use]
    pub fn group(self, id: impl AsRef<str>) -> Self {
        self.property(GROUP_ID, id.as_ref())
    }

    /// Sets the key of a Kafka record, which can be any bytes. It is the reply's [group](Self::group) on every broker.
    #[must_use]
    pub fn key(self, key: impl AsRef<[u8]>) -> Self {
        self.group(group_of_key(key.as_ref()))
    }

    /// Sets `JMSCorrelationID`, overriding the value taken from the request.
    #[must_use]
    pub fn correlation_id(mut self, correlation_id: impl AsRef<str>) -> Self {
        self.correlation_id = Some(correlation_id.as_ref().into());
        self
    }

    /// Sets the reply's `JMSType` header.
    #[must_use]
    pub fn message_type(mut self, message_type: impl AsRef<str>) -> Self {
        self.message_type = Some(message_type.as_ref().into());
        self
    }

    /// Returns a reference to the payload.
    #[must_use]
    pub fn value(&self) -> &T {
        &self.value
    }

    /// Consumes the reply and returns the payload.
    #[must_use]
    pub fn into_value(self) -> T {
        self.value
    }
}

/// Valid reply types of a `#[jms_listener]` function: any [`Serialize`] type, [`Reply`], [`Message`], or an
/// `Option` of one of these. `()` and `None` send no reply.
///
/// The reply itself must not be a `Result`. If a handler returns a nested `Result`, the invocation fails at
/// run time.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a valid reply type for a `#[jms_listener]` function",
    label = "expected `()` or a reply",
    note = "a reply is any type with `#[derive(serde::Serialize)]`, an `Option` of it, or `Reply<T>`"
)]
pub trait IntoReply<Kind> {
    /// Converts the value into a reply message. Returns `None` if there is no reply to send.
    ///
    /// # Errors
    /// Fails if the value cannot be converted to a message. The request is then dead-lettered, because a
    /// retry would fail in the same way.
    fn into_reply(
        self,
        converter: &dyn MessageConverter,
    ) -> Result<Option<Box<OutgoingReply>>, ListenerError>;
}

#[diagnostic::do_not_recommend]
impl<T: Serialize> IntoReply<returned::Value> for T {
    fn into_reply(
        self,
        converter: &dyn MessageConverter,
    ) -> Result<Option<Box<OutgoingReply>>, ListenerError> {
        match kind_of(&self) {
            ReplyKind::Empty => Ok(None),
            ReplyKind::Value => {
                converter.encode(&self).map_err(ListenerError::of_conversion)?.into_reply(converter)
            }
            // The macro cannot detect a nested `Result`, whose error must not be sent as a reply.
            ReplyKind::Result => Err(ListenerError::redeliver(
                "listener returned a nested `Result`, whose errors would be sent as replies; flatten \
                 it, or wrap it in `Reply` to send it as a value",
            )),
        }
    }
}

impl<T: Serialize> IntoReply<returned::Decorated> for Reply<T> {
    fn into_reply(
        self,
        converter: &dyn MessageConverter,
    ) -> Result<Option<Box<OutgoingReply>>, ListenerError> {
        let mut message = converter.encode(&self.value).map_err(ListenerError::of_conversion)?;
        let mut non_jms_property = None;
        for (name, value) in self.properties {
            if let Err(error) = message.set_property(&name, value.clone()) {
                message.set_header(&name, value).map_err(ListenerError::dead_letter)?;
                non_jms_property = Some(Box::new(error));
            }
        }
        let headers = message.headers_mut();
        headers.correlation_id = self.correlation_id.or_else(|| headers.correlation_id.take());
        headers.message_type = self.message_type.or_else(|| headers.message_type.take());
        let priority = self.priority.map(Priority::new).transpose().map_err(ListenerError::dead_letter)?;
        let options = self.options.with_priority(priority);
        Ok(Some(Box::new(OutgoingReply {
            message,
            destination: self.destination,
            options,
            non_jms_property,
        })))
    }
}

impl IntoReply<returned::Decorated> for Message {
    fn into_reply(
        self,
        _converter: &dyn MessageConverter,
    ) -> Result<Option<Box<OutgoingReply>>, ListenerError> {
        Ok(Some(Box::new(self.into())))
    }
}

impl<T: IntoReply<returned::Decorated>> IntoReply<returned::Decorated> for Option<T> {
    fn into_reply(
        self,
        converter: &dyn MessageConverter,
    ) -> Result<Option<Box<OutgoingReply>>, ListenerError> {
        self.map_or(Ok(None), |reply| reply.into_reply(converter))
    }
}

/// A converted reply that the container has not sent yet.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct OutgoingReply {
    /// The message to send.
    pub message: Message,
    /// The destination that the handler chose. It overrides `JMSReplyTo` and `send_to`.
    pub destination: Option<DestinationRef>,
    /// The options that the handler chose. They override the listener's `reply` settings.
    pub options: SendOptions,
    /// Why JMS would refuse one of the properties. Only the container knows whether its broker minds.
    pub(crate) non_jms_property: Option<Box<MessageError>>,
}

impl From<Message> for OutgoingReply {
    fn from(message: Message) -> Self {
        Self { message, destination: None, options: SendOptions::default(), non_jms_property: None }
    }
}
