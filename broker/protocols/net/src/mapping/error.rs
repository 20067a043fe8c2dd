//! Errors in the headers and bodies that clients send.

use std::str::FromStr;

use thiserror::Error;

/// The error returned when a header or a body cannot be converted to its JMS form.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{0}")]
pub struct MappingError(pub(super) String);

impl MappingError {
    /// Creates the error for a header or parameter that has an invalid value.
    #[must_use]
    pub fn value(name: &str, value: &str, expected: &str) -> Self {
        Self(format!(
            "`{}` is `{}`; expected {expected}",
            excerpt(name),
            excerpt(value)
        ))
    }
}

/// Parses the value of the header or parameter `name`.
///
/// # Errors
/// Returns an error that includes `expected` as the description of the valid values.
pub fn parse_value<T: FromStr>(name: &str, value: &str, expected: &str) -> Result<T, MappingError> {
    value
        .trim()
        .parse()
        .map_err(|_| MappingError::value(name, value, expected))
}

/// Truncates and escapes text from a client, so that the text is safe to include in an error or a
/// log.
#[must_use]
pub fn excerpt(text: &str) -> String {
    text.chars()
        .take(100)
        .flat_map(char::escape_debug)
        .collect()
}
