//! Tests that the schema agrees with the parser, the documentation and the JSON Schema.

mod markdown;
mod samples;
mod validator;

use std::fs;
use std::path::Path;

use corriere_config::schema::{json_schema, table_names};
use serde_json::Value;

use self::markdown::{render, tables};

#[test]
fn every_config_table_appears_exactly_once_in_the_schema() {
    assert_eq!(
        table_names(),
        [
            "application",
            "beans",
            "broker",
            "connection_factories",
            "data_sources",
            "destinations",
            "listener_containers",
            "listeners",
            "management",
            "message_converters",
            "templates"
        ]
    );
}

/// Asserts that a generated file in `docs` is up to date, or rewrites it if `CONFIG_DOCS=overwrite`
/// is set.
fn check_generated(name: &str, expected: impl FnOnce(&str) -> String) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../docs")
        .join(name);
    let current = fs::read_to_string(&path).unwrap_or_default();
    let expected = expected(&current);
    if std::env::var_os("CONFIG_DOCS").is_some_and(|mode| mode == "overwrite") {
        fs::write(&path, expected).expect("file should be writable");
        return;
    }
    assert!(
        current == expected,
        "docs/{name} is out of date; regenerate it with `CONFIG_DOCS=overwrite cargo test --test \
         framework schema::`"
    );
}

#[test]
fn configuration_reference_is_up_to_date() {
    check_generated("configuration.md", |current| {
        let (text, mut markers) = render(current);
        let mut expected: Vec<_> = tables().into_iter().map(|(name, _)| name).collect();
        expected.push("preset activemq".to_owned());
        expected.sort();
        markers.sort();
        assert_eq!(markers, expected, "markers in docs/configuration.md");
        text
    });
}

#[test]
fn json_schema_file_is_up_to_date() {
    check_generated("configuration.schema.json", |_| {
        serde_json::to_string_pretty(&json_schema()).expect("schema should serialize") + "\n"
    });
}

#[test]
fn defaults_are_valid_json() {
    for (table, keys) in tables() {
        for key in keys {
            for value in [key.default, key.activemq].into_iter().flatten() {
                serde_json::from_str::<Value>(value)
                    .unwrap_or_else(|error| panic!("{table}.{}: {value}: {error}", key.name));
            }
        }
    }
}

#[test]
fn every_key_has_a_single_line_description_and_consistent_defaults() {
    for (table, keys) in tables() {
        for key in keys {
            let texts = [
                Some(key.description),
                key.equivalent,
                key.default,
                key.activemq,
            ];
            assert!(!key.description.is_empty(), "{table}.{}", key.name);
            assert!(
                texts.into_iter().flatten().all(|text| !text.contains('\n')),
                "{table}.{}",
                key.name
            );
            for default in [false, true]
                .into_iter()
                .filter_map(|has_preset| key.default_value(has_preset))
            {
                assert!(key.admits(&default), "{table}.{}", key.name);
            }
            assert!(
                key.activemq.is_none() || key.activemq != key.default,
                "{table}.{}",
                key.name
            );
        }
    }
}
