//! Describes the payload and reply types of a listener, for the AsyncAPI document.

use std::any::type_name;
use std::marker::PhantomData;

use corriere_templates::{DestinationRef, Queue, Topic};

use super::{Batch, Payload, Reply};

/// The payload types that a listener receives and replies with. A listener with several
/// `#[jms_handler]` methods can have several types in each list.
#[derive(Clone, Debug, Default)]
pub struct PayloadTypes {
    /// The types that the handlers receive.
    pub received: Vec<PayloadType>,
    /// The types that the handlers reply with.
    pub replies: Vec<PayloadType>,
    /// The destination constants that a saga sends to. The type is meaningful only for a typed
    /// destination.
    pub sent: Vec<(DestinationRef, PayloadType)>,
}

impl PayloadTypes {
    /// Builds `received` from the handlers' argument types, and `replies` from their return types.
    /// The `bool` in each pair is `true` if the type is a message body. Other types are omitted.
    #[must_use]
    pub fn select(arguments: &[(bool, PayloadType)], returned: &[(bool, PayloadType)]) -> Self {
        let select = |types: &[(bool, PayloadType)]| {
            let mut selected = Vec::<PayloadType>::new();
            for &(applies, found) in types {
                // Skip duplicates. For example, the methods of a saga can all take variants of the
                // same enum.
                if applies && !selected.iter().any(|known| known.name == found.name) {
                    selected.push(found);
                }
            }
            selected
        };
        Self {
            received: select(arguments),
            replies: select(returned),
            sent: Vec::new(),
        }
    }

    /// Adds a destination that a saga sends to.
    #[must_use]
    pub fn sending(mut self, destination: impl Into<DestinationRef>, payload: PayloadType) -> Self {
        self.sent.push((destination.into(), payload));
        self
    }
}

/// The Rust type of a message body.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct PayloadType {
    /// The name of the type, including its module path.
    pub name: &'static str,
    /// The function that generates the JSON Schema, if the type implements `JsonSchema`.
    #[cfg(feature = "asyncapi")]
    pub(crate) schema: Option<fn(&mut schemars::SchemaGenerator) -> schemars::Schema>,
}

/// Extracts the payload type from a handler's argument type or return type at compile time. The
/// inherent methods exist only for some `T`. For all other types, method resolution falls back to
/// [`PlainPayload`].
#[derive(Debug)]
pub struct PayloadProbe<T>(pub PhantomData<T>);

impl<T> PayloadProbe<T> {
    /// Returns the probe for the type of `_value`.
    #[must_use]
    pub fn of(_value: &T) -> Self {
        Self(PhantomData)
    }
}

macro_rules! wrapper {
    ($wrapper:ty $(, $parameter:ident)?) => {
        impl<T $(, $parameter)?> PayloadProbe<$wrapper> {
            /// Removes the outermost wrapper type, and returns a `PayloadProbe` for the inner type
            /// `T`.
            #[must_use]
            pub fn strip_wrapper(self) -> PayloadProbe<T> {
                PayloadProbe(PhantomData)
            }
        }
    };
}

wrapper!(Result<T, E>, E);
wrapper!(Option<T>);
wrapper!(Reply<T>);
wrapper!(Payload<T>);
wrapper!(Batch<T>);
wrapper!(Queue<T, R>, R);
wrapper!(Topic<T, R>, R);
#[cfg(feature = "validation")]
wrapper!(super::Valid<T>);

#[cfg(feature = "asyncapi")]
impl<T: schemars::JsonSchema> PayloadProbe<T> {
    /// Returns a `PayloadType` with the name and JSON Schema of `T`.
    #[must_use]
    pub fn payload_type(self) -> PayloadType {
        PayloadType {
            name: type_name::<T>(),
            schema: Some(schemars::SchemaGenerator::subschema_for::<T>),
        }
    }
}

/// Fallback methods for [`PayloadProbe`], used when `T` is not a wrapper or has no JSON Schema.
pub trait PlainPayload<T>: Sized {
    /// Returns `self` unchanged, because `T` is not a wrapper type such as `Option` or `Result`.
    #[must_use]
    fn strip_wrapper(self) -> Self {
        self
    }

    /// Returns a `PayloadType` with the name of `T` and no JSON Schema.
    fn payload_type(self) -> PayloadType {
        PayloadType {
            name: type_name::<T>(),
            #[cfg(feature = "asyncapi")]
            schema: None,
        }
    }
}

impl<T> PlainPayload<T> for PayloadProbe<T> {}
