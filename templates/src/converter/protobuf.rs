//! Protobuf payloads.
//!
//! Templates, listeners and sagas take serde types, so [`Proto`] presents itself to serde as a
//! newtype struct of bytes. The name of that struct tells `encode` and `decode` to call this module
//! instead of the converter.

use std::any::TypeId;
use std::collections::HashMap;
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::sync::LazyLock;

use bytes::Bytes;
use corriere_core::{Body, Message, Properties, Value};
use parking_lot::RwLock;
use serde::de::{DeserializeOwned, Error as _, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::read_value::ValueDeserializer;
use super::{BytesConverter, ConversionError, MessageConverter};

/// The start of the serde name of every [`Proto`]. No Rust identifier begins like this.
const NAME_PREFIX: &str = "$protobuf:";

/// The `content_type` of a Protobuf message.
pub const PROTOBUF_CONTENT_TYPE: &str = "application/x-protobuf";

/// A payload that is sent and received as Protobuf, whichever built-in converter is configured.
///
/// A template with a converter of your own refuses to send it, because that converter would be
/// bypassed.
///
/// The message has a bytes body, and its type id is the full Protobuf name of `T`. Receiving fails
/// with a [`ConversionError`] if the body is invalid or the message has a different type id.
///
/// ```
/// // Needs Corriere's `protobuf` feature.
/// use corriere::prelude::*;
///
/// // `prost` treats a `u64` as the message `google.protobuf.UInt64Value`.
/// // A generated type works in the same way.
/// const ORDER_IDS: Queue<Proto<u64>> = Queue::new("order.ids");
///
/// #[corriere::main]
/// async fn main() -> Result<(), Error> {
///     let app = Application::without_config().start().await?;
///     let template = app.template()?;
///
///     template.convert_and_send_to(ORDER_IDS, &Proto(7)).await?;
///     assert_eq!(template.receive_and_convert_from(ORDER_IDS).await?, Some(Proto(7)));
///     Ok(())
/// }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Proto<T>(pub T);

impl<T> Deref for Proto<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Proto<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: prost::Name + 'static> Serialize for Proto<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_newtype_struct(serde_name::<T>(), &LazyBytes(&self.0))
    }
}

/// Encodes a Protobuf message only when its bytes are serialised. A serializer that only looks for
/// the type name therefore skips the encoding.
struct LazyBytes<'a, T>(&'a T);

impl<T: prost::Message> Serialize for LazyBytes<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0.encode_to_vec())
    }
}

impl<'de, T: prost::Name + Default + 'static> Deserialize<'de> for Proto<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_newtype_struct(serde_name::<T>(), ProtoVisitor(PhantomData))
    }
}

struct ProtoVisitor<T>(PhantomData<T>);

impl<'de, T: prost::Message + Default> Visitor<'de> for ProtoVisitor<T> {
    type Value = Proto<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the bytes of a Protobuf message")
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(
        self,
        deserializer: D,
    ) -> Result<Proto<T>, D::Error> {
        T::decode(Bytes::deserialize(deserializer)?)
            .map(Proto)
            .map_err(D::Error::custom)
    }
}

/// Returns the serde name of `Proto<T>`. Serde needs a static string and `prost` builds the full
/// name at run time, so one string is leaked per type.
fn serde_name<T: prost::Name + 'static>() -> &'static str {
    static NAMES: LazyLock<RwLock<HashMap<TypeId, &'static str>>> = LazyLock::new(RwLock::default);
    if let Some(&name) = NAMES.read().get(&TypeId::of::<T>()) {
        return name;
    }
    let name = format!("{NAME_PREFIX}{}", T::full_name());
    NAMES
        .write()
        .entry(TypeId::of::<T>())
        .or_insert_with(|| &*name.leak())
}

/// Returns the full name of the Protobuf type if `serde_name` belongs to a [`Proto`].
#[inline]
pub(super) fn full_name(serde_name: Option<&str>) -> Option<&str> {
    serde_name?.strip_prefix(NAME_PREFIX)
}

/// Encodes a [`Proto`] of the type `full_name`. The converter supplies only the type id settings.
pub(super) fn encode(
    converter: &dyn MessageConverter,
    is_custom: bool,
    full_name: &str,
    value: &dyn erased_serde::Serialize,
) -> Result<Message, ConversionError> {
    if converter.schemas().is_some() {
        return Err(ConversionError::write(
            "a `schema_registry` converter sends only Avro; use another converter to send Protobuf without framing",
        ));
    }
    if is_custom {
        return Err(ConversionError::write(
            "Protobuf would bypass the application's own converter, which may encrypt or sign; \
             send it with a template that has a built-in converter",
        ));
    }

    let mut message = BytesConverter.to_message(value)?;
    message.set_property(Properties::CONTENT_TYPE, PROTOBUF_CONTENT_TYPE)?;
    message.set_property(
        converter.type_id_property(),
        mapped_id(converter, full_name),
    )?;
    Ok(message)
}

/// Decodes a [`Proto`] of the type `full_name`.
pub(super) fn decode<T: DeserializeOwned>(
    converter: &dyn MessageConverter,
    full_name: &str,
    message: &Message,
) -> Result<T, ConversionError> {
    let body = Value::Bytes(checked_body(converter, full_name, message)?);
    T::deserialize(ValueDeserializer(&body)).map_err(|error| ConversionError::read(message, error))
}

fn checked_body(
    converter: &dyn MessageConverter,
    full_name: &str,
    message: &Message,
) -> Result<Bytes, ConversionError> {
    if let Some(ids) = converter.type_ids() {
        ids.check_allowed(message)?;
    }

    // The bytes of one Protobuf type often decode as another type without an error. The type id is
    // therefore checked even if no mapping is configured.
    let expected = mapped_id(converter, full_name);
    if let Some(found) = converter.message_type_id(message)
        && found != expected
    {
        return Err(ConversionError::Type {
            message: Box::new(message.into()),
            found: found.to_owned(),
            expected: expected.to_owned(),
            target: None,
        });
    }

    if let Some(schemas) = converter.schemas()
        && !matches!(message.body(), Body::Empty)
    {
        return schemas.protobuf_body(message);
    }
    match message.body() {
        Body::Bytes(body) => Ok(body.as_bytes().clone()),
        // Protobuf encodes a message as zero bytes if all of its fields have their default values.
        Body::Empty => Ok(Bytes::new()),
        // The payload of a saga's timeout is always JSON, without a content type. The Protobuf
        // bytes then arrive as a JSON array of numbers.
        Body::Text(Some(text)) if message.properties().get(Properties::CONTENT_TYPE).is_none() => {
            serde_json::from_str::<Vec<u8>>(text)
                .map(Bytes::from)
                .map_err(|_| unexpected_body(message))
        }
        _ => Err(unexpected_body(message)),
    }
}

fn unexpected_body(message: &Message) -> ConversionError {
    ConversionError::unexpected_body(message, "Protobuf in a bytes body")
}

fn mapped_id<'a>(converter: &'a dyn MessageConverter, full_name: &'a str) -> &'a str {
    converter
        .type_ids()
        .and_then(|ids| ids.id_for(Some(full_name)))
        .unwrap_or(full_name)
}
