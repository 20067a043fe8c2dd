//! Sample values used to check that the parser and the JSON Schema accept the same input.

use super::validator::is_accepted;
use corriere_config::Document;
use corriere_config::internal::DocumentInternals;
use corriere_config::schema::{KeyKind, KeySchema, Shape, TABLES, TableSchema};

/// Sample values for one type of key. The values in `invalid_for_parser` pass the JSON Schema but
/// are rejected by the parser.
struct Samples {
    valid: Vec<String>,
    invalid: Vec<String>,
    invalid_for_parser: Vec<String>,
}

fn strings(values: &[&str]) -> Vec<String> {
    values.iter().map(|value| (*value).to_owned()).collect()
}

fn samples(kind: KeyKind) -> Samples {
    let (mut valid, mut invalid, mut parser_only) = match kind {
        KeyKind::Text(_) | KeyKind::Name(_) => (
            strings(&["\"some-name\""]),
            strings(&["5", "true", "[]"]),
            vec![],
        ),
        KeyKind::Boolean => {
            let valid = strings(&["true", "false", "\"${env:NONE:-true}\""]);
            (valid, strings(&["1", "\"yes\"", "[]"]), vec![])
        }
        KeyKind::Integer { min, max } => {
            let valid = vec![
                min.to_string(),
                max.to_string(),
                format!("\"${{env:NONE:-{min}}}\""),
            ];
            let invalid = vec![(min - 1).to_string(), (max + 1).to_string()];
            (
                valid,
                [invalid, strings(&["1.5", "\"many\"", "true"])].concat(),
                vec![],
            )
        }
        KeyKind::Factor => (
            strings(&["1", "2.5"]),
            strings(&["0.5", "-1", "\"twice\""]),
            strings(&["\"${env:NONE:-0}\""]),
        ),
        KeyKind::Duration { may_be_zero } => {
            let zero = strings(&["\"0s\""]);
            let (valid, parser_only) = if may_be_zero {
                (zero, vec![])
            } else {
                (vec![], zero)
            };
            let valid = [
                valid,
                strings(&["\"20s\"", "\"1h 30m\"", "\"${env:NONE:-5ms}\""]),
            ]
            .concat();
            (
                valid,
                strings(&["20", "\"20\"", "\"5 parsecs\"", "\"-5s\"", "true"]),
                parser_only,
            )
        }
        KeyKind::DurationOrMilliseconds { min } => {
            let valid = vec![
                min.to_string(),
                "\"60000\"".to_owned(),
                "\"40s\"".to_owned(),
            ];
            (
                valid,
                vec![
                    (min - 1).to_string(),
                    "\"soon\"".to_owned(),
                    "true".to_owned(),
                ],
                vec![],
            )
        }
        KeyKind::Size { min, max } => {
            let bounds = [Some(min), max]
                .into_iter()
                .flatten()
                .map(|bytes| bytes.to_string());
            let out_of_range = [min.checked_sub(1), max.map(|max| max + 1)];
            let zero = if min > 0 {
                strings(&["\"0B\""])
            } else {
                vec![]
            };
            let out_of_range = out_of_range
                .into_iter()
                .flatten()
                .map(|bytes| bytes.to_string())
                .collect();
            let valid = bounds.chain(strings(&["\"4MiB\"", "\"5mb\""])).collect();
            (
                valid,
                [out_of_range, strings(&["\"64 MiBs\"", "-1", "true"])].concat(),
                zero,
            )
        }
        KeyKind::OneOf(words) => {
            let valid = words.iter().map(|word| format!("\"{word}\"")).collect();
            (valid, strings(&["\"AUTO\"", "3"]), vec![])
        }
        KeyKind::Concurrency => {
            let invalid = strings(&[
                "0",
                "\"0\"",
                "\"0-2\"",
                "\"5-\"",
                "\"a-b\"",
                "\" 2 - 4 \"",
                "1.5",
                "[2, 8]",
            ]);
            (
                strings(&["5", "\"5\"", "\"2-8\""]),
                invalid,
                strings(&["\"5-2\""]),
            )
        }
        KeyKind::Map => (
            strings(&["{ a = 1, b = \"c\" }"]),
            strings(&["5", "[]", "{ a = [] }"]),
            vec![],
        ),
        KeyKind::List(_) => (
            strings(&["[]", "[\"a\", \"b\"]"]),
            strings(&["5", "[5]", "\"a\""]),
            vec![],
        ),
        KeyKind::Table(_) | KeyKind::Tables(_) => (vec![], strings(&["5", "\"a\"", "[]"]), vec![]),
    };
    valid.dedup();
    invalid.dedup();
    parser_only.dedup();
    Samples {
        valid,
        invalid,
        invalid_for_parser: parser_only,
    }
}

/// Builds a minimal configuration that sets `key` to `value` in `table`, or in its nested table
/// `inner`.
fn with_key(table: &TableSchema, inner: Option<&str>, key: &KeySchema, value: &str) -> String {
    // Use a name that is also a valid listener id.
    let header = match table.shape {
        Shape::Single => table.name.to_owned(),
        Shape::Named | Shape::Open => format!("{}.on_order", table.name),
    };
    let required = table
        .keys
        .iter()
        .filter(|other| other.is_required() && other.name != key.name);
    let mut text = format!("[{header}]\n");
    for other in required {
        text.push_str(&format!("{} = \"x\"\n", other.name));
    }

    if let Some(inner) = inner {
        text.push_str(&format!("[{header}.{inner}]\n"));
    }
    // A policy or a permission rule requires a destination pattern.
    if inner
        .is_some_and(|inner| inner.starts_with("policies.") || inner.starts_with("permissions."))
        && !matches!(key.name, "queue" | "topic")
    {
        text.push_str("queue = \"orders.>\"\n");
    }

    if inner.is_some_and(|inner| inner.starts_with("forwards.")) {
        if !matches!(key.name, "queue" | "topic") {
            text.push_str("queue = \"orders\"\n");
        }
        if key.name != "to" {
            text.push_str("to = [\"audit\"]\n");
        }
    }

    if inner.is_some_and(|inner| inner.starts_with("virtual_topics.")) && key.name != "topic" {
        text.push_str("topic = \"events.>\"\n");
    }
    if inner.is_some_and(|inner| inner.starts_with("bridges.")) && key.name != "url" {
        text.push_str("url = \"tcp://127.0.0.1:61616\"\n");
    }

    if key.name == "store_limit" {
        text.push_str("max_file_length = \"16KiB\"\n");
    }
    text + &format!("{} = {value}\n", key.name)
}

#[test]
fn parser_and_json_schema_agree_on_every_key() {
    let parse = |text: &str| {
        Document::from_text("config.toml", text)
            .expect("valid TOML")
            .read(&["on_order"])
            .map(drop)
    };
    let check = |table: &TableSchema, inner: Option<&str>, key: &KeySchema| {
        let Samples {
            mut valid,
            invalid,
            invalid_for_parser,
        } = samples(key.kind);
        if key.name == "selector" && inner.is_some_and(|inner| inner.starts_with("forwards.")) {
            valid = strings(&["\"size > 1\""]);
        }
        valid.extend(
            key.default
                .into_iter()
                .chain(key.activemq)
                .map(str::to_owned),
        );
        for value in valid {
            let text = with_key(table, inner, key, &value);
            parse(&text).unwrap_or_else(|error| panic!("{text}{error}"));
            assert!(is_accepted(&text), "JSON Schema rejected: {text}");
        }
        for value in invalid {
            let text = with_key(table, inner, key, &value);
            assert!(parse(&text).is_err(), "parser accepted: {text}");
            assert!(!is_accepted(&text), "JSON Schema accepted: {text}");
        }
        for value in invalid_for_parser {
            let text = with_key(table, inner, key, &value);
            assert!(parse(&text).is_err(), "parser accepted: {text}");
            assert!(
                is_accepted(&text),
                "JSON Schema unexpectedly rejected: {text}"
            );
        }
    };
    for table in TABLES {
        for key in table.keys {
            check(table, None, key);
            if let KeyKind::Table(keys) = key.kind {
                keys.iter()
                    .for_each(|inner| check(table, Some(key.name), inner));
            }
            if let KeyKind::Tables(keys) = key.kind {
                let name = format!("{}.some_name", key.name);
                keys.iter()
                    .for_each(|inner| check(table, Some(&name), inner));
            }
        }
    }
}
