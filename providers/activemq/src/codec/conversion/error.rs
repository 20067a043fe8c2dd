//! Errors that occur when converting between OpenWire messages and core messages.

use corriere_core::DestinationError;
use thiserror::Error;

use crate::codec::error::{DecodeError, EncodeError};

/// An error converting a message, id or destination between its OpenWire and core forms.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConversionError {
    /// The properties cannot be decoded.
    #[error("cannot decode message properties: {0}")]
    Properties(DecodeError),
    /// The body cannot be decoded.
    #[error("cannot decode message body: {0}")]
    Body(DecodeError),
    /// The message has body bytes even though its type is the plain JMS `Message`, which has no
    /// body.
    #[error("unexpected body of {length} bytes in a message whose type has no body")]
    UnexpectedBody {
        /// The content length in bytes.
        length: usize,
    },
    /// The message is a blob message, whose body is stored externally.
    #[error("blob messages are not supported")]
    Blob,
    /// The body cannot be decompressed.
    #[error("compressed message body is corrupt or truncated")]
    Compressed,
    /// The length of the decompressed body differs from the declared length.
    #[error("compressed message body declares {declared} bytes but contains {found}")]
    CompressedLength {
        /// The declared length in bytes.
        declared: i32,
        /// The actual length in bytes.
        found: usize,
    },
    /// The decompressed body exceeds the memory limit.
    #[error("decompressed message body exceeds the limit of {maximum} bytes")]
    TooLarge {
        /// The limit in bytes.
        maximum: usize,
    },
    /// A destination is invalid or unsupported.
    #[error("invalid `{field}` field in message: {error}")]
    Destination {
        /// The name of the invalid field: `destination` or `reply_to`.
        field: &'static str,
        /// The validation error.
        error: DestinationError,
    },
    /// A message sequence number or a transaction number is negative or exceeds `i64::MAX`.
    #[error("{object} number {number} is out of range: expected 0 to 9223372036854775807")]
    Number {
        /// The invalid number.
        number: i128,
        /// The kind of object that the number identifies: `message` or `transaction`.
        object: &'static str,
    },
    /// The message id has no producer id, and its `text_view` field does not hold a valid id
    /// either.
    #[error(
        "invalid message id: it has no producer id, and its text form (`text_view`) is missing or invalid"
    )]
    NoProducer,
    /// The properties cannot be encoded.
    #[error("cannot encode message properties: {0}")]
    WriteProperties(EncodeError),
    /// The body cannot be encoded.
    #[error("cannot encode message body: {0}")]
    WriteBody(EncodeError),
    /// A field of a core message cannot be encoded.
    #[error("cannot encode message: {0}")]
    Encode(EncodeError),
    /// The encoding of a core message cannot be read back.
    #[error("cannot decode message: {0}")]
    Decode(DecodeError),
}
