//! Encoding and decoding errors.

use thiserror::Error;

use crate::codec::version::Version;

/// An error decoding a frame, a property map or a message body.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{}byte {offset}: {kind}", .path.prefix(", "))]
#[non_exhaustive]
pub struct DecodeError {
    path: FieldPath,
    /// The byte offset of the invalid data, relative to the start of the frame, property map or
    /// body being decoded. Frame offsets exclude the size prefix.
    pub offset: usize,
    /// The kind of error.
    pub kind: DecodeErrorKind,
}

impl DecodeError {
    pub(crate) fn new(offset: usize, kind: DecodeErrorKind) -> Self {
        Self {
            path: FieldPath::default(),
            offset,
            kind,
        }
    }

    /// Prepends an enclosing field or structure to the error's path.
    #[cold]
    pub(crate) fn within(mut self, name: &'static str) -> Self {
        self.path.0.push(name);
        self
    }

    /// Returns the path of the invalid field, such as `MessageDispatch.message.message_id`.
    ///
    /// Returns `"frame"` if the frame's structure type is unknown. Returns an empty string if the
    /// error is in a message's properties or body.
    #[must_use]
    pub fn path(&self) -> String {
        self.path.dotted()
    }
}

/// The cause of a [`DecodeError`].
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum DecodeErrorKind {
    /// The input ends in the middle of a field.
    #[error("unexpected end of input: need {needed} bytes, have {remaining}")]
    Truncated {
        /// The size of the field in bytes.
        needed: usize,
        /// The number of bytes remaining.
        remaining: usize,
    },
    /// A length or count is negative or exceeds the remaining input.
    #[error("invalid length prefix {length}: {remaining} bytes remain in the input")]
    Length {
        /// The declared length.
        length: i64,
        /// The number of bytes remaining.
        remaining: usize,
    },
    /// A boolean is neither 0 nor 1. This often means that the peer is using tight encoding.
    #[error("invalid boolean {byte}: expected 0 or 1")]
    Flag {
        /// The invalid byte.
        byte: u8,
    },
    /// A string is neither modified nor standard UTF-8.
    #[error("invalid modified UTF-8")]
    Text,
    /// A required field is null.
    #[error("required field is null")]
    Null,
    /// An ack type or operation code is unknown.
    #[error("unknown {expected} {code}")]
    Code {
        /// The unknown code.
        code: i8,
        /// The kind of code that was expected.
        expected: &'static str,
    },
    /// A structure type code is unknown.
    #[error("unknown structure type {data_type}")]
    UnknownType {
        /// The unknown type code.
        data_type: u8,
    },
    /// A field holds a structure of the wrong type.
    #[error("expected {expected}, found structure type {found}")]
    UnexpectedType {
        /// The actual type code.
        found: u8,
        /// The name of the expected structure.
        expected: &'static str,
    },
    /// A primitive value has an unknown type tag.
    #[error("unknown primitive type tag {tag}")]
    UnknownTag {
        /// The unknown tag.
        tag: u8,
    },
    /// Structures, collections or exception causes are nested too deeply.
    #[error("nesting depth exceeds {maximum}")]
    TooDeep {
        /// The maximum allowed nesting depth.
        maximum: usize,
    },
    /// A size or count exceeds its limit.
    #[error("{count} {unit} exceed the limit of {maximum}")]
    LimitExceeded {
        /// The actual size or count.
        count: usize,
        /// The unit being counted, such as `entries`.
        unit: &'static str,
        /// The maximum allowed size or count.
        maximum: usize,
    },
    /// The input has unexpected bytes after the last field.
    #[error("{remaining} trailing bytes after the last field")]
    Trailing {
        /// The number of trailing bytes.
        remaining: usize,
    },
    /// The magic bytes are wrong, so the peer is not using OpenWire.
    #[error("invalid magic bytes: expected `ActiveMQ`")]
    Magic,
}

/// The error returned when an OpenWire structure cannot be encoded.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{}{kind}", .path.prefix(": "))]
#[non_exhaustive]
pub struct EncodeError {
    path: FieldPath,
    /// The kind of error.
    pub kind: EncodeErrorKind,
}

impl EncodeError {
    pub(crate) fn new(kind: EncodeErrorKind) -> Self {
        Self {
            path: FieldPath::default(),
            kind,
        }
    }

    /// Prepends an enclosing field or structure to the error's path.
    #[cold]
    pub(crate) fn within(mut self, name: &'static str) -> Self {
        self.path.0.push(name);
        self
    }

    /// Returns the path of the invalid field, such as `MessageDispatch.message.message_id`. Returns
    /// an empty string if the error is in a message's properties or body.
    #[must_use]
    pub fn path(&self) -> String {
        self.path.dotted()
    }
}

/// The cause of an [`EncodeError`].
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum EncodeErrorKind {
    /// A sequence number exceeds `i64::MAX`.
    #[error("number {number} is out of range: expected 0 to 9223372036854775807")]
    Number {
        /// The sequence number.
        number: u64,
    },
    /// A string is too long for its 16-bit length prefix.
    #[error("string of {length} bytes exceeds the limit of 65,535")]
    Text {
        /// The encoded length in bytes.
        length: usize,
    },
    /// A collection or byte array is too long for its length prefix.
    #[error("length {length} exceeds the limit of {maximum}")]
    Length {
        /// The number of elements or bytes.
        length: usize,
        /// The largest length that can be encoded.
        maximum: usize,
    },
    /// Structures, collections or exception causes are nested more deeply than the decoder allows.
    #[error("nesting depth exceeds {maximum}")]
    TooDeep {
        /// The maximum allowed nesting depth.
        maximum: usize,
    },
    /// The negotiated OpenWire version does not support the type of structure being encoded.
    #[error("structure is not supported in OpenWire version {version}")]
    Version {
        /// The negotiated version.
        version: Version,
    },
    /// The frame exceeds the negotiated maximum size.
    #[error("frame of {size} bytes exceeds the limit of {maximum} (wireFormat.maxFrameSize)")]
    Frame {
        /// The frame size in bytes.
        size: usize,
        /// The maximum frame size in bytes.
        maximum: usize,
    },
}

/// The path to a nested field, stored innermost first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct FieldPath(Vec<&'static str>);

impl FieldPath {
    fn dotted(&self) -> String {
        let names: Vec<_> = self.0.iter().rev().copied().collect();
        names.join(".")
    }

    /// Returns the path followed by `separator`, or an empty string if the path is empty.
    fn prefix(&self, separator: &str) -> String {
        if self.0.is_empty() {
            String::new()
        } else {
            self.dotted() + separator
        }
    }
}
