//! A minimal JSON Schema validator that supports only the keywords used in the generated schema.

use std::sync::LazyLock;

use config::{FileFormat, Format};
use regex_lite::Regex;
use serde_json::Value;

use corriere_config::schema::json_schema;

/// Returns whether a TOML configuration is valid according to the JSON Schema.
pub(super) fn is_accepted(toml: &str) -> bool {
    static SCHEMA: LazyLock<Value> = LazyLock::new(json_schema);
    accepts(&SCHEMA, &json(toml))
}

fn json(toml: &str) -> Value {
    let tree = FileFormat::Toml
        .parse(None, toml)
        .unwrap_or_else(|error| panic!("{toml}: {error}"));
    config::Value::new(None, tree)
        .try_deserialize()
        .expect("TOML without dates converts to JSON")
}

fn accepts(schema: &Value, value: &Value) -> bool {
    let keywords = schema.as_object().expect("schema is an object");
    keywords
        .iter()
        .all(|(keyword, argument)| match keyword.as_str() {
            "$schema" | "title" | "description" | "default" => true,
            "type" => match argument {
                Value::Array(types) => types.iter().any(|name| is_of_type(value, name)),
                name => is_of_type(value, name),
            },
            "enum" => argument
                .as_array()
                .is_some_and(|values| values.contains(value)),
            "anyOf" => argument
                .as_array()
                .is_some_and(|any| any.iter().any(|schema| accepts(schema, value))),
            "pattern" => value.as_str().is_none_or(|text| {
                Regex::new(argument.as_str().expect("pattern is a string"))
                    .expect("valid regex")
                    .is_match(text)
            }),
            "minimum" => value
                .as_f64()
                .is_none_or(|number| Some(number) >= argument.as_f64()),
            "maximum" => value
                .as_f64()
                .is_none_or(|number| Some(number) <= argument.as_f64()),
            "items" => value
                .as_array()
                .is_none_or(|items| items.iter().all(|item| accepts(argument, item))),
            "properties" => value.as_object().is_none_or(|object| {
                object.iter().all(|(key, value)| {
                    argument
                        .get(key)
                        .is_none_or(|schema| accepts(schema, value))
                })
            }),
            "additionalProperties" => value.as_object().is_none_or(|object| {
                let known = |key: &str| {
                    keywords
                        .get("properties")
                        .is_some_and(|known| known.get(key).is_some())
                };
                let mut others = object.iter().filter(|(key, _)| !known(key));
                match argument {
                    Value::Bool(allowed) => *allowed || others.next().is_none(),
                    schema => others.all(|(_, value)| accepts(schema, value)),
                }
            }),
            _ => panic!("unsupported keyword `{keyword}`"),
        })
}

fn is_of_type(value: &Value, name: &Value) -> bool {
    match name.as_str() {
        Some("object") => value.is_object(),
        Some("array") => value.is_array(),
        Some("string") => value.is_string(),
        Some("boolean") => value.is_boolean(),
        Some("integer") => value.is_i64() || value.is_u64(),
        Some("number") => value.is_number(),
        _ => panic!("unsupported type `{name}`"),
    }
}

#[test]
fn json_schema_accepts_all_example_configurations() {
    let examples = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
    let mut found = 0;
    for example in std::fs::read_dir(examples).expect("examples directory exists") {
        let path = example
            .expect("readable directory entry")
            .path()
            .join("config.toml");
        let Ok(text) = std::fs::read_to_string(&path) else {
            continue;
        };
        assert!(is_accepted(&text), "{}", path.display());
        found += 1;
    }
    assert!(found >= 4, "{found}");
}

#[test]
fn json_schema_rejects_unknown_keys_except_in_bean_tables() {
    for valid in [
        "",
        "[beans.mailer]\ntype = \"smtp_mailer\"\nurl = \"smtp://h\"\ntimeout = 30\n[beans.mailer.inner]\na = [1]",
        "[destinations]\norders = { queue = \"shop.orders\" }\n\"Orders.IN\" = { topic = \"x\" }",
        "[broker]\nlisten = [\"tcp://127.0.0.1:${env:PORT:-0}\"]\n[broker.redelivery]\nbackoff_multiplier = \"${env:FACTOR}\"",
        // The required `url` key may be omitted, because a profile or the environment could supply
        // it.
        "[connection_factories.main]\nprefetch = { queue = 1 }",
    ] {
        assert!(is_accepted(valid), "{valid}");
    }

    for invalid in [
        "[brokr]",
        "broker = 1",
        "[broker]\nnme = \"x\"",
        "[broker.redelivery]\nmax_redeliveries = 6",
        "[templates]\nx = 1",
        "[listeners.on_order]\nconcurency = \"2\"",
        "[connection_factories.main]\nprefetch = { queues = 1 }",
        "[beans.mailer]\ntype = 1",
        "[destinations]\norders = \"shop.orders\"",
    ] {
        assert!(!is_accepted(invalid), "{invalid}");
    }
}
