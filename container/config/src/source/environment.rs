//! Environment overrides such as `CORRIERE__TEMPLATES__ORDER_TEMPLATE__RECEIVE_TIMEOUT=5s`.
//!
//! Path segments are separated by double underscores, so that names can contain single underscores.
//! Each segment is matched case-insensitively against the schema's keys and the user-defined table
//! names. A `CORRIERE__` variable that matches no key is an error.

use std::collections::HashMap;
use std::sync::Arc;

use config::{Map, Value, ValueKind};
use corriere_core::nearest::nearest;

use crate::diagnostics::{
    ConfigError, ConfigErrors, Location, Origin, SourceSpan, SourceText, origin,
};
use crate::schema::{self, KeyKind, KeySchema, Shape};
use crate::{DEFAULT_CONTAINER, DEFAULT_TEMPLATE, key_path, unsupported};

/// The environment variable that lists the active profiles.
const PROFILE: &str = "CORRIERE_PROFILE";

/// The environment variable that names the configuration file.
pub(crate) const CONFIG: &str = "CORRIERE_CONFIG";

const PREFIX: &str = "CORRIERE__";
const CHECK: &str = "CORRIERE_CHECK";

/// The environment variables that the command-line tools read. They cause no "ignoring environment
/// variable" warning, because operators often set them in the shell that starts the broker.
const CLI_VARIABLES: [&str; 4] = [
    "CORRIERE_ADMIN",
    "CORRIERE_CA",
    "CORRIERE_USER",
    "CORRIERE_PASSWORD",
];

/// Returns the name and value of the `CORRIERE_PROFILE` variable, if it is set and not empty. The
/// name is matched case-insensitively.
pub(crate) fn profiles(environment: &HashMap<String, String>) -> Option<(&str, &str)> {
    let found = environment
        .iter()
        .find(|(variable, _)| variable.eq_ignore_ascii_case(PROFILE));
    found
        .map(|(variable, profiles)| (variable.as_str(), profiles.as_str()))
        .filter(|(_, profiles)| !profiles.is_empty())
}

/// Returns whether `CORRIERE_CHECK` requests validation instead of startup.
///
/// # Errors
/// Returns [`ConfigError::Value`] if the variable is not a boolean.
pub(crate) fn is_check_requested(
    environment: &HashMap<String, String>,
) -> Result<bool, ConfigError> {
    let found = environment
        .iter()
        .find(|(variable, _)| variable.eq_ignore_ascii_case(CHECK));
    let Some((variable, value)) = found else {
        return Ok(false);
    };

    match value.trim().to_lowercase().as_str() {
        "1" | "true" | "yes" | "on" => Ok(true),
        "" | "0" | "false" | "no" | "off" => Ok(false),
        _ => {
            let (source, range) = SourceText::variable(variable, value, false);
            let part = SourceSpan {
                source: Arc::new(source),
                range,
            };
            let origin = Origin::Environment {
                variable: variable.clone(),
            };
            Err(ConfigError::Value {
                location: Location::new(CHECK.to_owned(), origin).with_span(Some(part)),
                found: format!("\"{value}\""),
                expected: "1 to validate without starting, or 0".to_owned(),
            })
        }
    }
}

/// Applies all `CORRIERE__` environment variables to `tree` as overrides.
///
/// `named` is the configuration merged from files and code. It supplies the user-defined table
/// names that can appear in a variable's name.
pub(crate) fn overlay(
    tree: &mut Map<String, Value>,
    named: &Map<String, Value>,
    environment: &HashMap<String, String>,
    listeners: &[&str],
    problems: &mut ConfigErrors,
) {
    let mut variables: Vec<_> = environment.iter().collect();
    variables.sort_unstable();

    let mut set: HashMap<Vec<String>, &str> = HashMap::new();
    for (variable, value) in variables {
        // Convert ASCII only, so that byte offsets match the original name.
        let upper = variable.to_ascii_uppercase();
        if let Some(rest) = upper.strip_prefix(PREFIX) {
            let parts: Vec<&str> = rest.split("__").collect();
            match target(named, &parts, listeners) {
                Ok(target) => {
                    if let Some(other) = set.insert(target.path.clone(), variable) {
                        let key = key_path::format(&target.path);
                        let variables = [other.to_owned(), variable.clone()];
                        problems.push(ConfigError::DuplicateVariable { key, variables });
                    }

                    let origin = origin::variable(variable);
                    let kind = if target.is_list {
                        list(&origin, value)
                    } else {
                        value.clone().into()
                    };
                    let path: Vec<&str> = target.path.iter().map(String::as_str).collect();
                    key_path::put(tree, &path, Value::new(Some(&origin), kind));
                }
                Err(mismatch) => problems.push(ConfigError::UnknownVariable {
                    location: unknown_location(variable, &parts, mismatch.at),
                    reason: mismatch.reason,
                    nearest: mismatch
                        .nearest
                        .map(|parts| format!("{PREFIX}{}", parts.join("__"))),
                }),
            }
        }
    }
}

/// Returns a warning for each variable that begins with `CORRIERE_` but that Corriere does not
/// read.
///
/// Such a variable is not an error, because other tools may use the same prefix. See [`overlay`]
/// for the meaning of `named`.
pub(crate) fn ignored_variables(
    named: &Map<String, Value>,
    environment: &HashMap<String, String>,
    listeners: &[&str],
) -> Vec<String> {
    // Compare the names without their prefix, because the common prefix would make every name look
    // similar to the known names.
    let suffix = |name: &str| name.trim_start_matches("CORRIERE_").to_owned();

    let mut warnings = Vec::new();
    for (variable, value) in environment {
        if !is_ignored(variable) || is_service_link(variable, value) {
            continue;
        }

        let upper = variable.to_ascii_uppercase();
        let known = nearest(&suffix(&upper), [PROFILE, CHECK, CONFIG].map(suffix));
        let intended = known
            .map(|name| format!("CORRIERE_{name}"))
            .or_else(|| with_two_underscores(named, &upper, listeners));
        let advice = match intended {
            Some(intended) => format!("did you mean {intended}?"),
            None => "expected the form CORRIERE__TABLE__KEY".to_owned(),
        };
        warnings.push(format!(
            "ignoring environment variable {variable}; {advice}"
        ));
    }

    warnings.sort_unstable();
    warnings
}

/// Returns whether `variable` looks like a variable that Kubernetes generates for a service. Such
/// variables have Corriere's prefix if the name of the service begins with `corriere`.
fn is_service_link(variable: &str, value: &str) -> bool {
    let has_part = ["_SERVICE_HOST", "_SERVICE_PORT", "_PORT_"]
        .iter()
        .any(|part| variable.contains(part));
    has_part || (variable.ends_with("_PORT") && value.contains("://"))
}

fn is_ignored(variable: &str) -> bool {
    let upper = variable.to_ascii_uppercase();
    let is_read = upper.starts_with(PREFIX)
        || [PROFILE, CHECK].contains(&upper.as_str())
        || variable == CONFIG
        || CLI_VARIABLES.contains(&variable);
    upper.starts_with("CORRIERE_") && !is_read
}

/// Suggests the correct variable name when `_` was used as the separator instead of `__`.
fn with_two_underscores(
    named: &Map<String, Value>,
    variable: &str,
    listeners: &[&str],
) -> Option<String> {
    let mut all = Vec::new();
    known_variables(named, listeners, &mut all);
    let collapse = |text: &str| text.replace("__", "_");
    all.into_iter()
        .find(|known| collapse(known) == collapse(variable))
}

/// Appends the environment variable name of every known configuration key to `all`. The
/// user-defined table names in these keys are taken from the configuration in `named` and from the
/// listener ids in `listeners`.
fn known_variables(named: &Map<String, Value>, listeners: &[&str], all: &mut Vec<String>) {
    for table in schema::table_names().into_iter().filter_map(schema::table) {
        let mut names: Vec<&str> = match named.get(table.name).map(|value| &value.kind) {
            Some(ValueKind::Table(values)) if table.shape != Shape::Single => {
                values.keys().map(String::as_str).collect()
            }
            _ => Vec::new(),
        };
        if table.name == "listeners" {
            names.extend(listeners);
        }

        if table.shape == Shape::Single {
            collect_variables(&format!("{PREFIX}{}", table.name), table.keys, all);
        }
        for name in names {
            collect_variables(&format!("{PREFIX}{}__{name}", table.name), table.keys, all);
        }
    }
}

fn collect_variables(prefix: &str, keys: &[KeySchema], all: &mut Vec<String>) {
    for key in keys {
        let name = format!("{prefix}__{}", key.name);
        match key.kind {
            KeyKind::Table(keys) => collect_variables(&name, keys, all),
            // Skip nested tables with user-defined names, because the schema does not list those
            // names.
            KeyKind::Tables(_) => {}
            _ => all.push(name.to_uppercase()),
        }
    }
}

/// Returns the error location for an environment variable that matches no key. The location
/// underlines the name segment `parts[at]`. The variable's value is masked because it may be
/// secret.
fn unknown_location(variable: &str, parts: &[&str], at: usize) -> Location {
    let (source, _) = SourceText::variable(variable, "", true);
    let start = PREFIX.len()
        + parts
            .iter()
            .take(at)
            .map(|part| part.len() + 2)
            .sum::<usize>();
    let end = start + parts.get(at).map_or(0, |part| part.len());
    let part = SourceSpan {
        source: Arc::new(source),
        range: start.min(variable.len())..end.min(variable.len()),
    };
    Location::new(
        variable.to_owned(),
        Origin::Environment {
            variable: variable.to_owned(),
        },
    )
    .with_span(Some(part))
}

struct Target {
    path: Vec<String>,
    is_list: bool,
}

/// Describes why an environment variable matches no configuration key, with a suggested correction.
struct Mismatch {
    /// Index of the first segment of the variable name that matches no configuration key.
    at: usize,
    reason: String,
    nearest: Option<Vec<String>>,
}

fn target(
    tree: &Map<String, Value>,
    parts: &[&str],
    listeners: &[&str],
) -> Result<Target, Mismatch> {
    let (first, rest) = parts.split_first().unwrap_or((&"", &[]));
    if let Some(reason) = unsupported::missing_feature(&[&first.to_ascii_lowercase()]) {
        return Err(Mismatch {
            at: 0,
            reason,
            nearest: None,
        });
    }

    let tables = schema::table_names();
    let table = tables
        .iter()
        .find(|table| segment_matches(table, first))
        .and_then(|table| schema::table(table))
        .ok_or_else(|| mismatch("table", parts, 0, &tables))?;
    if table.shape == Shape::Single {
        return key(tree, vec![table.name.to_owned()], table.keys, parts, 1);
    }

    let defined = match tree.get(table.name).map(|value| &value.kind) {
        Some(ValueKind::Table(values)) => values.keys().map(String::as_str).collect(),
        _ => Vec::new(),
    };
    let mut names: Vec<&str> = defined;
    if table.name == "listeners" {
        names.extend(
            listeners
                .iter()
                .filter(|id| !names.contains(id))
                .copied()
                .collect::<Vec<_>>(),
        );
    }

    // The auto-configured components exist without a table, so a variable can refer to them.
    match table.name {
        "connection_factories" if names.is_empty() => names.push("default"),
        "templates" if names.is_empty() => names.push(DEFAULT_TEMPLATE),
        "listener_containers" if !names.contains(&DEFAULT_CONTAINER) => {
            names.push(DEFAULT_CONTAINER);
        }
        _ => {}
    }

    let Some((name, length)) = match_name(&names, rest) else {
        return Err(if rest.len() < 2 {
            let reason = format!("`{}` must be followed by a name and a key", table.name);
            Mismatch {
                at: 0,
                reason,
                nearest: None,
            }
        } else {
            mismatch(&format!("`{}`", table.name), parts, 1, &names)
        });
    };

    let path = vec![table.name.to_owned(), name.to_owned()];
    if table.shape == Shape::Open {
        return Ok(user_defined_key(tree, path, &parts[1 + length..]));
    }
    key(tree, path, table.keys, parts, 1 + length)
}

/// Finds the table name in `names` that matches the leading segments of an environment variable's
/// name. The last segment is excluded because it must name a key. Returns the table name and the
/// number of segments matched.
fn match_name<'a>(names: &[&'a str], parts: &[&str]) -> Option<(&'a str, usize)> {
    // Try the longest match first, because a name may itself contain a double underscore.
    (1..parts.len()).rev().find_map(|length| {
        let part = parts[..length].join("__");
        // Prefer an exact match to one that differs in special characters.
        let mut similar = names.iter().filter(|name| segment_matches(name, &part));
        let exact = names.iter().find(|name| name.eq_ignore_ascii_case(&part));
        exact.or_else(|| similar.next()).map(|name| (*name, length))
    })
}

/// Resolves the remaining segments of a variable name, `parts[at..]`, to a key in the table at
/// `path`.
fn key(
    tree: &Map<String, Value>,
    mut path: Vec<String>,
    keys: &[KeySchema],
    parts: &[&str],
    at: usize,
) -> Result<Target, Mismatch> {
    let names: Vec<_> = keys.iter().map(|key| key.name).collect();
    let scope = format!("key in `{}`", path.join("."));

    let Some(part) = parts.get(at) else {
        let reason = format!(
            "`{}` is a table and must be followed by a key",
            path.join(".")
        );
        return Err(Mismatch {
            at: at.saturating_sub(1),
            reason,
            nearest: None,
        });
    };
    let Some(key_schema) = keys.iter().find(|key| segment_matches(key.name, part)) else {
        path.push(part.to_lowercase());
        return Err(
            match unsupported::advice(&path.iter().map(String::as_str).collect::<Vec<_>>()) {
                Some(advice) => Mismatch {
                    at,
                    reason: format!("`{}` is not supported; {advice}", path.join(".")),
                    nearest: None,
                },
                None => mismatch(&scope, parts, at, &names),
            },
        );
    };

    path.push(key_schema.name.to_owned());
    match key_schema.kind {
        KeyKind::Table(keys) => key(tree, path, keys, parts, at + 1),
        KeyKind::Tables(keys) => {
            let names = table_at(tree, &path)
                .into_iter()
                .flat_map(Map::keys)
                .map(String::as_str);
            let names: Vec<_> = names.collect();
            let rest = parts.get(at + 1..).unwrap_or_default();
            if let Some((name, length)) = match_name(&names, rest) {
                path.push(name.to_owned());
                return key(tree, path, keys, parts, at + 1 + length);
            }

            if rest.len() < 2 || rest[0].is_empty() {
                let reason = format!("`{}` must be followed by a name and a key", path.join("."));
                return Err(Mismatch {
                    at,
                    reason,
                    nearest: None,
                });
            }

            // The variable defines a new table, unless its name looks like a misspelling of an
            // existing one.
            let misspelling = mismatch(&format!("`{}`", path.join(".")), parts, at + 1, &names);
            if misspelling.nearest.is_some() {
                return Err(misspelling);
            }

            path.push(rest[0].to_lowercase());
            key(tree, path, keys, parts, at + 2)
        }
        _ if parts.len() > at + 1 => Err(Mismatch {
            at: at + 1,
            reason: format!("`{}` is not a table", path.join(".")),
            nearest: None,
        }),
        kind => Ok(Target {
            path,
            is_list: matches!(kind, KeyKind::List(_)),
        }),
    }
}

/// Resolves the segments of a variable name to a user-defined key. A segment that matches an
/// existing key refers to that key. Any other segment is lowercased to form a new key.
fn user_defined_key(tree: &Map<String, Value>, mut path: Vec<String>, parts: &[&str]) -> Target {
    for part in parts {
        let existing = table_at(tree, &path)
            .and_then(|table| table.keys().find(|key| segment_matches(key, part)));
        path.push(existing.cloned().unwrap_or_else(|| part.to_lowercase()));
    }
    Target {
        path,
        is_list: false,
    }
}

fn table_at<'a>(tree: &'a Map<String, Value>, path: &[String]) -> Option<&'a Map<String, Value>> {
    let mut table = tree;
    for segment in path {
        match &table.get(segment)?.kind {
            ValueKind::Table(inner) => table = inner,
            _ => return None,
        }
    }
    Some(table)
}

/// Returns whether a key or table name matches a segment of an environment variable's name. The
/// comparison ignores case and treats non-alphanumeric characters as underscores.
fn segment_matches(name: &str, part: &str) -> bool {
    let normalize = |text: &str| {
        text.chars()
            .flat_map(char::to_uppercase)
            .map(|character| {
                if character.is_alphanumeric() {
                    character
                } else {
                    '_'
                }
            })
            .collect::<String>()
    };
    normalize(name) == normalize(part)
}

fn mismatch(scope: &str, parts: &[&str], at: usize, known: &[&str]) -> Mismatch {
    let part = parts.get(at).copied().unwrap_or_default();
    let reason = if scope.starts_with('`') {
        format!("no `{}` in {scope}", part.to_lowercase())
    } else {
        format!("no {scope} named `{}`", part.to_lowercase())
    };

    let nearest = nearest(part, known.iter().copied()).map(|name| {
        let mut parts: Vec<_> = parts.iter().map(ToString::to_string).collect();
        parts[at] = name.to_uppercase();
        parts
    });

    Mismatch {
        at,
        reason,
        nearest,
    }
}

/// Parses `["one", "two"]` or `one, two`. Returns `None` for a malformed bracketed list.
#[must_use]
pub fn parse_list(value: &str) -> Option<Vec<String>> {
    if value.trim_start().starts_with('[') {
        return serde_json::from_str(value).ok();
    }
    Some(
        value
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .map(str::to_owned)
            .collect(),
    )
}

pub(super) fn list(origin: &str, value: &str) -> ValueKind {
    // Keep a malformed list as a string, so that validation reports it with its location.
    let Some(items) = parse_list(value) else {
        return value.into();
    };
    let origin = origin.to_owned();
    ValueKind::Array(
        items
            .into_iter()
            .map(|item| Value::new(Some(&origin), item))
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_of_a_kubernetes_service_cause_no_warning() {
        let names = [
            "CORRIERE_SERVICE_HOST",
            "CORRIERE_PORT_61616_TCP_ADDR",
            "CORRIERE_PROFILE",
            "CORRIERE_PROFIL",
        ];
        let environment = HashMap::from(names.map(|name| (name.to_owned(), String::new())));
        assert_eq!(
            ignored_variables(&Map::new(), &environment, &[]),
            ["ignoring environment variable CORRIERE_PROFIL; did you mean CORRIERE_PROFILE?"]
        );
    }
}
