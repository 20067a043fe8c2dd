//! Tests of configuration errors and edge cases that the snapshot tests do not cover.

use corriere::config::{ConfigError, Document};
use corriere_config::internal::DocumentInternals;

use crate::{BrokerTable, read};

#[test]
fn broker_name_may_contain_dots_hyphens_and_underscores() {
    for name in ["a", "-", ".a", "shop.eu-1_b"] {
        assert_eq!(
            read(&format!("[broker]\nname = \"{name}\""))
                .unwrap()
                .broker()
                .unwrap()
                .name,
            name
        );
    }
}

#[test]
fn multiple_configuration_errors_are_reported_together() {
    let error = read("[broker]\nnam = \"x\"\nmemory_limit = \"?\"\n[templates.t]\npriority = 10")
        .unwrap_err();
    assert_eq!(error.errors().len(), 3);
    assert!(matches!(error, ConfigError::Multiple(_)));
    let text = error.to_string();
    assert!(
        text.starts_with("3 configuration errors:\n- unknown key `broker.nam` (config.toml:2:1)"),
        "{text}"
    );
}

#[test]
fn error_for_a_missing_file_shows_the_absolute_path() {
    let error = Document::from_file("no/such/config.toml")
        .unwrap_err()
        .to_string();
    let absolute = std::env::current_dir().unwrap().join("no/such/config.toml");
    assert!(
        error.starts_with(&format!(
            "cannot read configuration file `{}`: ",
            absolute.display()
        )),
        "{error}"
    );
}

#[test]
fn error_for_invalid_utf8_includes_the_position_in_the_config_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("config.toml");
    std::fs::write(&path, b"[broker]\nname = \"K\xf6ln\"\n").unwrap();
    let error = Document::from_file(&path).unwrap_err();
    assert_eq!(
        error.to_string(),
        format!(
            "{}:2:10: invalid UTF-8; TOML files must be UTF-8 encoded",
            path.display()
        )
    );
    assert!(matches!(error, ConfigError::NotUtf8 { .. }));
}

#[test]
fn byte_order_mark_is_ignored() {
    let read = Document::from_text("config.toml", "\u{feff}[broker]\nname = \"a\"")
        .unwrap()
        .read(&[]);
    assert_eq!(read.unwrap().broker().unwrap().name, "a");
}

#[test]
fn profiles_are_rejected_if_the_configuration_was_not_loaded_from_a_file() {
    let document = Document::from_text("config.toml", "[broker]").unwrap();
    let error = document
        .with_environment([("CORRIERE_PROFILE", "prod")])
        .read(&[])
        .unwrap_err();
    assert!(matches!(error, ConfigError::ProfileWithoutFile), "{error}");
}

/// Priority and delivery mode need run-time validation when they come from a configuration file. In
/// Rust code, their types already rule out invalid values.
#[test]
fn invalid_priority_or_delivery_mode_is_rejected() {
    for (key, value, hint) in [
        ("priority", "10", "0 to 9"),
        ("priority", "-1", "0 to 9"),
        ("delivery_mode", "3", "\"persistent\""),
        ("delivery_mode", "\"3\"", "\"persistent\""),
    ] {
        let error = read(&format!("[broker]\n[templates.t]\n{key} = {value}"))
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with(&format!("`templates.t.{key}` (config.toml:3:")),
            "{error}"
        );
        assert!(error.contains(hint), "{error}");
    }
}
