//! Maps between Avro and ordinary serde types, which have the same shape as in JSON.
//!
//! `apache-avro` parses the schemas and encodes the values. Its serde mapping is not used, because
//! that mapping needs specially designed types. For example, it accepts neither a `u64` for a
//! `long`, nor a newtype in place of the wrapped value.
//!
//! Its decoder is not used either, because the decoder allocates whatever length a payload claims.
//! The `read` module decodes the bytes itself.

mod names;
mod read;
mod write;

use std::collections::HashMap;

use apache_avro::Schema;
use apache_avro::schema::{Name, ResolvedSchema};
use corriere_core::panic::catch_panic_sync;
use serde_json::Value as Json;

/// The limit on a decimal's size and scale. Converting between its bytes and its digits takes
/// quadratic time.
const MAX_DECIMAL_DIGITS: usize = 1000;
/// The attribute to which a field's default is moved, so that the parser does not check the
/// default.
const DEFAULT_ATTRIBUTE: &str = "corriere.default";

pub(crate) struct AvroSchema {
    root: Schema,
    /// The schemas of other subjects that `root` refers to. Each schema comes after the schemas
    /// that it depends on.
    referenced: Vec<Schema>,
    definitions: HashMap<Name, Schema>,
}

impl AvroSchema {
    pub(crate) fn parse(text: &str, referenced: &[String]) -> Result<Self, String> {
        names::accept_any();
        let parsed = catch_panic_sync(|| {
            Self::try_parse(text, referenced).map_err(|error| error.to_string())
        });
        parsed
            .flatten()
            .map_err(|problem| format!("the Avro schema is invalid: {problem}"))
    }

    fn try_parse(text: &str, referenced: &[String]) -> Result<Self, apache_avro::Error> {
        let referenced = referenced.iter().map(|text| with_unchecked_defaults(text));
        let (root, referenced) =
            Schema::parse_str_with_list(&with_unchecked_defaults(text), referenced)?;
        let mut parsed = Self {
            root,
            referenced,
            definitions: HashMap::new(),
        };
        let resolved = ResolvedSchema::new_with_schemata(parsed.parts())?;
        let named = resolved.get_names().values();
        let definitions = named
            .filter_map(|schema| Some((schema.name()?.clone(), (*schema).clone())))
            .collect();
        parsed.definitions = definitions;
        Ok(parsed)
    }

    /// Returns `true` if the payload is the value itself. Confluent's serializers omit the length
    /// of top-level `bytes`.
    fn is_raw(&self) -> bool {
        matches!(self.root, Schema::Bytes)
    }

    fn parts(&self) -> Vec<&Schema> {
        self.referenced.iter().chain([&self.root]).collect()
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

/// Hides the defaults of a schema from the parser, which rejects a default of the wrong type.
/// Registries accept such schemas, and a default matters only when the application sends a value
/// without that field.
fn with_unchecked_defaults(text: &str) -> String {
    // Invalid JSON is passed on unchanged, so that the Avro parser explains what is wrong with it.
    let Ok(mut schema) = serde_json::from_str(text) else {
        return text.to_owned();
    };
    hide_defaults(&mut schema);
    schema.to_string()
}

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
