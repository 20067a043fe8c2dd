//! The trait behind `#[derive(Table)]`, and the types that any table can use.

use std::collections::HashMap;

use config::Map;
pub use corriere_macros::Table;

use crate::diagnostics::{ConfigErrors, Location};
use crate::reader::{ConfigReader, TableReader};
use crate::schema::KeySchema;

/// A struct that declares the keys of a configuration table.
///
/// With `#[derive(Table)]`, each field is a key. The first paragraph of its doc comment is the
/// key's description, and its type is the key's type (see [`Field`](crate::field::Field)). A key is
/// required unless it has a default, is an `Option` or is a nested table.
///
/// | `#[key(…)]` | Meaning |
/// | --- | --- |
/// | `default = "30s"` | The value of an unset key. An `Option` stays `None`, and the default only documents what the component then does. |
/// | `activemq = 1000` | The default under the `activemq` preset |
/// | `min = 1`, `max = 9`, `positive` | The bounds of an integer or a size. `positive` also applies to durations. |
/// | `non_empty`, `check = function` | A condition on a string |
/// | `expects = "…"`, `refers_to = "a destination"` | The description of the valid values in error messages |
/// | `equivalent = "…"` | The Spring Boot property or ActiveMQ option, in Markdown |
/// | `inherited` | Unset keys of this table come from another table, so their defaults are not shown. |
/// | `name = "type"`, `kind = …` | The key's name and kind, if they differ from those of the field |
/// | `flatten` | The keys of the field's type belong to this table. |
/// | `computed = function` | The field is not a key. The function computes it from the `TableReader`. |
///
/// | `#[table(…)]` | Meaning |
/// | --- | --- |
/// | `name = "templates"`, `shape = Named` | Registers a top-level table. See [`Shape`](crate::schema::Shape). |
/// | `default` | Implements `Default` with the defaults of the keys. |
/// | `finish` | Calls `fn finish(self, &TableReader) -> Option<Self>`, for rules that involve several keys. |
pub trait Table: Sized {
    const KEYS: &'static [KeySchema];

    /// Reads the table and reports its errors. Returns `None` if the table cannot be used.
    fn read(table: &TableReader<'_>) -> Option<Self>;

    fn key(name: &str) -> &'static KeySchema {
        Self::KEYS
            .iter()
            .find(|key| key.name == name)
            .expect("the table declares the key")
    }
}

/// Returns a table in which every key has its default.
#[must_use]
pub fn defaults<T: Table>() -> T {
    let tree = Map::new();
    let environment = HashMap::new();
    let reader = ConfigReader::new(
        &tree,
        &[],
        &environment,
        Vec::new(),
        ConfigErrors::default(),
    );
    T::read(&reader.root()).expect("the table has no required key")
}

impl<'a> TableReader<'a> {
    /// Reads the named tables under `key`. A table that cannot be used is left out.
    pub fn named<T: Table>(&self, key: &'a str) -> Named<T> {
        self.tables(key)
            .iter()
            .filter_map(|table| Some((table.name(), T::read(table)?)))
            .collect()
    }
}

/// An ordered collection of tables with user-defined names.
#[derive(Clone, Debug, PartialEq)]
pub struct Named<T>(pub Vec<(String, T)>);

impl<T> Default for Named<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Named<T> {
    /// Returns the table with the given name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&T> {
        self.iter()
            .find(|(key, _)| *key == name)
            .map(|(_, table)| table)
    }

    /// Iterates over the names and tables.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &T)> {
        self.0.iter().map(|(name, table)| (name.as_str(), table))
    }

    /// Iterates over the names.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    /// Iterates over the tables.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|(_, table)| table)
    }

    /// Returns whether there are no tables.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<T> FromIterator<(String, T)> for Named<T> {
    fn from_iter<I: IntoIterator<Item = (String, T)>>(tables: I) -> Self {
        Self(tables.into_iter().collect())
    }
}

/// The keys that a table sets explicitly. Inherited keys and keys that are left at their default
/// are not included.
#[derive(Clone, Debug, PartialEq)]
pub struct ExplicitKeys(Named<Location>);

impl ExplicitKeys {
    pub fn of(table: &TableReader<'_>) -> Self {
        Self(
            table
                .entries()
                .map(|(key, _)| (key.clone(), table.location(key)))
                .collect(),
        )
    }

    /// Returns the location of the value of `key`, or `None` if the table does not set that key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Location> {
        self.0.get(key)
    }

    /// Returns whether the table sets no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
