//! The five JMS body types.

use std::sync::Arc;

use bytes::Bytes;

use super::{BytesBody, MapBody, MessageError, StreamBody};

/// The body of a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Body {
    /// No body.
    #[default]
    Empty,
    /// The body of a `TextMessage`. `None` represents Java's `null`, which is distinct from an
    /// empty string.
    Text(Option<Arc<str>>),
    /// The body of a JMS `BytesMessage`: raw bytes.
    Bytes(BytesBody),
    /// The body of a JMS `MapMessage`: name-value pairs.
    Map(MapBody),
    /// The body of a JMS `StreamMessage`: a sequence of typed values.
    Stream(StreamBody),
    /// The body of a JMS `ObjectMessage`: a serialised object.
    Object(ObjectBody),
}

impl Body {
    /// Creates a text body.
    #[must_use]
    pub fn text(text: impl Into<String>) -> Self {
        Self::Text(Some(Arc::from(text.into())))
    }

    /// Creates a bytes body.
    #[must_use]
    pub fn bytes(bytes: impl Into<Bytes>) -> Self {
        Self::Bytes(BytesBody::new(bytes))
    }

    /// Returns the name of the body type for use in error messages, such as `text`, `bytes` or
    /// `no body`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Empty => "no body",
            Self::Text(_) => "text",
            Self::Bytes(_) => "bytes",
            Self::Map(_) => "map",
            Self::Stream(_) => "stream",
            Self::Object(_) => "object",
        }
    }

    pub(super) fn type_mismatch(&self, expected: &'static str) -> MessageError {
        MessageError::Format {
            location: "the body".to_owned(),
            found: self.kind(),
            expected,
        }
    }

    /// Clears the content without changing the body type.
    pub fn clear(&mut self) {
        *self = match self {
            Self::Empty => Self::Empty,
            Self::Text(_) => Self::Text(None),
            Self::Bytes(_) => Self::Bytes(BytesBody::default()),
            Self::Map(_) => Self::Map(MapBody::default()),
            Self::Stream(_) => Self::Stream(StreamBody::default()),
            Self::Object(_) => Self::Object(ObjectBody::default()),
        };
    }

    /// Returns the estimated memory usage in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Empty | Self::Text(None) => 0,
            Self::Text(Some(text)) => text.len(),
            Self::Bytes(body) => body.len(),
            Self::Map(body) => body.size(),
            Self::Stream(body) => body.size(),
            Self::Object(body) => body.as_bytes().len(),
        }
    }
}

/// The body of an `ObjectMessage`: a serialised object stored as opaque bytes.
///
/// [`Message::from_object`](super::Message::from_object) records the format in the `content_type`
/// property and the object's type in the `_type` property. An `ObjectMessage` from a Java client
/// has neither property, and its bytes are passed through unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObjectBody(Bytes);

impl ObjectBody {
    /// Creates a body from serialised bytes.
    #[must_use]
    pub fn new(bytes: impl Into<Bytes>) -> Self {
        Self(bytes.into())
    }

    /// Returns the serialised bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }
}
