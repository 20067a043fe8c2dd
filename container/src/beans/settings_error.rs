//! Deserialization errors for bean settings.

use std::fmt;

use config::{Value, ValueKind};
use corriere_core::nearest::{did_you_mean, did_you_mean_inline, nearest};
use serde::de::{Error, Expected, Unexpected};

use super::BeanBuildError;
use crate::config::misplaced_table;

/// What a string field expects in place of a number.
pub(super) const QUOTED: &str = "a string; put the value in quotes";

/// A deserialization error with the path of the offending key.
#[derive(Debug)]
pub(super) struct SettingsError {
    /// The path of the offending key, starting with the innermost segment.
    path: Vec<String>,
    cause: Reason,
    /// The value that had the wrong type. It serves to find the key, and is never shown.
    mistyped: Option<Box<Mistyped>>,
}

struct Mistyped {
    value: ValueKind,
    /// The name of the value's type, such as "a string".
    description: &'static str,
}

impl fmt::Debug for Mistyped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.description)
    }
}

#[derive(Debug)]
enum Reason {
    /// An invalid value.
    Value { found: String, expected: String },
    /// A duplicate key.
    Duplicate(String),
    /// A missing required key.
    Missing(&'static str),
    /// An unknown key. Contains the key and the list of valid keys.
    Unknown(String, &'static [&'static str]),
    /// An error message from a custom deserializer. The message may contain the setting's value.
    Custom(String),
}

impl SettingsError {
    /// Adds `key` as the outermost segment of the error's key path.
    pub(super) fn at(mut self, key: String) -> Self {
        self.path.push(key);
        self
    }

    /// Replaces the offending value in this error with `replacement`, because a value from an
    /// environment variable may be a secret.
    pub(super) fn redact(mut self, replacement: String) -> Self {
        match &mut self.cause {
            Reason::Value { found, .. } if self.path.is_empty() => *found = replacement,
            Reason::Custom(_) => {
                let expected =
                    "a valid value (details hidden because they may contain a secret)".to_owned();
                self.cause = Reason::Value {
                    found: replacement,
                    expected,
                };
            }
            Reason::Value { .. }
            | Reason::Duplicate(_)
            | Reason::Missing(_)
            | Reason::Unknown(..) => {}
        }
        self
    }

    /// Names the key of a type error in a flattened field or a tagged enum, and says what to write.
    ///
    /// Serde buffers those values before it knows their types. The reader therefore cannot convert
    /// them, and the error names only the table around them. The key is found by its value.
    pub(super) fn locate_buffered(mut self, settings: &Value) -> Self {
        let (Some(mistyped), Reason::Value { expected, .. }) = (&self.mistyped, &self.cause) else {
            return self;
        };
        let table: Vec<_> = self.path.iter().rev().cloned().collect();
        let mut paths = paths_of(&mistyped.value, settings);
        paths.retain(|path| path.len() > table.len() && path.starts_with(&table));
        paths.dedup();

        let found = mistyped.description.to_owned();
        let expected = describe_buffered(&mistyped.value, expected);
        match paths.as_slice() {
            [] => {}
            [path] => {
                self.path = path.iter().rev().cloned().collect();
                self.cause = Reason::Value { found, expected };
            }
            _ => {
                let keys: Vec<_> = paths.iter().map(|it| it[table.len()..].join(".")).collect();
                let keys = keys.join("` or `");
                self.cause = Reason::Custom(format!("`{keys}` is {found}; expected {expected}"));
            }
        }
        self
    }

    fn new(cause: Reason) -> Self {
        Self {
            path: Vec::new(),
            cause,
            mistyped: None,
        }
    }
}

/// Returns the path of each key in `value` that has `wanted` as its value or in its list.
fn paths_of(wanted: &ValueKind, value: &Value) -> Vec<Vec<String>> {
    match &value.kind {
        ValueKind::Table(table) => {
            let mut paths = Vec::new();
            for (key, value) in table {
                for mut path in paths_of(wanted, value) {
                    path.insert(0, key.clone());
                    paths.push(path);
                }
            }
            paths
        }
        ValueKind::Array(items) => items.iter().flat_map(|it| paths_of(wanted, it)).collect(),
        kind if kind == wanted => vec![Vec::new()],
        _ => Vec::new(),
    }
}

/// Says what to write in place of a buffered value.
fn describe_buffered(found: &ValueKind, expected: &str) -> String {
    let expected = match expected {
        "a string" => return QUOTED.to_owned(),
        "struct Duration" => "a table such as `{ secs = 20, nanos = 0 }`",
        expected => expected,
    };
    if !matches!(found, ValueKind::String(_)) {
        return expected.to_owned();
    }
    format!(
        "{expected}. A string is not converted in a `#[serde(flatten)]` field or a tagged enum. \
         Write the value in the file, without quotes or placeholders, or move the field to a \
         plain struct"
    )
}

impl fmt::Display for SettingsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path: Vec<_> = self.path.iter().rev().map(String::as_str).collect();
        let key = (!path.is_empty()).then(|| format!("`{}`", path.join(".")));

        match (&self.cause, key) {
            (Reason::Value { found, expected }, Some(key)) => {
                write!(f, "{key} is {found}; expected {expected}")
            }
            (Reason::Value { found, expected }, None) => {
                write!(f, "value is {found}; expected {expected}")
            }
            (Reason::Missing(field), Some(key)) => write!(f, "{key}: missing key `{field}`"),
            (Reason::Missing(field), None) => write!(f, "missing key `{field}`"),
            (Reason::Unknown(field, known), key) => {
                if let Some(key) = key {
                    write!(f, "{key}: ")?;
                }
                let nearest = nearest(field, known.iter().copied());
                write!(f, "unknown key `{field}`{}; ", did_you_mean_inline(nearest))?;
                match misplaced_table(field) {
                    Some(advice) => f.write_str(&advice),
                    None => write!(f, "expected {}", one_of(known)),
                }
            }
            (Reason::Duplicate(text) | Reason::Custom(text), Some(key)) => {
                write!(f, "{key}: {text}")
            }
            (Reason::Duplicate(text) | Reason::Custom(text), None) => f.write_str(text),
        }
    }
}

impl std::error::Error for SettingsError {}

impl From<SettingsError> for BeanBuildError {
    fn from(error: SettingsError) -> Self {
        let reason = error.to_string();
        let mut path: Vec<_> = error.path.into_iter().rev().collect();

        match error.cause {
            Reason::Unknown(field, _) => {
                path.push(field);
                Self::UnknownSetting { path, reason }
            }
            Reason::Missing(field) => Self::MissingSetting {
                path,
                field,
                reason,
            },
            Reason::Value { .. } | Reason::Duplicate(_) | Reason::Custom(_) => {
                Self::Settings { path, reason }
            }
        }
    }
}

impl Error for SettingsError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::new(Reason::Custom(message.to_string()))
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        let description = describe_found(found);
        let value = match found {
            Unexpected::Bool(value) => Some(ValueKind::Boolean(value)),
            Unexpected::Signed(number) => Some(ValueKind::I64(number)),
            Unexpected::Float(number) => Some(ValueKind::Float(number)),
            Unexpected::Str(text) => Some(ValueKind::String(text.to_owned())),
            _ => None,
        };
        Self {
            mistyped: value.map(|value| Box::new(Mistyped { value, description })),
            ..Self::new(Reason::Value {
                found: description.to_owned(),
                expected: describe_expected(expected),
            })
        }
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        let found = format!("{} with an invalid value", describe_found(found));
        Self::new(Reason::Value {
            found,
            expected: describe_expected(expected),
        })
    }

    fn invalid_length(length: usize, expected: &dyn Expected) -> Self {
        Self::new(Reason::Value {
            found: format!("of length {length}"),
            expected: expected.to_string(),
        })
    }

    fn unknown_variant(variant: &str, expected: &'static [&'static str]) -> Self {
        let nearest = nearest(variant, expected.iter().copied());
        let suggestion = did_you_mean(nearest);
        Self::new(Reason::Value {
            found: "an unknown variant".to_owned(),
            expected: one_of(expected) + &suggestion,
        })
    }

    fn unknown_field(field: &str, expected: &'static [&'static str]) -> Self {
        Self::new(Reason::Unknown(field.to_owned(), expected))
    }

    fn missing_field(field: &'static str) -> Self {
        Self::new(Reason::Missing(field))
    }

    fn duplicate_field(field: &'static str) -> Self {
        Self::new(Reason::Duplicate(format!("duplicate key `{field}`")))
    }
}

/// Translates serde's description of the expected type into TOML terms.
fn describe_expected(expected: &dyn Expected) -> String {
    let expected = expected.to_string();
    match expected.as_str() {
        "u8" | "u16" | "u32" | "u64" | "u128" | "usize" => {
            format!("a non-negative integer ({expected})")
        }
        "i8" | "i16" | "i32" | "i64" | "i128" | "isize" => format!("an integer ({expected})"),
        "f32" | "f64" => format!("a number ({expected})"),
        "a string" => "a string".to_owned(),
        "a boolean" => "true or false".to_owned(),
        "a sequence" => "a list".to_owned(),
        "a map" => "a table".to_owned(),
        _ => expected,
    }
}

fn one_of(names: &[&str]) -> String {
    match names {
        [] => "none".to_owned(),
        names => names
            .iter()
            .map(|name| format!("`{name}`"))
            .collect::<Vec<_>>()
            .join(" or "),
    }
}

fn describe_found(found: Unexpected<'_>) -> &'static str {
    match found {
        Unexpected::Bool(_) => "a boolean",
        Unexpected::Unsigned(_) | Unexpected::Signed(_) => "an integer",
        Unexpected::Float(_) => "a number",
        Unexpected::Char(_) | Unexpected::Str(_) => "a string",
        Unexpected::Bytes(_) => "bytes",
        Unexpected::Unit | Unexpected::Option => "empty",
        Unexpected::Seq => "a list",
        Unexpected::Map => "a table",
        // Enums, newtypes and custom descriptions.
        _ => "a value of another type",
    }
}
