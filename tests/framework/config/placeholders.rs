//! Tests the expansion of placeholders in configuration values.

use corriere::__private::BeanSettings;
use corriere::config::Document;
use corriere_config::internal::DocumentInternals;

use crate::first_lines;

fn try_expand(text: &str) -> Result<String, Vec<String>> {
    let document = Document::from_text("config.toml", text).unwrap();
    let document = document.with_environment([
        ("HOST", "mail"),
        ("EMPTY", ""),
        ("TRICK", "${connection_factories.main.url}"),
    ]);
    let read = document.read(&[]).map_err(|error| first_lines(&error))?;
    Ok(read
        .templates
        .get("a.b")
        .unwrap()
        .message_converter
        .clone()
        .unwrap()
        .value)
}

fn expand(name: &str) -> String {
    try_expand(&format!(
        "[templates.'a.b']\nmessage_converter = '{name}'\n[connection_factories.main]\nurl = \"vm://x\""
    ))
    .unwrap_or_else(|errors| panic!("{name}: {errors:?}"))
}

fn expansion_errors(name: &str) -> Vec<String> {
    try_expand(&format!("[templates.'a.b']\nmessage_converter = '{name}'")).unwrap_err()
}

#[test]
fn placeholders_are_expanded() {
    let cases = [
        ("${env:HOST}", "mail"),
        ("smtp://${env:HOST}:${env:PORT:-2525}/", "smtp://mail:2525/"),
        (
            "${env:NONE:-smtp://127.0.0.1:2525}",
            "smtp://127.0.0.1:2525",
        ),
        ("${connection_factories.main.url}", "vm://x"),
        ("${no.such.key:-fallback}", "fallback"),
        ("${no.such.key:-${env:HOST}}", "mail"),
        ("[${env:EMPTY}]", "[]"),
        ("[${env:NONE:-}]", "[]"),
        ("costs $5 {x}", "costs $5 {x}"),
        ("$${env:HOST}", "${env:HOST}"),
    ];
    for (input, expected) in cases {
        assert_eq!(expand(input), expected, "{input}");
    }
}

#[test]
fn placeholders_inside_environment_values_are_not_expanded() {
    assert_eq!(expand("${env:TRICK}"), "${connection_factories.main.url}");
    let document = Document::from_text(
        "config.toml",
        "[beans.m]\ntype = \"m\"\nurl = '${beans.m.type}'",
    )
    .unwrap();
    for value in ["hun${ter2", "${env:HOME}", "$${", "}"] {
        let read = document
            .clone()
            .with_environment([("CORRIERE__BEANS__M__TYPE", value), ("HOME", "/")])
            .read(&[])
            .unwrap_or_else(|error| panic!("{error}"));
        let bean = read.beans.get("m").unwrap();
        assert_eq!(bean.bean_type.value, value);
        let settings = BeanSettings::from(&bean.settings)
            .read::<std::collections::HashMap<String, String>>()
            .unwrap();
        assert_eq!(settings["url"], value);
    }
}

#[test]
fn unresolvable_placeholders_are_rejected() {
    let cases = [
        (
            "${env:NONE}",
            "`${env:NONE}` has no default, and environment variable `NONE` is not set",
        ),
        (
            "${no.such.key}",
            "`${no.such.key}` has no default, and key `no.such.key` is not defined",
        ),
        ("${env:HOST", "`${env:HOST` has no closing brace"),
        (
            "${file:/no/such/secret}",
            "`${file:/no/such/secret}` has no default, and file `/no/such/secret` does not exist",
        ),
        (
            "${templates}",
            "`${templates}` refers to a value that is not a string or number",
        ),
        (
            "${templates.\"a.b\".message_converter}",
            "`${templates.\"a.b\".message_converter}` refers to itself through \
             `templates.\"a.b\".message_converter`",
        ),
        // A self-reference is also detected if the key is written with different quoting and
        // spacing.
        (
            "${\"templates\" . \"a.b\".\"message_converter\"}",
            "`${\"templates\" . \"a.b\".\"message_converter\"}` refers to itself through \
             `templates.\"a.b\".message_converter`",
        ),
        (
            "${a..b}",
            "`${a..b}` is invalid; expected `${env:NAME}`, `${file:PATH}` or `${table.key}`",
        ),
    ];
    for (input, expected) in cases {
        assert_eq!(
            expansion_errors(input),
            [format!(
                "`templates.\"a.b\".message_converter` (config.toml:2:22): placeholder {expected}"
            )],
            "{input}"
        );
    }
}

#[test]
fn placeholder_cycle_is_rejected() {
    let errors = try_expand(
        "[templates.a]\nmessage_converter = '${templates.b.message_converter}'\n[templates.b]\nmessage_converter = \
         '${templates.a.message_converter}'",
    )
    .unwrap_err();
    assert_eq!(errors.len(), 2, "{errors:?}");
    assert!(
        errors
            .iter()
            .all(|error| error.contains("refers to itself")),
        "{errors:?}"
    );
}
