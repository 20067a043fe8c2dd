//! Send and receive with a [`JmsTemplate`], and convert between message bodies and your types with
//! a [`MessageConverter`].
//!
//! | Converter | Message body |
//! | --- | --- |
//! | [`JsonConverter`] (default) | JSON text |
//! | [`TextConverter`], [`BytesConverter`], [`MapConverter`], [`ObjectConverter`] | A JMS text, bytes, map or object body, respectively |
//! | `XmlConverter`, `MessagePackConverter` | XML (feature `xml`) or MessagePack (feature `msgpack`) |
//! | `SoapConverter` | A SOAP envelope (feature `xml`) |
//! | [`CompositeConverter`] | One of several formats, selected by content type |
//! | [`TypeIdConverter`] | The body that the wrapped converter writes. A message property holds the type id. |
//!
//! A `Proto<T>` (feature `protobuf`) is sent as Protobuf with any converter.
//!
//! ```
//! use corriere::prelude::*;
//!
//! const ORDER_IDS: Queue<u64> = Queue::new("order.ids");
//!
//! #[corriere::main]
//! async fn main() -> Result<(), Error> {
//!     let builder = Application::without_config();
//!     # let builder = builder.listeners([]);
//!     let app = builder.start().await?;
//!     let template = app.template()?;
//!
//!     template
//!         .to(ORDER_IDS)
//!         .priority(7)
//!         .convert_and_send(&17)
//!         .await?;
//!     assert_eq!(
//!         template.receive_and_convert_from(ORDER_IDS).await?,
//!         Some(17)
//!     );
//!     Ok(())
//! }
//! ```

#[cfg(feature = "msgpack")]
pub use corriere_templates::MessagePackConverter;
#[cfg(feature = "protobuf")]
pub use corriere_templates::Proto;
pub use corriere_templates::converter::{MessageContext, Visit};
pub use corriere_templates::{
    BytesConverter, Carries, CompositeConverter, ConversionError, DestinationRef,
    DestinationResolver, DynamicDestinationResolver, JmsTemplate, JmsTemplateBuilder,
    JsonConverter, MapConverter, MessageConverter, ObjectConverter, Queue, ReceiveBuilder,
    ReceiveTimeout, RepliesWith, ScheduledMessage, SendBuilder, SendCompletion, TemplateError,
    TextConverter, Topic, TypeIdConverter, TypeIds, erased_serde,
};
#[cfg(feature = "xml")]
pub use corriere_templates::{SoapConverter, XmlConverter};
