//! The seam for a converter whose schemas are on a server.

use std::pin::Pin;

use bytes::Bytes;
use corriere_core::Message;

use super::ConversionError;

/// The result of [`SchemaSource::fetch`].
pub type SchemaFetch<'a> = Pin<Box<dyn Future<Output = Result<(), ConversionError>> + Send + 'a>>;

/// The schemas of a converter. A conversion cannot wait, so listeners and templates call these methods before it.
pub trait SchemaSource: Send + Sync {
    /// Looks up the schema that reading `message` needs. Cancel safe.
    ///
    /// # Errors
    /// Fails only with [`ConversionError::Unavailable`]. The conversion reports what is wrong with the message itself.
    fn fetch<'a>(&'a self, message: &'a Message) -> SchemaFetch<'a>;

    /// Checks that the converter has the schemas with which it writes.
    ///
    /// # Errors
    /// Fails only with [`ConversionError::Unavailable`].
    fn check_writable(&self) -> Result<(), ConversionError>;

    /// Returns the Protobuf message in the body of `message`, without its framing.
    ///
    /// # Errors
    /// Fails if the framing is invalid, or its schema is unknown, unavailable or of another format.
    fn protobuf_body(&self, message: &Message) -> Result<Bytes, ConversionError>;
}
