//! Maps between Avro and ordinary serde types, which have the same shape as in JSON.
//!
//! `apache-avro` parses the schemas and encodes the values. Its own mapping to serde needs types that were designed for it:
//! for example, it takes neither a `u64` for a `long` nor a newtype for its content. Its decoder allocates whatever length
//! a payload claims, so `read` works on the bytes itself.

mod names;
mod read;
mod write;

use std::collections::HashMap;

use apache_avro::Schema;
use apache_avro::schema::{Name, ResolvedSchema};
use corriere_core::panic::catch_panic_sync;

/// The limit on a decimal's size and scale. Converting between its bytes and its digits takes quadratic time.
const MAX_DECIMAL_DIGITS: usize = 1000;

pub(crate) struct AvroSchema {
    root: Schema,
    /// The schemas of other subjects that `root` refers to, each one after those that it refers to.
    referenced: Vec<Schema>,
    definitions: HashMap<Name, Schema>,
}

impl AvroSchema {
    pub(crate) fn parse(text: &str, referenced: &[String]) -> Result<Self, String> {
        names::accept_any();
        let parsed =
            catch_panic_sync(|| Self::try_parse(text, referenced).map_err(|error| error.to_string()));
        parsed.flatten().map_err(|problem| format!("the Avro schema is invalid: {problem}"))
    }

    fn try_parse(text: &str, referenced: &[String]) -> Result<Self, apache_avro::Error> {
        let (root, referenced) = Schema::parse_str_with_list(text, referenced)?;
        let mut parsed = Self { root, referenced, definitions: HashMap::new() };
        let resolved = ResolvedSchema::new_with_schemata(parsed.parts())?;
        let named = resolved.get_names().values();
        let definitions =
            named.filter_map(|schema| Some((schema.name()?.clone(), (*schema).clone()))).collect();
        parsed.definitions = definitions;
        Ok(parsed)
    }

    fn parts(&self) -> Vec<&Schema> {
        self.referenced.iter().chain([&self.root]).collect()
    }

    /// Returns the definition of `schema`, if that is only a name.
    fn definition<'a>(&'a self, schema: &'a Schema) -> Result<&'a Schema, String> {
        let Schema::Ref { name } = schema else { return Ok(schema) };
        self.definitions.get(name).ok_or_else(|| format!("the schema does not define `{name}`"))
    }
}
