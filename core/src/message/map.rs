//! The body of a JMS `MapMessage`.

use std::sync::Arc;

use easy_ext::ext;

use super::convert::{FromValue, read_named};
use super::entries::Entries;
use super::{MessageError, Value, modified_utf8, property_name};

/// The body of a `MapMessage`: typed values sorted by name. Cloning is cheap.
///
/// ```
/// use corriere::core::message::MapBody;
///
/// fn main() -> Result<(), corriere::core::MessageError> {
///     let mut body = MapBody::new();
///     body.set("sku", "A-17")?.set("count", 3)?;
///     assert_eq!(body.read::<i64>("count")?, Some(3));
///     assert_eq!(body.read::<i64>("price")?, None);
///     assert!(body.read::<bool>("count").is_err());
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapBody(Entries);

impl MapBody {
    /// Creates an empty map.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets an entry, replacing any previous value. The value may be null.
    ///
    /// # Errors
    /// Returns [`MessageError::Name`] if `name` is empty, or longer than the 65,535 bytes that
    /// OpenWire allows.
    pub fn set(&mut self, name: &str, value: impl Into<Value>) -> Result<&mut Self, MessageError> {
        Self::check_name(name)?;
        self.set_unchecked(name, value.into());
        Ok(self)
    }

    /// Sets an entry without validating its name. Intended for wire decoders.
    pub fn set_unchecked(&mut self, name: impl AsRef<str> + Into<Arc<str>>, value: Value) {
        self.0.insert(name, value);
    }

    /// Reads an entry as `T`.
    ///
    /// Returns `None` if the entry is missing or null. To distinguish a null entry from a missing
    /// entry, read it as [`Value`] or `Option<_>`.
    ///
    /// # Errors
    /// See [`FromValue::from_value`].
    pub fn read<T: FromValue>(&self, name: &str) -> Result<Option<T>, MessageError> {
        read_named(self.get(name), "entry", name)
    }

    /// Returns the value of an entry without converting it.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name)
    }

    /// Returns `true` if the entry exists, even if it is null (`itemExists`).
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Removes an entry and returns its value.
    pub fn remove(&mut self, name: &str) -> Option<Value> {
        self.0.remove(name)
    }

    /// Iterates over the entries, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.0.iter()
    }

    /// Iterates over the names in sorted order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.iter().map(|(name, _)| name)
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns `true` if the map has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn size(&self) -> usize {
        self.0.size()
    }
}

/// The methods of [`MapBody`] that only Corriere's own crates call.
#[ext(MapBodyInternals)]
pub impl MapBody {
    /// Creates a map from entries whose names have been [checked](Self::check_name).
    fn from_checked(entries: Vec<(Arc<str>, Value)>) -> MapBody {
        MapBody(entries.into())
    }

    /// Checks the name of an entry, as [`MapBody::set`] does.
    fn check_name(name: &str) -> Result<(), MessageError> {
        if name.is_empty() {
            return Err(MessageError::name(name, "it is empty"));
        }
        if modified_utf8::encoded_len(name) > property_name::MAXIMUM_BYTES {
            return Err(MessageError::name(name, "it is longer than 65,535 bytes"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_entry_differs_from_missing_entry() {
        let mut body = MapBody::new();
        body.set("null", None::<i32>).unwrap();
        assert!(body.contains("null") && !body.contains("absent"));
        assert_eq!(body.read::<i32>("null"), Ok(None));
        assert_eq!(body.read::<i32>("absent"), Ok(None));
        assert_eq!(body.read::<Option<i32>>("null"), Ok(Some(None)));
        assert_eq!(body.read::<Option<i32>>("absent"), Ok(None));
        assert_eq!(body.read::<Value>("null"), Ok(Some(Value::Null)));
    }

    #[test]
    fn entry_names_are_limited_only_in_length() {
        let mut body = MapBody::new();
        assert!(matches!(body.set("", 1), Err(MessageError::Name { .. })));
        assert!(matches!(
            body.set(&"n".repeat(65_536), 1),
            Err(MessageError::Name { .. })
        ));
        body.set("NULL", 1)
            .unwrap()
            .set("a-b.c", 'x')
            .unwrap()
            .set("bytes", vec![1])
            .unwrap();
        body.set("NULL", 2).unwrap();
        assert_eq!(body.names().collect::<Vec<_>>(), ["NULL", "a-b.c", "bytes"]);
        assert_eq!(body.read::<i64>("NULL"), Ok(Some(2)));
        assert_eq!(body.remove("NULL"), Some(Value::Int(2)));
        assert_eq!(body.len(), 2);
    }

    #[test]
    fn read_error_includes_the_entry_name() {
        let mut body = MapBody::new();
        body.set("sku", true).unwrap();
        let error = body.read::<i32>("sku").unwrap_err().to_string();
        assert_eq!(
            error,
            "entry `sku` is of type boolean and cannot be read as int"
        );
    }
}
