//! Maps between Avro and ordinary serde types, which have the same shape as in JSON.
//!
//! This module is the codec of `corriere-schema-registry`, and is not for applications. It is in
//! this crate so that it gets the payload's type, like every other built-in format.
//!
//! `apache-avro` only parses the schemas. Its serde mapping needs specially designed types. For
//! example, it accepts neither a `u64` for a `long`, nor a newtype in place of the wrapped value.
//! Its decoder allocates whatever length a payload claims.

mod converter;
mod forms;
mod input;
mod names;
mod node;
mod read;
mod scalar;
mod write;

use std::collections::HashMap;
use std::error::Error;

use apache_avro::Schema;
use apache_avro::schema::{Name, RecordField, RecordSchema, ResolvedSchema};
use corriere_core::panic::catch_panic_sync;
use serde_json::{Value as Json, json};

pub use self::converter::{AvroConverter, Incoming, Outgoing, Registry, unreadable};
pub use self::input::take_long;

/// The limit on nested records, arrays and maps. A recursive schema would otherwise let a payload
/// overflow the stack.
const MAX_DEPTH: usize = super::lossless::MAX_DEPTH as usize;
/// The number of values that any payload may contain. Each byte of the payload allows
/// `VALUES_PER_BYTE` more.
///
/// The limit is needed because a null or an empty record takes no bytes, so a few bytes could claim
/// billions of values.
const FREE_VALUES: usize = 10_000;
const VALUES_PER_BYTE: usize = 4;
/// The limit on a decimal's size and scale. Converting between its bytes and its digits takes
/// quadratic time.
const MAX_DECIMAL_DIGITS: usize = 1000;
/// The attribute to which a field's default is moved, so that the parser does not check the
/// default.
const DEFAULT_ATTRIBUTE: &str = "corriere.default";

/// A parsed schema, with the schemas that it refers to.
#[derive(Debug)]
pub struct AvroSchema {
    root: Schema,
    definitions: HashMap<Name, Schema>,
}

impl AvroSchema {
    /// Parses the schema in `text`. Each `referenced` schema comes after those that it depends on.
    pub fn parse(text: &str, referenced: &[String]) -> Result<Self, String> {
        names::accept_any();
        let parsed = catch_panic_sync(|| {
            Self::try_parse(text, referenced).map_err(|error| error.to_string())
        });
        parsed
            .flatten()
            .map_err(|problem| format!("the Avro schema is invalid: {problem}"))
    }

    fn try_parse(text: &str, referenced: &[String]) -> Result<Self, Box<dyn Error>> {
        // `apache-avro` parses a list of schemas in random order, and then misses the types that
        // are nested in another schema of the list. It parses the fields of a record in order.
        let mut fields = Vec::new();
        for part in referenced.iter().map(String::as_str).chain([text]) {
            let mut schema: Json = serde_json::from_str(part)?;
            hide_defaults(&mut schema);
            fields.push(json!({ "name": format!("part{}", fields.len()), "type": schema }));
        }
        let list = json!({ "type": "record", "name": "CorriereSchemaList", "fields": fields });
        let Schema::Record(list) = Schema::parse(list)? else {
            unreachable!("the list is a record");
        };

        let mut parts = Vec::from_iter(list.fields.into_iter().map(|field| field.schema));
        let resolved = ResolvedSchema::new_with_schemata(parts.iter().collect())?;
        let named = resolved.get_names().values();
        let definitions = named
            .filter_map(|schema| Some((schema.name()?.clone(), (*schema).clone())))
            .collect();
        let root = parts.pop().expect("the list ends with the root");
        Ok(Self { root, definitions })
    }

    /// Returns `true` if the payload is the value itself. Confluent's serializers omit the length
    /// of top-level `bytes`.
    fn is_raw(&self) -> bool {
        matches!(self.root, Schema::Bytes)
    }

    /// Resolves `schema` to its definition if it is a reference by name. Returns any other schema
    /// unchanged.
    fn definition<'a>(&'a self, schema: &'a Schema) -> Result<&'a Schema, String> {
        let Schema::Ref { name } = schema else {
            return Ok(schema);
        };
        self.definitions
            .get(name)
            .ok_or_else(|| format!("the schema does not define `{name}`"))
    }
}

fn max_values(payload_bytes: usize) -> usize {
    FREE_VALUES + VALUES_PER_BYTE * payload_bytes
}

/// Returns the only field of `record`, if it has the record's own name. Such a record holds a
/// variant like `Noted(String)`, whose data has no field names.
fn wrapped_field(record: &RecordSchema) -> Option<&RecordField> {
    match &record.fields[..] {
        [field] if field.name == record.name.name() => Some(field),
        _ => None,
    }
}

/// Hides the defaults of a schema from the parser, which rejects a default of the wrong type.
/// Registries accept such schemas, and a default matters only when the application sends a value
/// without that field.
fn hide_defaults(schema: &mut Json) {
    match schema {
        Json::Array(parts) => parts.iter_mut().for_each(hide_defaults),
        Json::Object(attributes) => {
            if let Some(default) = attributes.remove("default") {
                attributes.insert(DEFAULT_ATTRIBUTE.to_owned(), default);
            }
            for key in ["type", "fields", "items", "values"] {
                if let Some(part) = attributes.get_mut(key) {
                    hide_defaults(part);
                }
            }
        }
        _ => {}
    }
}
