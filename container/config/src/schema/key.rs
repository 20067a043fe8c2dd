//! The schema of a key and the type of its value, which may be a table of further keys.

use config::Value;

use crate::value;

#[derive(Clone, Copy, Debug)]
pub struct KeySchema {
    pub name: &'static str,
    pub kind: KeyKind,
    /// Description in Markdown.
    pub description: &'static str,
    /// The default value in TOML syntax. `None` if the key has no default or if `description`
    /// explains the default.
    pub default: Option<&'static str>,
    /// The default value under the `activemq` preset, if it differs from `default`.
    pub activemq: Option<&'static str>,
    /// The equivalent Spring Boot property or ActiveMQ option, in Markdown.
    pub equivalent: Option<&'static str>,
    /// Whether the field is an `Option`, which stays `None` instead of getting the default.
    pub(crate) is_optional: bool,
    /// Whether an unset value comes from another table instead of from a default.
    pub is_inherited: bool,
    /// A custom description of the valid values, for error messages. If `None`, the description is
    /// derived from `kind`.
    expects: Option<&'static str>,
    check: Option<fn(&str) -> bool>,
}

/// `#[derive(Table)]` calls one of these methods for each option in `#[key(…)]`.
impl KeySchema {
    pub const fn new(
        name: &'static str,
        description: &'static str,
        kind: KeyKind,
        is_optional: bool,
    ) -> Self {
        Self {
            name,
            kind,
            description,
            default: None,
            activemq: None,
            equivalent: None,
            is_optional,
            is_inherited: false,
            expects: None,
            check: None,
        }
    }

    pub const fn default(self, toml: &'static str) -> Self {
        Self {
            default: Some(toml),
            ..self
        }
    }

    pub const fn activemq(self, toml: &'static str) -> Self {
        Self {
            activemq: Some(toml),
            ..self
        }
    }

    pub const fn equivalent(self, equivalent: &'static str) -> Self {
        Self {
            equivalent: Some(equivalent),
            ..self
        }
    }

    pub const fn expects(self, expects: &'static str) -> Self {
        Self {
            expects: Some(expects),
            ..self
        }
    }

    pub const fn inherited(self) -> Self {
        Self {
            default: None,
            activemq: None,
            is_inherited: true,
            ..self
        }
    }

    pub const fn kind(self, kind: KeyKind) -> Self {
        Self { kind, ..self }
    }

    pub const fn refers_to(self, component: &'static str) -> Self {
        self.kind(KeyKind::Name(component))
    }

    pub const fn min(self, min: i64) -> Self {
        self.kind(match self.kind {
            KeyKind::Integer { max, .. } => KeyKind::Integer { min, max },
            KeyKind::Size { max, .. } => KeyKind::Size {
                min: min as u64,
                max,
            },
            _ => panic!("only an integer or a size has a minimum"),
        })
    }

    pub const fn max(self, max: i64) -> Self {
        self.kind(match self.kind {
            KeyKind::Integer { min, .. } => KeyKind::Integer { min, max },
            KeyKind::Size { min, .. } => KeyKind::Size {
                min,
                max: Some(max as u64),
            },
            _ => panic!("only an integer or a size has a maximum"),
        })
    }

    pub const fn positive(self) -> Self {
        match self.kind {
            KeyKind::Duration { .. } => self.kind(KeyKind::Duration { may_be_zero: false }),
            _ => self.min(1),
        }
    }

    pub const fn check(self, check: fn(&str) -> bool) -> Self {
        Self {
            check: Some(check),
            ..self
        }
    }

    pub const fn non_empty(self) -> Self {
        self.kind(KeyKind::Text("a non-empty string"))
            .check(|text| !text.is_empty())
    }
}

impl KeySchema {
    #[must_use]
    pub fn is_required(&self) -> bool {
        let is_table = matches!(self.kind, KeyKind::Table(_) | KeyKind::Tables(_));
        !is_table && !self.is_optional && !self.is_inherited && self.default.is_none()
    }

    /// Returns the keys of a nested table as they are documented: without defaults if the table is
    /// inherited.
    #[must_use]
    pub fn nested_keys(&self) -> Vec<Self> {
        match self.kind {
            KeyKind::Table(keys) | KeyKind::Tables(keys) if self.is_inherited => {
                keys.iter().map(|key| key.inherited()).collect()
            }
            KeyKind::Table(keys) | KeyKind::Tables(keys) => keys.to_vec(),
            _ => Vec::new(),
        }
    }

    pub fn default_value(&self, has_preset: bool) -> Option<Value> {
        let text = if has_preset {
            self.activemq.or(self.default)
        } else {
            self.default
        };
        // A test ensures that all defaults are valid values, and valid as both TOML and JSON.
        serde_json::from_str(text?).ok()
    }

    /// Returns whether `value` meets the conditions in `#[key(…)]`.
    pub fn admits(&self, value: &Value) -> bool {
        match self.check {
            Some(check) => value::string(value).is_some_and(|text| check(&text)),
            None => self.kind.admits(value),
        }
    }

    /// Describes the valid values, for the "expected …" part of an error message.
    pub(crate) fn expected(&self) -> String {
        self.expects
            .map_or_else(|| self.kind.expects(), str::to_owned)
    }
}

/// The type of a key's value.
#[derive(Clone, Copy, Debug)]
pub enum KeyKind {
    /// A string. The field holds a description of the valid values, for use in error messages.
    Text(&'static str),
    Boolean,
    /// An integer in an inclusive range.
    Integer {
        min: i64,
        max: i64,
    },
    /// A multiplier, which must be at least 1.
    Factor,
    /// A duration, written as a string such as `"20s"`.
    Duration {
        may_be_zero: bool,
    },
    /// A duration string, or an integer number of milliseconds. `min` is the lower bound in
    /// milliseconds.
    DurationOrMilliseconds {
        min: i64,
    },
    /// A string such as `"64MiB"`, or a number of bytes.
    Size {
        min: u64,
        max: Option<u64>,
    },
    /// One of a fixed set of strings.
    OneOf(&'static [&'static str]),
    /// The minimum and maximum number of workers, such as `"2-8"`.
    Concurrency,
    /// The name of another component. The field holds a description for error messages, such as "a
    /// destination".
    Name(&'static str),
    /// A list of strings. The `&str` describes the list items in error messages. In an environment
    /// variable, the list may be written as comma-separated values.
    List(&'static str),
    /// A table with user-defined keys, whose values are strings, integers or booleans.
    Map,
    /// Nested tables with user-defined names.
    Tables(&'static [KeySchema]),
    /// A nested table.
    Table(&'static [KeySchema]),
}

impl KeyKind {
    /// Returns whether `value` is within the bounds of this kind. A kind without bounds admits
    /// every value here, and leaves validation to the parser of the field's type.
    fn admits(self, value: &Value) -> bool {
        match self {
            Self::Integer { min, max } => {
                value::integer(value).is_some_and(|it| (min..=max).contains(&it))
            }
            Self::Factor => value::number(value).is_some_and(|it| it.is_finite() && it >= 1.0),
            Self::Duration { may_be_zero } => {
                value::duration(value).is_some_and(|it| may_be_zero || !it.is_zero())
            }
            Self::DurationOrMilliseconds { min } => match value::integer(value) {
                Some(milliseconds) => milliseconds >= min,
                None => value::duration(value).is_some_and(|it| min <= 0 || !it.is_zero()),
            },
            Self::Size { min, max } => {
                value::size(value).is_some_and(|it| (min..=max.unwrap_or(u64::MAX)).contains(&it))
            }
            _ => true,
        }
    }

    /// Describes the valid values, for the "expected …" part of an error message.
    fn expects(self) -> String {
        match self {
            Self::Text(description) => description.to_owned(),
            Self::Boolean => "true or false".to_owned(),
            Self::Integer { min, max } => format!("an integer from {min} to {max}"),
            Self::Factor => "a number of at least 1, such as 2.0".to_owned(),
            Self::Duration { may_be_zero: true } => {
                "a duration such as \"20s\", \"500ms\", \"2m\" or \"1h30m\"".to_owned()
            }
            Self::Duration { may_be_zero: false } => {
                "a positive duration such as \"20s\", \"500ms\", \"2m\" or \"1h30m\"".to_owned()
            }
            Self::DurationOrMilliseconds { .. } => {
                "a positive duration such as \"30s\", or a number of milliseconds".to_owned()
            }
            Self::Size {
                min,
                max: Some(max),
            } => {
                format!("a size from \"{}\" to \"{}\"", size(min), size(max))
            }
            Self::Size { min: 0, .. } => {
                "a size such as \"64MiB\", or a number of bytes".to_owned()
            }
            Self::Size { .. } => {
                "a positive size such as \"64MiB\", or a number of bytes".to_owned()
            }
            Self::OneOf(words) => {
                let words: Vec<_> = words.iter().map(|word| format!("\"{word}\"")).collect();
                match words.split_last() {
                    Some((last, rest)) if !rest.is_empty() => {
                        format!("{} or {last}", rest.join(", "))
                    }
                    _ => words.concat(),
                }
            }
            Self::Concurrency => {
                "a worker range such as \"2-8\" or a maximum such as \"8\", with at least 1 worker"
                    .to_owned()
            }
            Self::Name(description) => format!("the name of {description}"),
            Self::Map => "a table of strings, integers and booleans".to_owned(),
            Self::List(description) => format!("a list of {description}"),
            Self::Tables(_) => "a table of named tables".to_owned(),
            Self::Table(_) => "a table".to_owned(),
        }
    }
}

/// Formats a size in the largest binary unit that divides it evenly.
pub fn size(bytes: u64) -> String {
    [(30, "GiB"), (20, "MiB"), (10, "KiB")]
        .into_iter()
        .find(|(bits, _)| bytes >= 1 << bits && bytes.trailing_zeros() >= *bits)
        .map_or_else(
            || bytes.to_string(),
            |(bits, unit)| format!("{}{unit}", bytes >> bits),
        )
}
