//! The message error type.

use easy_ext::ext;
use thiserror::Error;

use super::Value;
use crate::text::sanitize;

/// An error from reading or modifying a message.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum MessageError {
    /// The body or properties of a received message are read-only (`MessageNotWriteableException`).
    #[error("cannot modify the read-only {part} of a received message; clear the {part} first")]
    #[non_exhaustive]
    NotWriteable {
        /// The part of the message that is read-only: `body` or `properties`.
        part: &'static str,
    },
    /// A value cannot be converted to the requested type (`MessageFormatException`).
    #[error("{location} is of type {found} and cannot be read as {expected}")]
    #[non_exhaustive]
    Format {
        /// Describes which part of the message could not be read: a property, a map entry, a stream
        /// item or the body.
        location: String,
        /// The actual type.
        found: &'static str,
        /// The requested type.
        expected: &'static str,
    },
    /// A string cannot be parsed as the requested numeric type (`NumberFormatException`).
    #[error("{location} is a string that is not a valid {expected}")]
    #[non_exhaustive]
    Number {
        /// Describes which property, map entry or stream item could not be read.
        location: String,
        /// The string that could not be parsed, possibly truncated. It may be a secret, so the
        /// error's text omits it.
        text: String,
        /// The requested type.
        expected: &'static str,
    },
    /// The value's type is not allowed for this property (`MessageFormatException`).
    #[error("property `{name}` cannot hold a value of type {found}; expected {expected}")]
    #[non_exhaustive]
    PropertyType {
        /// The property name.
        name: String,
        /// The rejected type.
        found: &'static str,
        /// The allowed types.
        expected: &'static str,
    },
    /// A property that the broker interprets, such as a schedule, is invalid
    /// (`MessageFormatException`).
    #[error("invalid property `{name}`: {reason}")]
    #[non_exhaustive]
    PropertyValue {
        /// The property name, possibly truncated.
        name: String,
        /// The rule that the property violates.
        reason: String,
    },
    /// The broker rejected a message because its headers and properties are too large
    /// (`MessageFormatException`).
    #[error(
        "headers and properties take {size} bytes, and the limit is {limit}; put large values in the body"
    )]
    #[non_exhaustive]
    HeadersTooLarge {
        /// The size in bytes. Each property counts about 60 bytes in addition to its name and
        /// value.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The next stream item was requested while a `byte[]` item was only partially read
    /// (`MessageFormatException`).
    ///
    /// Finish reading the `byte[]` with `read_bytes` first.
    #[error("{location} is a partially read byte[]; finish reading it with `read_bytes`")]
    #[non_exhaustive]
    PartlyRead {
        /// Describes which `StreamMessage` item was being read when the error occurred.
        location: String,
    },
    /// A read went past the end of a stream or bytes body (`MessageEOFException`).
    #[error("unexpected end of message body")]
    EndOfStream,
    /// A string is not valid modified UTF-8.
    #[error("invalid modified UTF-8 at byte {offset}")]
    #[non_exhaustive]
    Encoding {
        /// The offset of the first invalid byte sequence.
        offset: usize,
    },
    /// A string is too long for the 16-bit length prefix of `writeUTF`.
    #[error("string too long for `write_utf`: {length} encoded bytes, maximum 65,535")]
    #[non_exhaustive]
    TextTooLong {
        /// The encoded length in bytes.
        length: usize,
    },
    /// A property or map entry name is invalid.
    #[error("invalid property or map entry name `{name}`: {reason}")]
    #[non_exhaustive]
    Name {
        /// The name, possibly truncated.
        name: String,
        /// The rule that the name violates.
        reason: &'static str,
    },
    /// A priority is greater than 9.
    #[error("priority {level} is out of range; expected 0 to 9")]
    #[non_exhaustive]
    Priority {
        /// The rejected priority.
        level: u8,
    },
}

impl MessageError {
    /// Creates an error for a value that cannot be read as the `expected` type.
    ///
    /// Callers use [`MessageError::at`] to name the property, map entry or stream item.
    pub(super) fn conversion(value: &Value, expected: &'static str) -> Self {
        Self::Format {
            location: "the value".to_owned(),
            found: value.type_name(),
            expected,
        }
    }

    pub(super) fn number(text: &str, expected: &'static str) -> Self {
        Self::Number {
            location: "the value".to_owned(),
            text: sanitize(text),
            expected,
        }
    }

    pub(super) fn name(name: &str, reason: &'static str) -> Self {
        Self::Name {
            name: sanitize(name),
            reason,
        }
    }

    pub(super) fn property_type(name: &str, value: &Value, expected: &'static str) -> Self {
        Self::PropertyType {
            name: sanitize(name),
            found: value.type_name(),
            expected,
        }
    }

    /// Records which property, map entry or stream item failed to convert. Has no effect on other
    /// kinds of error.
    pub(super) fn at(mut self, describe: impl FnOnce() -> String) -> Self {
        if let Self::Format { location, .. } | Self::Number { location, .. } = &mut self {
            *location = describe();
        }
        self
    }
}

/// The methods of [`MessageError`] that only Corriere's own crates call.
#[ext(MessageErrorInternals)]
pub impl MessageError {
    /// Creates the error for headers of `size` bytes, which exceed `limit`.
    fn headers_too_large(size: usize, limit: usize) -> Self {
        Self::HeadersTooLarge { size, limit }
    }

    /// Creates a [`MessageError::PropertyValue`].
    fn property_value(name: &str, reason: impl std::fmt::Display) -> Self {
        Self::PropertyValue {
            name: sanitize(name),
            reason: reason.to_string(),
        }
    }
}
