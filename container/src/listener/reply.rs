//! Replies returned by handlers.

use corriere_core::{Message, MessageError, SendOptions};
use corriere_templates::{DestinationRef, MessageConverter, SendSettings, send_option_methods};
use serde::Serialize;

use super::empty_reply::{ReplyKind, kind_of};
use super::{ListenerError, returned};
use crate::internal::ListenerErrorInternals;

/// A reply with its own destination, send options, properties or headers.
///
/// This type corresponds to Spring's `JmsResponse`. The reply goes to the first of these
/// destinations that is set:
///
/// 1. The destination passed to [`Reply::to`].
/// 2. The reply address in the incoming message's `JMSReplyTo` header.
/// 3. The listener's `send_to` setting.
///
/// By default, the reply's correlation id is copied from the incoming message. If that message has
/// no correlation id, its message id is used instead.
///
/// By default, the reply also inherits the message group of the incoming message. The group is not
/// inherited if the reply goes to the `JMSReplyTo` address of a request, or if the listener sets
/// `inherit_group = false`.
///
/// A reply supports the same options as a message sent through a template. If an option is invalid,
/// such as a priority of 10, the incoming message is dead-lettered.
///
/// ```
/// use corriere::listener::{Reply, secs};
///
/// fn main() {
///     let reply = Reply::new("packed")
///         .to("shipping.express")
///         .priority(8)
///         .time_to_live(secs(60));
/// }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a reply is sent only if the handler returns it"]
pub struct Reply<T> {
    value: T,
    destination: Option<DestinationRef>,
    settings: SendSettings<'static>,
}

impl<T> Reply<T> {
    /// Creates a reply with the given payload.
    pub fn new(value: T) -> Self {
        Self {
            value,
            destination: None,
            settings: SendSettings::default(),
        }
    }

    /// Sends the reply to `destination`, even if the request has a `JMSReplyTo`. If `destination`
    /// is a name that cannot be resolved, the request is dead-lettered.
    pub fn to(mut self, destination: impl Into<DestinationRef>) -> Self {
        self.destination = Some(destination.into());
        self
    }

    send_option_methods!('static);

    /// Returns a reference to the payload.
    #[must_use]
    pub fn value(&self) -> &T {
        &self.value
    }
}

/// Valid reply types of a `#[jms_listener]` function: any [`Serialize`] type, [`Reply`],
/// [`Message`], or an `Option` of one of these. `()` and `None` send no reply.
///
/// The reply itself must not be a `Result`. If a handler returns a nested `Result`, the invocation
/// fails at run time.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a valid reply type for a `#[jms_listener]` function",
    label = "expected `()` or a reply",
    note = "a reply is any type with `#[derive(serde::Serialize)]`, an `Option` of it, or `Reply<T>`"
)]
pub trait IntoReply<Kind> {
    /// Converts the value into a reply message. Returns `None` if there is no reply to send.
    ///
    /// # Errors
    /// Fails if the value cannot be converted to a message. The request is then dead-lettered,
    /// because a retry would fail in the same way.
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
            ReplyKind::Value => converter
                .encode(&self)
                .map_err(ListenerError::of_conversion)?
                .into_reply(converter),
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
        let mut message = converter
            .encode(&self.value)
            .map_err(ListenerError::of_conversion)?;
        let non_jms_property = self
            .settings
            .write_to(&mut message)
            .map_err(ListenerError::dead_letter)?;
        let options = self
            .settings
            .send_options()
            .map_err(ListenerError::dead_letter)?;

        Ok(Some(Box::new(OutgoingReply {
            message,
            destination: self.destination,
            options,
            unresolved: Some(Box::new(Unresolved {
                settings: self.settings,
                non_jms_property,
            })),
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
    pub(crate) unresolved: Option<Box<Unresolved>>,
}

/// The parts of a [`Reply`] that depend on the container's broker and destinations.
#[derive(Clone, Debug)]
pub(crate) struct Unresolved {
    /// The reply's send settings, of which only the routing key and `reply_to` remain to be
    /// applied.
    pub(crate) settings: SendSettings<'static>,
    /// The reason why JMS would refuse one of the reply's properties, if there is one.
    pub(crate) non_jms_property: Option<MessageError>,
}

impl From<Message> for OutgoingReply {
    fn from(message: Message) -> Self {
        Self {
            message,
            destination: None,
            options: SendOptions::default(),
            unresolved: None,
        }
    }
}
