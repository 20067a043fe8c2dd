//! Describes the payload and reply types of a listener, for the AsyncAPI document.

use std::any::type_name;
use std::marker::PhantomData;

use super::{Batch, Payload, Reply};

/// The payload types of a listener. A listener that dispatches by type id can have several of each.
#[derive(Clone, Debug, Default)]
pub struct PayloadTypes {
    /// The types that the handlers receive.
    pub received: Vec<PayloadType>,
    /// The types that the handlers reply with.
    pub replies: Vec<PayloadType>,
}

impl PayloadTypes {
    /// Collects the types of the arguments that are payloads and of the return values that are replies.
    #[doc(hidden)]
    #[must_use]
    pub fn select(arguments: &[(bool, PayloadType)], returned: &[(bool, PayloadType)]) -> Self {
        let select = |types: &[(bool, PayloadType)]| {
            types.iter().filter_map(|&(applies, found)| applies.then_some(found)).collect()
        };
        Self { received: select(arguments), replies: select(returned) }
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

/// Compile-time probe that finds the payload type inside an argument type or a return type. If an inherent
/// method does not apply to `T`, the compiler falls back to the method of [`PlainPayload`].
#[derive(Debug)]
pub struct PayloadProbe<T>(pub PhantomData<T>);

macro_rules! wrapper {
    ($wrapper:ty $(, $parameter:ident)?) => {
        impl<T $(, $parameter)?> PayloadProbe<$wrapper> {
            /// Returns the probe of the wrapped type.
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
#[cfg(feature = "validation")]
wrapper!(super::Valid<T>);

#[cfg(feature = "asyncapi")]
impl<T: schemars::JsonSchema> PayloadProbe<T> {
    /// Describes `T` by its name and its schema.
    #[must_use]
    pub fn payload_type(self) -> PayloadType {
        PayloadType { name: type_name::<T>(), schema: Some(schemars::SchemaGenerator::subschema_for::<T>) }
    }
}

/// Fallback for [`PayloadProbe`].
pub trait PlainPayload<T>: Sized {
    /// Returns the same probe, because `T` is not a wrapper.
    #[must_use]
    fn strip_wrapper(self) -> Self {
        self
    }

    /// Describes `T` by its name only.
    fn payload_type(self) -> PayloadType {
        PayloadType {
            name: type_name::<T>(),
            #[cfg(feature = "asyncapi")]
            schema: None,
        }
    }
}

impl<T> PlainPayload<T> for PayloadProbe<T> {}
