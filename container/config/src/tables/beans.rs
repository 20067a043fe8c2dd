//! `[beans.NAME]` and `[message_converters.NAME]`, the tables with user-defined keys.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use config::{Map, Value, ValueKind};

use crate::reader::TableReader;
use crate::table::Table;
use crate::{Location, Setting};

/// A bean of a user-defined type.
#[derive(Clone, Debug, Table)]
#[table(name = "beans", shape = Open)]
#[non_exhaustive]
pub struct BeanConfig {
    /// Where the table is defined.
    #[key(computed = TableReader::table_location)]
    pub location: Location,
    /// The type name registered with `#[corriere::bean]`. All other keys in the table are the
    /// bean's settings.
    #[key(name = "type", expects = "the type name of a `#[corriere::bean]`")]
    #[key(equivalent = "`@Bean`, `@ConfigurationProperties`")]
    pub bean_type: Setting<String>,
    /// The settings for the bean's constructor.
    #[key(computed = UserKeys::of)]
    pub settings: UserKeys,
}

/// A message converter, registered as a bean under this name. Besides `type`, the built-in
/// converters accept the keys `type_id_property`, `type_id_mappings`, `fallback_type_id` and
/// `allowed_type_ids`. The `"composite"` converter accepts the key `converters`.
#[derive(Clone, Debug, Table)]
#[table(name = "message_converters", shape = Open)]
#[non_exhaustive]
pub struct MessageConverterConfig {
    /// Where the table is defined.
    #[key(computed = TableReader::table_location)]
    pub location: Location,
    /// The type of the converter. Corriere provides `"json"`, `"text"`, `"bytes"`, `"map"`,
    /// `"object"`, `"xml"`, `"soap"`, `"soap12"`, `"msgpack"`, `"composite"` and
    /// `"schema_registry"`. You can also give the type name of a `#[corriere::bean]` that
    /// implements `MessageConverter`. All other keys of the table are passed to that bean's
    /// constructor.
    #[key(
        name = "type",
        expects = "the type name of a message converter, such as \"json\""
    )]
    #[key(equivalent = "`MessageConverter`")]
    pub converter_type: Setting<String>,
    /// The settings for the converter's constructor.
    #[key(computed = UserKeys::of)]
    pub settings: UserKeys,
}

/// Every key of a bean's table except `type`.
///
/// The paths that the methods take are relative to the bean's table. The `Debug` output omits the
/// values, because they may be secret.
#[derive(Clone, Default)]
pub struct UserKeys {
    values: Map<String, Value>,
    locations: Arc<HashMap<Vec<String>, KeyLocations>>,
}

struct KeyLocations {
    key: Location,
    value: Location,
}

impl UserKeys {
    fn of(table: &TableReader<'_>) -> Self {
        let others = table.entries().filter(|(key, _)| *key != "type");
        let values = others
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        let mut locations = HashMap::new();
        collect_locations(table, &values, &mut Vec::new(), &mut locations);
        Self {
            values,
            locations: Arc::new(locations),
        }
    }

    /// Returns the keys and their values as a table.
    #[must_use]
    pub fn to_value(&self) -> Value {
        Value::new(None, self.values.clone())
    }

    /// Returns the top-level keys, in the order in which they were set.
    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.values.keys()
    }

    /// Returns the keys of the nested table at `path`.
    pub fn keys_in(&self, path: &[String]) -> impl Iterator<Item = &str> {
        let children = self
            .locations
            .keys()
            .filter(move |key| key.len() == path.len() + 1 && key.starts_with(path));
        children.filter_map(|key| key.last()).map(String::as_str)
    }

    /// Returns the location of the key at `path`.
    #[must_use]
    pub fn key_location(&self, path: &[String]) -> Option<&Location> {
        self.locations.get(path).map(|locations| &locations.key)
    }

    /// Returns the location of the value at `path`.
    #[must_use]
    pub fn value_location(&self, path: &[String]) -> Option<&Location> {
        self.locations.get(path).map(|locations| &locations.value)
    }
}

fn collect_locations<'a>(
    table: &TableReader<'_>,
    values: &'a Map<String, Value>,
    path: &mut Vec<&'a str>,
    locations: &mut HashMap<Vec<String>, KeyLocations>,
) {
    for (key, value) in values {
        path.push(key);
        let owned = path.iter().map(ToString::to_string).collect();
        locations.insert(
            owned,
            KeyLocations {
                key: table.nested_key_location(path),
                value: table.nested_location(path),
            },
        );

        if let ValueKind::Table(inner) = &value.kind {
            collect_locations(table, inner, path, locations);
        }
        path.pop();
    }
}

impl fmt::Debug for UserKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.keys()).finish()
    }
}
