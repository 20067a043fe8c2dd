//! Message properties.

use std::sync::Arc;

use easy_ext::ext;

use super::convert::{FromValue, read_named};
use super::entries::Entries;
use super::{MessageError, Value, property_name};

/// The properties of a message, sorted by name. Cloning is cheap.
///
/// A property name must be a valid selector identifier. It may contain Unicode letters, digits, `_`
/// and `$`, but must not start with a digit or be a selector keyword. Names starting with `JMS` are
/// reserved, except `JMSXGroupID`, `JMSXGroupSeq`, `JMSXUserID` and `JMSXAppID`. Names received
/// from the wire are not validated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Properties(Entries);

impl Properties {
    /// Name of the property that holds the body's media type.
    pub const CONTENT_TYPE: &str = "content_type";

    /// Name of the property that identifies the type serialised in the body.
    pub const TYPE_NAME: &str = "_type";

    /// Returns the value of a property without converting it.
    #[must_use]
    #[inline]
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name)
    }

    /// Reads a property as `T`.
    ///
    /// Returns `None` if the property is missing or null. To distinguish a null property from a
    /// missing property, read it as [`Value`] or `Option<_>`.
    ///
    /// # Errors
    /// See [`FromValue::from_value`].
    pub fn read<T: FromValue>(&self, name: &str) -> Result<Option<T>, MessageError> {
        read_named(self.get(name), "property", name)
    }

    /// Sets a property, replacing any previous value. The value may be null.
    ///
    /// # Errors
    /// Returns [`MessageError::Name`] or [`MessageError::PropertyType`] if the name or type is not
    /// allowed.
    pub fn set(&mut self, name: &str, value: Value) -> Result<(), MessageError> {
        property_name::check_name(name)?;
        property_name::check_value(name, &value)?;
        self.set_unchecked(name, value);
        Ok(())
    }

    /// Removes a property and returns its value.
    pub fn remove(&mut self, name: &str) -> Option<Value> {
        self.0.remove(name)
    }

    /// Iterates over the properties, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.0.iter()
    }

    /// Iterates over the names in sorted order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.iter().map(|(name, _)| name)
    }

    /// Returns the number of properties.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if there are no properties.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the estimated memory usage in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.0.size()
    }
}

/// The methods of [`Properties`] that only Corriere's own crates call.
#[ext(PropertiesInternals)]
pub impl Properties {
    /// Checks that applications may use `name` as a property name.
    ///
    /// # Errors
    /// Returns [`MessageError::Name`] with the violated rule.
    fn check_name(name: &str) -> Result<(), MessageError> {
        property_name::check_name(name)
    }

    /// Sets a property without validation. Intended for providers and wire decoders.
    fn set_unchecked(&mut self, name: impl AsRef<str> + Into<Arc<str>>, value: Value) {
        self.0.insert(name, value);
    }
}
