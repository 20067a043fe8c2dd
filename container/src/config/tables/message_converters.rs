//! Schema and parser of the `[message_converters.NAME]` tables.

use linkme::distributed_slice;

use super::{BeanSettings, Named, beans};
use crate::config::reader::ConfigReader;
use crate::config::schema::{KeySchema, Kind, Shape, TABLES, TableSchema};
use crate::config::{Location, Setting, value};

#[expect(unsafe_code, reason = "linkme uses `link_section`")]
#[distributed_slice(TABLES)]
static SCHEMA: TableSchema = TableSchema {
    name: "message_converters",
    shape: Shape::Open,
    description: "A message converter, registered as a bean under this name. The built-in types also \
                  accept `type_id_property`, `type_id_mappings`, `fallback_type_id` and `allowed_type_ids`, \
                  and `\"composite\"` accepts `converters`. See [Message converters](guide/converters.md).",
    keys: &[KeySchema::new(
        "type",
        Kind::Text("the type name of a message converter, such as \"json\""),
        "`\"json\"`, `\"text\"`, `\"bytes\"`, `\"map\"`, `\"object\"`, `\"xml\"`, `\"msgpack\"`, \
         `\"composite\"`, or the type name of a \
         `#[corriere::bean]` that implements `MessageConverter`. All other keys are passed to that \
         bean's constructor.",
    )
    .equivalent("`MessageConverter`")
    .required()],
};

/// The settings of a message converter, from `[message_converters.NAME]`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MessageConverterConfig {
    /// Where this converter's table is defined in the configuration.
    pub location: Location,
    /// The converter type from the `type` key, such as `"json"` or the name of a bean type.
    pub converter_type: Setting<String>,
    /// The settings to pass to the converter's constructor: every key in the table except `type`.
    pub settings: BeanSettings,
}

impl MessageConverterConfig {
    pub(super) fn read(reader: &ConfigReader<'_>) -> Named<Self> {
        let tables = reader.named("message_converters").into_iter();
        tables
            .filter_map(|(name, table)| {
                let parsed = Self {
                    location: table.table_location(),
                    converter_type: table.required("type", value::string)?,
                    settings: beans::settings(&table),
                };
                Some((name.to_owned(), parsed))
            })
            .collect()
    }
}
