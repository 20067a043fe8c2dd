//! [`JmsTemplate`] for sending and receiving in a single call, and [message converters](converter)
//! for mapping between message bodies and application types.

pub mod converter;
mod handler_call;
#[doc(hidden)]
pub mod internal;
pub mod outboxes;
pub mod requests;
pub mod send_middleware;
pub mod telemetry;
mod template;

#[cfg(feature = "msgpack")]
pub use converter::MessagePackConverter;
#[cfg(feature = "protobuf")]
pub use converter::Proto;
pub use converter::{
    BytesConverter, CompositeConverter, ConversionError, ConverterType, JsonConverter,
    MapConverter, MessageConverter, ObjectConverter, TextConverter, TypeIdConverter, TypeIds,
};
#[cfg(feature = "xml")]
pub use converter::{SoapConverter, XmlConverter};
pub use template::{
    Carries, DestinationRef, DestinationResolver, DynamicDestinationResolver, JmsTemplate,
    JmsTemplateBuilder, Queue, ReceiveBuilder, ReceiveTimeout, RepliesWith, ScheduledMessage,
    SendBuilder, SendCompletion, SendSettings, TemplateError, Topic,
};

// Re-exported so that `MessageConverter` implementations use a matching version.
pub use erased_serde;
