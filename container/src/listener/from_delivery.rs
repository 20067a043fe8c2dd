//! Extracts handler arguments from a delivery.

use std::any::Any;

use corriere_core::internal::DeliveryInternals;
use corriere_core::{
    Body, Delivery, Headers, Message, NativeRecord, Properties, Session, identity,
};
use corriere_templates::internal::JmsTemplateInternals;
use corriere_templates::{ConversionError, JmsTemplate, MessageConverter};
use serde::de::value::{Error as UnitError, UnitDeserializer};
use serde::de::{DeserializeOwned, IntoDeserializer};

use super::{Invocation, ListenerError, Shutdown};
use crate::beans::{Bean, BeanRequest};
use crate::internal::ListenerErrorInternals;

/// A type that can be an argument of a `#[jms_listener]` function.
///
/// An argument is extracted in one of two ways:
///
/// - [`via::Body`]: the listener's converter decodes the message body. This applies to every
///   [`Deserialize`](serde::Deserialize) type.
/// - [`via::Context`]: the value is taken from the delivery context. This is the default when you
///   implement the trait yourself.
///
/// If a type supports both ways, wrap it in [`Payload`] to decode it from the body.
///
/// If extraction fails, the handler is not called, and the error's disposition determines what
/// happens to the message. Return [`ListenerError::dead_letter`] for an invalid message, because
/// extraction would fail again on every redelivery.
///
/// ```
/// use corriere::listener::{FromDelivery, Invocation, ListenerError, OrListenerError};
///
/// struct Tenant(String);
///
/// impl FromDelivery for Tenant {
///     async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
///         let tenant = invocation
///             .message()
///             .property::<String>("tenant")
///             .or_dead_letter()?;
///         Ok(Self(tenant.unwrap_or_else(|| "unknown".to_owned())))
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be an argument of a `#[jms_listener]` function",
    label = "expected a deserializable payload or a type that implements `FromDelivery`",
    note = "a payload type needs `#[derive(serde::Deserialize)]`, and also `#[derive(garde::Validate)]` inside `Valid<T>`",
    note = "other valid arguments are `Payload<T>`, `Valid<T>`, `Headers`, `Properties`, `Delivery`, \
         `Session`, `Bean<T>`, `Message` and types that implement `FromDelivery`"
)]
pub trait FromDelivery<Via = via::Context>: Sized {
    /// Whether this argument is the message payload. A handler can have at most one payload
    /// argument.
    const IS_PAYLOAD: bool = false;

    /// Whether this argument consumes all of [`Invocation::deliveries`], which makes the handler a
    /// batch listener.
    const IS_BATCH: bool = false;

    /// Whether the value depends on a single message, as a header does.
    ///
    /// A handler cannot take such an argument together with a [`Batch`](super::Batch), whose
    /// messages can differ. Set this constant to `false` if the extractor reads no message, or
    /// reads all of [`Invocation::deliveries`].
    const DESCRIBES_ONE_MESSAGE: bool = !Self::IS_BATCH;

    /// The bean types that this extractor looks up with [`Invocation::bean`]. The application
    /// checks at startup that these beans exist.
    const BEANS: &'static [BeanRequest] = &[];

    /// Whether a handler can acknowledge its message through this argument.
    ///
    /// A listener with `ack = "manual"` needs such an argument. The default is `true`, because an
    /// extractor may keep the [`Delivery`].
    const CAN_ACKNOWLEDGE: bool = true;

    /// Returns the type id that `converter` assigns to this argument's payload type.
    ///
    /// A listener compares this id with the type id of a message to choose which `#[jms_handler]`
    /// method to call.
    fn payload_type_id(_converter: &dyn MessageConverter) -> Option<&str> {
        None
    }

    /// Extracts the argument for one invocation.
    ///
    /// # Errors
    /// Fails if the required data is missing or invalid.
    fn from_delivery(
        invocation: &mut Invocation,
    ) -> impl Future<Output = Result<Self, ListenerError>> + Send;
}

/// Marker types that select a [`FromDelivery`] implementation.
pub mod via {
    /// Marker type for a handler argument that is decoded from the message body.
    #[derive(Clone, Copy, Debug)]
    pub enum Body {}

    /// Marker type for a handler argument that is extracted from the delivery context rather than
    /// the message body.
    #[derive(Clone, Copy, Debug)]
    pub enum Context {}
}

/// Marks a handler argument as the message payload. The wrapper is needed only if `T` implements
/// both `Deserialize` and [`FromDelivery`], which would otherwise be ambiguous.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Payload<T>(pub T);

#[diagnostic::do_not_recommend]
impl<T: DeserializeOwned + Send> FromDelivery<via::Body> for T {
    const IS_PAYLOAD: bool = true;
    const CAN_ACKNOWLEDGE: bool = false;

    fn payload_type_id(converter: &dyn MessageConverter) -> Option<&str> {
        converter.type_id_of::<T>()
    }

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        payload(invocation)
    }
}

#[diagnostic::do_not_recommend]
impl<T: DeserializeOwned + Send> FromDelivery for Payload<T> {
    const IS_PAYLOAD: bool = true;
    const CAN_ACKNOWLEDGE: bool = false;

    fn payload_type_id(converter: &dyn MessageConverter) -> Option<&str> {
        converter.type_id_of::<T>()
    }

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        payload(invocation).map(Self)
    }
}

impl FromDelivery for Delivery {
    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        Ok(invocation.delivery().with_origin())
    }
}

impl FromDelivery for Message {
    const CAN_ACKNOWLEDGE: bool = false;

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        let message = invocation.message();
        Ok(identity::with_origin(message).unwrap_or_else(|| message.clone()))
    }
}

impl FromDelivery for Headers {
    const CAN_ACKNOWLEDGE: bool = false;

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        Ok(invocation.message().headers().clone())
    }
}

impl FromDelivery for Properties {
    const CAN_ACKNOWLEDGE: bool = false;

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        let message = invocation.message();
        let marked = identity::with_origin(message);
        Ok(marked.as_ref().unwrap_or(message).properties().clone())
    }
}

#[diagnostic::do_not_recommend]
impl FromDelivery for NativeRecord {
    const CAN_ACKNOWLEDGE: bool = false;

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        Ok(Self::from(invocation.message()))
    }
}

#[diagnostic::do_not_recommend]
impl FromDelivery for Shutdown {
    const DESCRIBES_ONE_MESSAGE: bool = false;
    const CAN_ACKNOWLEDGE: bool = false;

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        Ok(invocation.shutdown())
    }
}

impl FromDelivery for Session {
    const DESCRIBES_ONE_MESSAGE: bool = false;

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        let session = invocation.session().clone();
        session.take_turn().await?;
        Ok(session)
    }
}

impl<T: ?Sized + Send + Sync + 'static> FromDelivery for Bean<T> {
    const BEANS: &'static [BeanRequest] = &[BeanRequest::of::<T>()];
    const DESCRIBES_ONE_MESSAGE: bool = false;
    const CAN_ACKNOWLEDGE: bool = false;

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        let bean = invocation.bean()?;
        Ok(if invocation.session().is_transacted() {
            for_transaction(bean)
        } else {
            bean
        })
    }
}

/// If `bean` is a `JmsTemplate`, returns a clone that logs a warning when used outside the
/// listener's transaction. Returns any other bean unchanged.
fn for_transaction<T: ?Sized + Send + Sync + 'static>(bean: Bean<T>) -> Bean<T> {
    let Some(template) = (&bean as &dyn Any).downcast_ref::<Bean<JmsTemplate>>() else {
        return bean;
    };
    let marked: Box<dyn Any> = Box::new(Bean::new(template.for_transaction()));
    marked.downcast().map_or(bean, |marked| *marked)
}

pub(super) fn payload<T: DeserializeOwned>(invocation: &Invocation) -> Result<T, ListenerError> {
    decode(invocation, invocation.message())
}

/// Decodes the body of `message` with the listener's converter.
pub(super) fn decode<T: DeserializeOwned>(
    invocation: &Invocation,
    message: &Message,
) -> Result<T, ListenerError> {
    let converted = invocation.converter().decode::<T>(message);
    converted.or_else(|error| {
        // Reject a message of the wrong type even if its body is empty. The code below would
        // otherwise treat it as an absent payload.
        if matches!(
            error,
            ConversionError::Type { .. } | ConversionError::TypeNotAllowed { .. }
        ) {
            return Err(ListenerError::dead_letter(error));
        }

        // The converter cannot decode an empty body, but `Option<T>` and `()` can represent it.
        let unit: UnitDeserializer<UnitError> = ().into_deserializer();
        let absent = is_absent(message.body())
            .then(|| T::deserialize(unit).ok())
            .flatten();
        absent.ok_or_else(|| ListenerError::of_conversion(error))
    })
}

fn is_absent(body: &Body) -> bool {
    match body {
        Body::Empty | Body::Text(None) => true,
        Body::Text(_) | Body::Bytes(_) | Body::Object(_) => body.size() == 0,
        Body::Map(_) | Body::Stream(_) => false,
    }
}
