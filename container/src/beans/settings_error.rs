//! Deserialization errors for bean settings.

use std::fmt;

use corriere_core::nearest::{did_you_mean, did_you_mean_inline, nearest};
use serde::de::{Error, Expected, Unexpected};

use super::BeanBuildError;
use crate::config::misplaced_table;

/// A deserialization error with the path of the offending key.
#[derive(Debug)]
pub(super) struct SettingsError {
    /// The path of the offending key, starting with the innermost segment.
    path: Vec<String>,
    cause: Reason,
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

    fn new(cause: Reason) -> Self {
        Self {
            path: Vec::new(),
            cause,
        }
    }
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
        Self::new(Reason::Value {
            found: describe_found(found).to_owned(),
            expected: describe_expected(expected),
        })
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
