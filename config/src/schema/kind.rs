//! Value types of configuration keys.

use config::Value;

use super::KeySchema;
use crate::value;

/// The type of a key's value.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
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
    /// A duration string, or an integer number of milliseconds. `min` is the lower bound in milliseconds.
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
    /// A list of strings. The `&str` describes the list items in error messages. In an environment variable,
    /// the list may be written as comma-separated values.
    List(&'static str),
    /// Nested tables with user-defined names.
    Tables(&'static [KeySchema]),
    /// A nested table.
    Table(&'static [KeySchema]),
}

impl Kind {
    /// Returns whether `value` is within the bounds of this kind. Only the field's type checks the other kinds.
    pub(super) fn admits(self, value: &Value) -> bool {
        match self {
            Self::Integer { min, max } => value::integer(value).is_some_and(|it| (min..=max).contains(&it)),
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
    pub(super) fn expects(self) -> String {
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
            Self::Size { min, max: Some(max) } => {
                format!("a size from \"{}\" to \"{}\"", size(min), size(max))
            }
            Self::Size { min: 0, .. } => "a size such as \"64MiB\", or a number of bytes".to_owned(),
            Self::Size { .. } => "a positive size such as \"64MiB\", or a number of bytes".to_owned(),
            Self::OneOf(words) => {
                let words: Vec<_> = words.iter().map(|word| format!("\"{word}\"")).collect();
                match words.split_last() {
                    Some((last, rest)) if !rest.is_empty() => format!("{} or {last}", rest.join(", ")),
                    _ => words.concat(),
                }
            }
            Self::Concurrency => {
                "a worker range such as \"2-8\" or a maximum such as \"8\", with at least 1 worker".to_owned()
            }
            Self::Name(description) => format!("the name of {description}"),
            Self::List(description) => format!("a list of {description}"),
            Self::Tables(_) => "a table of named tables".to_owned(),
            Self::Table(_) => "a table".to_owned(),
        }
    }
}

/// Formats a size in the largest binary unit that divides it evenly.
pub(super) fn size(bytes: u64) -> String {
    [(30, "GiB"), (20, "MiB"), (10, "KiB")]
        .into_iter()
        .find(|(bits, _)| bytes >= 1 << bits && bytes.trailing_zeros() >= *bits)
        .map_or_else(|| bytes.to_string(), |(bits, unit)| format!("{}{unit}", bytes >> bits))
}
