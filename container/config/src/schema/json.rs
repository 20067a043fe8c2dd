//! Generates the JSON Schema that text editors use to validate configuration files.

use serde_json::{Map, Value, json};

use super::{KeyKind, KeySchema, Shape, TABLES};
use crate::named_policy;

/// A regular expression that matches any string containing a placeholder. The schema accepts such
/// strings for non-string keys, because a placeholder may expand to a value of any type.
const PLACEHOLDER: &str = r"\$\{";
const DURATION: &str = r"^\s*([0-9]+\s*(ms|s|m|h|d)\s*)+$|\$\{";
const DURATION_OR_MILLISECONDS: &str = r"^\s*-?[0-9]+\s*$|^\s*([0-9]+\s*(ms|s|m|h|d)\s*)+$|\$\{";
const SIZE: &str = r"^\s*[0-9]+\s*(B|kB|KB|MB|GB|KiB|kb|MiB|mb|GiB|gb)?\s*$|\$\{";
const CONCURRENCY: &str = r"^(0*[1-9][0-9]*-)?0*[1-9][0-9]*$|\$\{";

/// Returns the JSON Schema (draft 2020-12) of the configuration. It includes descriptions and
/// defaults for use by TOML editors.
///
/// No key is marked as required, because its value may come from a profile, the environment or
/// code. The schema does not check references between components or constraints that involve
/// several keys.
#[must_use]
pub fn json_schema() -> Value {
    let tables: Map<String, Value> = TABLES
        .iter()
        .map(|table| (table.name.to_owned(), table_schema(table)))
        .collect();
    json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "Corriere application configuration",
        "type": "object",
        "properties": tables,
        "additionalProperties": false,
    })
}

fn table_schema(table: &super::TableSchema) -> Value {
    let mut keys = object_schema(table.keys);
    keys.insert(
        "additionalProperties".to_owned(),
        json!(table.shape == Shape::Open),
    );
    match table.shape {
        Shape::Single => {
            keys.insert("description".to_owned(), json!(table.description));
            Value::Object(keys)
        }
        Shape::Named | Shape::Open => {
            json!({ "type": "object", "description": table.description, "additionalProperties": keys })
        }
    }
}

fn object_schema(keys: &[KeySchema]) -> Map<String, Value> {
    let properties: Map<String, Value> = keys
        .iter()
        .map(|key| (key.name.to_owned(), Value::Object(key_schema(key))))
        .collect();
    let mut object = Map::new();
    object.insert("type".to_owned(), json!("object"));
    object.insert("properties".to_owned(), Value::Object(properties));
    object.insert("additionalProperties".to_owned(), json!(false));
    object
}

fn key_schema(key: &KeySchema) -> Map<String, Value> {
    let mut object = value_schema(key);
    object.insert("description".to_owned(), json!(description(key)));
    // A test ensures that all defaults are valid as both TOML and JSON.
    if let Some(default) = key.default.and_then(|toml| serde_json::from_str(toml).ok()) {
        object.insert("default".to_owned(), default);
    }
    object
}

fn description(key: &KeySchema) -> String {
    let mut text = key.description.to_owned();
    if let Some(activemq) = key.activemq {
        text.push_str(&format!(
            "\n\nDefault with the `activemq` preset: `{activemq}`"
        ));
    }
    if let Some(equivalent) = key.equivalent {
        text.push_str(&format!(
            "\n\nSpring Boot or ActiveMQ equivalent: {equivalent}"
        ));
    }
    text
}

fn value_schema(key: &KeySchema) -> Map<String, Value> {
    let value = match key.kind {
        KeyKind::Text(_) | KeyKind::Name(_) => json!({ "type": "string" }),
        KeyKind::Boolean => json!({ "type": ["boolean", "string"], "pattern": PLACEHOLDER }),
        KeyKind::Integer { min, max } => {
            bounded("integer", json!(min), Some(json!(max)), PLACEHOLDER)
        }
        KeyKind::Factor => bounded("number", json!(1), None, PLACEHOLDER),
        KeyKind::Duration { .. } => json!({ "type": "string", "pattern": DURATION }),
        KeyKind::DurationOrMilliseconds { min } => {
            bounded("integer", json!(min), None, DURATION_OR_MILLISECONDS)
        }
        KeyKind::Size { min, max } => bounded("integer", json!(min), max.map(Value::from), SIZE),
        KeyKind::OneOf(words) => {
            json!({ "type": "string", "anyOf": [{ "enum": words }, { "pattern": PLACEHOLDER }] })
        }
        KeyKind::Concurrency => bounded("integer", json!(1), None, CONCURRENCY),
        KeyKind::Map => {
            json!({ "type": "object", "additionalProperties": { "type": ["string", "integer", "boolean"] } })
        }
        KeyKind::List(_) => json!({ "type": "array", "items": { "type": "string" } }),
        KeyKind::Tables(_) => {
            json!({ "type": "object", "additionalProperties": object_schema(&key.nested_keys()) })
        }
        KeyKind::Table(_) if key.name == named_policy::KEY => {
            let mut object = object_schema(&key.nested_keys());
            object.insert("type".to_owned(), json!(["object", "string"]));
            object.insert(
                "pattern".to_owned(),
                json!(format!("^{}$", named_policy::PATIENT)),
            );
            Value::Object(object)
        }
        KeyKind::Table(_) => Value::Object(object_schema(&key.nested_keys())),
    };

    match value {
        Value::Object(object) => object,
        _ => Map::new(),
    }
}

/// Returns a schema that accepts either a number between `min` and `max` or a string matching
/// `pattern`. `number` is the name of the numeric JSON Schema type, such as `integer`.
fn bounded(number: &str, min: Value, max: Option<Value>, pattern: &str) -> Value {
    let mut object = Map::new();
    object.insert("type".to_owned(), json!([number, "string"]));
    object.insert("minimum".to_owned(), min);
    object.extend(max.map(|max| ("maximum".to_owned(), max)));
    object.insert("pattern".to_owned(), json!(pattern));
    Value::Object(object)
}
