//! Support for type ids. A type id is a message property that identifies the type of the payload.

use std::collections::BTreeMap;
use std::sync::Arc;

use corriere_core::{Message, Properties, Value};
use serde::de::DeserializeOwned;

use super::dispatch::dispatched_methods;
use super::type_name::target_name;
use super::{ConversionError, MessageConverter, SchemaSource};

/// The settings of a [`TypeIdConverter`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TypeIds {
    /// The name of the property that holds the type id. Default: `_type`.
    pub property: String,
    /// A map from serde type name to type id.
    ///
    /// A type that is not in the map uses its serde type name as its type id. The serde type name
    /// is the name of the struct or enum, unless `#[serde(rename)]` overrides it. A struct with a
    /// `#[serde(flatten)]` field cannot be renamed in this way.
    pub mappings: BTreeMap<String, String>,
    /// The type id to write for values that have no serde type name, such as strings, lists and
    /// maps. By default, such values are sent without a type id.
    pub fallback: Option<String>,
    /// An allow-list of type ids for incoming messages. The ids in `mappings` are always allowed. A
    /// trailing `*` matches any suffix.
    ///
    /// The default, `None`, disables the check, so a message may have any type id or no type id.
    pub allowed: Option<Vec<String>>,
}

impl Default for TypeIds {
    fn default() -> Self {
        Self {
            property: Properties::TYPE_NAME.to_owned(),
            mappings: BTreeMap::new(),
            fallback: None,
            allowed: None,
        }
    }
}

impl TypeIds {
    pub(super) fn id_for<'a>(&'a self, name: Option<&'a str>) -> Option<&'a str> {
        name.map(|name| self.mappings.get(name).map_or(name, String::as_str))
            .or(self.fallback.as_deref())
    }

    /// Returns the type id of `message`, unless the allow-list rejects it.
    pub(super) fn check_allowed<'m>(
        &self,
        message: &'m Message,
    ) -> Result<Option<&'m str>, ConversionError> {
        let found = message
            .properties()
            .get(&self.property)
            .and_then(Value::as_str);
        if !self.allows(found) {
            return Err(ConversionError::TypeNotAllowed {
                message: Box::new(message.into()),
                property: self.property.clone(),
                found: found.map(str::to_owned),
            });
        }
        Ok(found)
    }

    /// Fails if the type id of `message` is not allowed, or is not the one that is mapped to the
    /// type `name`.
    pub(super) fn check(
        &self,
        message: &Message,
        name: Option<&str>,
    ) -> Result<(), ConversionError> {
        let found = self.check_allowed(message)?;
        match (found, name.and_then(|name| self.mappings.get(name))) {
            (Some(found), Some(expected)) if found != expected => Err(ConversionError::Type {
                message: Box::new(message.into()),
                found: found.to_owned(),
                expected: expected.clone(),
                target: None,
            }),
            _ => Ok(()),
        }
    }

    fn allows(&self, id: Option<&str>) -> bool {
        let Some(allowed) = &self.allowed else {
            return true;
        };
        let Some(id) = id else { return false };
        let matches = |pattern: &String| {
            pattern
                .strip_suffix('*')
                .map_or(pattern == id, |prefix| id.starts_with(prefix))
        };
        allowed.iter().any(matches) || self.mappings.values().any(|mapped| mapped == id)
    }
}

/// A converter that wraps another converter and adds a type id property to each message. The
/// property is compatible with Spring's `MappingJackson2MessageConverter`.
///
/// On receipt, the caller chooses the Rust type to deserialise, and the type id serves only as a
/// check. If `TypeIds::mappings` has an id for the chosen type, the converter rejects messages with
/// a different id.
///
/// ```
/// // Needs the crate `serde` with `derive`.
/// use std::sync::Arc;
///
/// use corriere::templates::{JsonConverter, MessageConverter, TypeIdConverter, TypeIds};
///
/// #[derive(serde::Serialize)]
/// struct Order {
///     id: u64,
/// }
///
/// fn main() -> Result<(), corriere::templates::ConversionError> {
///     let mut ids = TypeIds::default();
///     ids.mappings.insert("Order".into(), "com.acme.Order".into());
///     let converter: &dyn MessageConverter =
///         &TypeIdConverter::new(Arc::new(JsonConverter::new()), ids);
///
///     let message = converter.encode(&Order { id: 7 })?;
///     assert_eq!(converter.message_type_id(&message), Some("com.acme.Order"));
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct TypeIdConverter {
    inner: Arc<dyn MessageConverter>,
    ids: TypeIds,
}

impl TypeIdConverter {
    /// Creates a converter that handles type ids according to `ids` and uses `inner` to convert the
    /// message body.
    #[must_use]
    pub fn new(inner: Arc<dyn MessageConverter>, ids: TypeIds) -> Self {
        Self { inner, ids }
    }

    pub(super) fn inner(&self) -> &dyn MessageConverter {
        &*self.inner
    }

    pub(super) fn ids(&self) -> &TypeIds {
        &self.ids
    }

    /// Sets the type id of a `message` whose payload has the serde type name `name`.
    pub(super) fn add_id(
        &self,
        mut message: Message,
        name: Option<&str>,
    ) -> Result<Message, ConversionError> {
        if let Some(id) = self.ids.id_for(name) {
            message.set_property(&self.ids.property, id)?;
        }
        Ok(message)
    }
}

impl MessageConverter for TypeIdConverter {
    dispatched_methods!();

    fn matches_content_type(&self, message: &Message) -> bool {
        self.inner.matches_content_type(message)
    }

    fn adapt_reply(&self, request: &Message, reply: &mut Message) {
        self.inner.adapt_reply(request, reply);
    }

    fn failure_reply(&self, request: &Message, reason: &str, is_invalid: bool) -> Option<Message> {
        self.inner.failure_reply(request, reason, is_invalid)
    }

    fn type_ids(&self) -> Option<&TypeIds> {
        Some(&self.ids)
    }

    fn schemas(&self) -> Option<&dyn SchemaSource> {
        self.inner.schemas()
    }
}

impl dyn MessageConverter {
    /// Returns the name of the property that holds type ids. Default: `_type`.
    #[must_use]
    pub fn type_id_property(&self) -> &str {
        self.type_ids()
            .map_or(Properties::TYPE_NAME, |ids| &ids.property)
    }

    /// Returns the type id of `message`, if it has one.
    #[must_use]
    pub fn message_type_id<'m>(&self, message: &'m Message) -> Option<&'m str> {
        message
            .properties()
            .get(self.type_id_property())
            .and_then(Value::as_str)
    }

    /// Returns the type id that is configured for `T`, which defaults to the serde type name of
    /// `T`. If `T` has no serde type name, returns the [fallback id](TypeIds::fallback), if one is
    /// set.
    #[must_use]
    pub fn type_id_of<T: DeserializeOwned>(&self) -> Option<&str> {
        let name = target_name::<T>();
        #[cfg(feature = "protobuf")]
        let name = super::protobuf::full_name(name).or(name);
        self.type_ids().map_or(name, |ids| ids.id_for(name))
    }
}
