//! Reads the settings of the built-in converters from a `[message_converters.NAME]` table.

use std::collections::BTreeMap;
use std::sync::Arc;

use corriere_config::internal::ConfigErrorInternals;
use corriere_core::Properties;
use corriere_core::internal::PropertiesInternals;
use corriere_templates::{MessageConverter, TypeIdConverter, TypeIds};
use serde::Deserialize;

use crate::beans::{BeanBuildError, BeanConstructor, BeanSettings};
use crate::config::{ConfigError, MessageConverterConfig, Setting};

/// The type name of the composite converter, which delegates to the converters listed in its
/// `converters` key.
pub(super) const COMPOSITE: &str = "composite";

/// A converter type that another crate supplies, and that must be configured in a
/// `[message_converters.NAME]` table. Register it with `inventory::submit!`.
#[derive(Debug)]
pub struct ExternalConverter {
    /// The value of the table's `type` key that selects this converter.
    pub name: &'static str,
    /// Reads the table's keys other than `type`, and returns the constructor of a
    /// `dyn MessageConverter` bean.
    pub prepare:
        fn(settings: BeanSettings, is_test: bool) -> Result<BeanConstructor, BeanBuildError>,
}

inventory::collect!(ExternalConverter);

impl ExternalConverter {
    pub(super) fn named(name: &str) -> Option<&'static Self> {
        inventory::iter::<Self>().find(|converter| converter.name == name)
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
    type_id_property: Option<String>,
    type_id_mappings: Option<BTreeMap<String, String>>,
    fallback_type_id: Option<String>,
    allowed_type_ids: Option<Vec<String>>,
    converters: Option<Vec<String>>,
}

/// The validated settings of a built-in message converter.
#[derive(Debug)]
pub(super) struct ConverterSettings {
    /// The names of the converters that a composite converter delegates to. Empty if the
    /// `converters` key is not set.
    pub(super) delegates: Vec<Setting<String>>,
    type_ids: Option<TypeIds>,
}

impl ConverterSettings {
    pub(super) fn read(table: &MessageConverterConfig) -> Result<Self, ConfigError> {
        let settings = BeanSettings::from(&table.settings);
        let keys: Keys = settings.clone().read().map_err(|source| {
            let location = settings
                .location_of(&source)
                .unwrap_or(&table.location)
                .clone();
            ConfigError::bean(location, source.into())
        })?;

        let location = |key: &str| {
            table
                .settings
                .value_location(&[key.to_owned()])
                .unwrap_or(&table.location)
                .clone()
        };
        let invalid = |key: &str, found: &str, expected: &str| {
            Err(ConfigError::value(
                location(key),
                found.to_owned(),
                expected.to_owned(),
            ))
        };
        if keys.converters.is_some() && table.converter_type.value != COMPOSITE {
            return invalid(
                "converters",
                "set",
                "this key only with `type = \"composite\"`",
            );
        }
        if keys.converters.as_ref().is_some_and(Vec::is_empty) {
            return invalid("converters", "empty", "at least one converter name");
        }
        if keys
            .type_id_property
            .as_ref()
            .is_some_and(|name| Properties::check_name(name).is_err())
        {
            return invalid(
                "type_id_property",
                "not a valid property name",
                "a JMS identifier such as \"_type\"",
            );
        }
        if keys
            .allowed_type_ids
            .iter()
            .flatten()
            .any(|id| id.strip_suffix('*').unwrap_or(id).contains('*'))
        {
            return invalid(
                "allowed_type_ids",
                "invalid",
                "`*` only at the end of an id, as in \"com.acme.*\"",
            );
        }

        let has_type_ids = table.settings.keys().any(|key| key != "converters");
        let type_ids = has_type_ids.then(|| {
            let mut ids = TypeIds::default();
            ids.property = keys
                .type_id_property
                .unwrap_or_else(|| Properties::TYPE_NAME.to_owned());
            ids.mappings = keys.type_id_mappings.unwrap_or_default();
            ids.fallback = keys.fallback_type_id;
            ids.allowed = keys.allowed_type_ids;
            ids
        });

        let names = keys.converters.into_iter().flatten();
        let delegates = names
            .map(|value| Setting {
                value,
                location: location("converters"),
            })
            .collect();
        Ok(Self {
            delegates,
            type_ids,
        })
    }

    /// Returns `converter` with the configured type id mappings, if any, applied.
    pub(super) fn apply_to(
        self,
        converter: Arc<dyn MessageConverter>,
    ) -> Arc<dyn MessageConverter> {
        match self.type_ids {
            Some(ids) => Arc::new(TypeIdConverter::new(converter, ids)),
            None => converter,
        }
    }
}

/// Returns an error if `named` refers to a built-in converter whose Cargo feature is disabled.
pub(super) fn missing_feature(named: &Setting<String>) -> Option<ConfigError> {
    let feature = match named.value.as_str() {
        "xml" | "soap" | "soap12" if !cfg!(feature = "xml") => "xml",
        "msgpack" if !cfg!(feature = "msgpack") => "msgpack",
        "schema_registry" if ExternalConverter::named(&named.value).is_none() => "schema-registry",
        _ => return None,
    };

    Some(ConfigError::value(
        named.location.clone(),
        format!("\"{}\"", named.value),
        format!(
            "a converter that is compiled in; this one {}",
            corriere_core::cargo_feature::required(feature)
        ),
    ))
}
