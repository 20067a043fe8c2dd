//! Destinations whose payload type is checked by the compiler.

use std::fmt;
use std::marker::PhantomData;

use corriere_core::{Destination, DestinationKind};

use super::destination::DestinationRef;

/// A queue that carries payloads of type `T`. If its messages are requests, `R` is the type of the
/// replies.
///
/// Declare the queue once as a constant, and use the constant in both the sender and the listener.
/// The name is resolved like any other destination name, so it can be a key of `[destinations]`.
///
/// ```
/// use corriere::templates::{JmsTemplate, Queue, TemplateError};
///
/// const ORDER_IDS: Queue<u64> = Queue::new("order.ids");
///
/// async fn send(template: &JmsTemplate) -> Result<(), TemplateError> {
///     template.convert_and_send_to(ORDER_IDS, &17).await?;
///     Ok(())
/// }
/// ```
///
/// A payload of another type does not compile:
///
/// ```compile_fail
/// use corriere::templates::{JmsTemplate, Queue, TemplateError};
///
/// const ORDER_IDS: Queue<u64> = Queue::new("order.ids");
///
/// async fn send(template: &JmsTemplate) -> Result<(), TemplateError> {
///     template.convert_and_send_to(ORDER_IDS, "seventeen").await?;
///     Ok(())
/// }
/// ```
pub struct Queue<T, R = ()> {
    name: &'static str,
    types: PhantomData<fn(T) -> R>,
}

/// A topic that carries payloads of type `T`. If its messages are requests, `R` is the type of the
/// replies.
///
/// See [`Queue`] for an example.
pub struct Topic<T, R = ()> {
    name: &'static str,
    types: PhantomData<fn(T) -> R>,
}

/// A destination that can carry payloads of type `T`.
///
/// A [`Queue`] or a [`Topic`] carries only its declared type. A name or a [`Destination`] carries
/// any type.
#[diagnostic::on_unimplemented(
    message = "the destination `{Self}` does not carry payloads of type `{T}`",
    note = "use the payload type that the `Queue` or `Topic` declares"
)]
pub trait Carries<T: ?Sized>: Into<DestinationRef> {}

/// A destination whose requests can have replies of type `R`.
///
/// A [`Queue`] or a [`Topic`] allows only its declared reply type. A name or a [`Destination`]
/// allows any type.
#[diagnostic::on_unimplemented(
    message = "the destination `{Self}` does not have replies of type `{R}`",
    note = "declare the reply type as the second parameter: `Queue<Request, Response>`"
)]
pub trait RepliesWith<R>: Into<DestinationRef> {}

macro_rules! typed_destinations {
    ($($kind:ident),*) => {$(
        impl<T, R> $kind<T, R> {
            /// Declares a destination. The name is validated when the destination is used.
            #[must_use]
            pub const fn new(name: &'static str) -> Self {
                Self { name, types: PhantomData }
            }

            /// Returns the name with which the destination was declared.
            #[must_use]
            pub const fn name(&self) -> &'static str {
                self.name
            }
        }

        // These traits are implemented by hand, because deriving them would require `T` and `R` to
        // implement them too.
        impl<T, R> Copy for $kind<T, R> {}

        impl<T, R> Clone for $kind<T, R> {
            fn clone(&self) -> Self {
                *self
            }
        }

        impl<T, R> fmt::Debug for $kind<T, R> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_tuple(stringify!($kind)).field(&self.name).finish()
            }
        }

        impl<T, R> From<$kind<T, R>> for DestinationRef {
            fn from(destination: $kind<T, R>) -> Self {
                Self::Typed(DestinationKind::$kind, destination.name)
            }
        }

        impl<T, R> Carries<T> for $kind<T, R> {}
        impl<T, R> RepliesWith<R> for $kind<T, R> {}
    )*};
}

macro_rules! untyped_destinations {
    ($($type:ty),*) => {$(
        impl<T: ?Sized> Carries<T> for $type {}
        impl<R> RepliesWith<R> for $type {}
    )*};
}

typed_destinations!(Queue, Topic);
untyped_destinations!(
    &str,
    String,
    &String,
    Destination,
    &Destination,
    DestinationRef
);
