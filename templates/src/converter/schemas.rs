//! The interface for converters that get their schemas from a server, such as a schema registry.

use std::pin::Pin;

use bytes::Bytes;
use corriere_core::Message;

use super::ConversionError;

/// The result of [`SchemaSource::fetch`].
pub type SchemaFetch<'a> = Pin<Box<dyn Future<Output = Result<(), ConversionError>> + Send + 'a>>;

/// The source of a converter's schemas.
///
/// A conversion is synchronous, so it cannot wait for a server. Listeners and templates therefore
/// call these methods before they convert a message.
pub trait SchemaSource: Send + Sync {
    /// Looks up the schema that is needed to read `message`. This method is cancel safe.
    ///
    /// # Errors
    /// Fails only with [`ConversionError::Unavailable`]. If the message itself is invalid, the
    /// conversion reports the problem later.
    fn fetch<'a>(&'a self, message: &'a Message) -> SchemaFetch<'a>;

    /// Checks that the converter has the schemas that it needs to write messages.
    ///
    /// # Errors
    /// Fails only with [`ConversionError::Unavailable`].
    fn check_writable(&self) -> Result<(), ConversionError>;

    /// Returns the Protobuf message in the body of `message`, without its framing.
    ///
    /// # Errors
    /// Fails if the framing is invalid. Also fails if the message's schema is unknown, is
    /// unavailable or is not a Protobuf schema.
    fn protobuf_body(&self, message: &Message) -> Result<Bytes, ConversionError>;
}
