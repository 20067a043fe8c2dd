//! Schema and parser of the `[beans.NAME]` tables.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use config::{Map, Value, ValueKind};
use linkme::distributed_slice;

use super::Named;
use crate::config::reader::{ConfigReader, TableReader};
use crate::config::schema::{KeySchema, Kind, Shape, TABLES, TableSchema};
use crate::config::{Location, Setting, value};

#[expect(unsafe_code, reason = "linkme uses `link_section`")]
#[distributed_slice(TABLES)]
static SCHEMA: TableSchema = TableSchema {
    name: "beans",
    shape: Shape::Open,
    description: "A bean of a user-defined type.",
    keys: &[KeySchema::new(
        "type",
        Kind::Text("the type name of a `#[corriere::bean]`"),
        "The type name registered with `#[corriere::bean]`. All other keys in the table are passed \
         to the bean's constructor.",
    )
    .equivalent("`@Bean`, `@ConfigurationProperties`")
    .required()],
};

/// `[beans.NAME]`: a bean of a user-defined type.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BeanConfig {
    /// Where this bean's `[beans.NAME]` table is defined in the configuration.
    pub location: Location,
    /// The name under which `#[corriere::bean]` registered the bean's type.
    pub bean_type: Setting<String>,
    /// The settings to pass to the bean's constructor: every key in the table except `type`.
    pub settings: BeanSettings,
}

impl BeanConfig {
    pub(super) fn read(reader: &ConfigReader<'_>) -> Named<Self> {
        reader
            .named("beans")
            .into_iter()
            .filter_map(|(name, table)| {
                let bean_type = table.required("type", value::string)?;
                let settings = settings(&table);
                Some((name.to_owned(), Self { location: table.table_location(), bean_type, settings }))
            })
            .collect()
    }
}

/// Collects a bean's settings, which are all the keys of its table except `type`.
pub(super) fn settings(table: &TableReader<'_>) -> BeanSettings {
    let others = table.values().iter().filter(|(key, _)| *key != "type");
    let settings: Map<String, Value> = others.map(|(key, value)| (key.clone(), value.clone())).collect();
    let mut locations = HashMap::new();
    collect_locations(table, &settings, &mut Vec::new(), &mut locations);
    BeanSettings::new(Value::new(None, settings), locations)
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
            KeyLocations { key: table.nested_key_location(path), value: table.nested_location(path) },
        );
        if let ValueKind::Table(inner) = &value.kind {
            collect_locations(table, inner, path, locations);
        }
        path.pop();
    }
}

/// A bean's settings: every key in `[beans.NAME]` except `type`. The `Debug` output omits the values, because
/// they may be secret.
#[derive(Clone)]
pub struct BeanSettings {
    pub(crate) value: Value,
    /// The source location of each setting, keyed by the setting's path relative to the bean's table.
    pub(crate) locations: Arc<HashMap<Vec<String>, KeyLocations>>,
}

/// The source locations of a key and its value.
#[derive(Clone, Debug)]
pub(crate) struct KeyLocations {
    pub(crate) key: Location,
    pub(crate) value: Location,
}

impl BeanSettings {
    fn new(value: Value, locations: HashMap<Vec<String>, KeyLocations>) -> Self {
        Self { value, locations: Arc::new(locations) }
    }

    pub(crate) fn empty() -> Self {
        Self::new(Value::new(None, ValueKind::Table(Map::new())), HashMap::new())
    }

    /// Returns the keys of the nested table at `path`.
    pub(crate) fn keys_in(&self, path: &[String]) -> impl Iterator<Item = &str> {
        let children =
            self.locations.keys().filter(move |key| key.len() == path.len() + 1 && key.starts_with(path));
        children.filter_map(|key| key.last()).map(String::as_str)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &String> {
        let table = match &self.value.kind {
            ValueKind::Table(table) => Some(table),
            _ => None,
        };
        table.into_iter().flat_map(|table| table.keys())
    }
}

impl fmt::Debug for BeanSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BeanSettings")?;
        f.debug_set().entries(self.keys()).finish()
    }
}
