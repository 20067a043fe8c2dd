//! The conversion error type.

use std::fmt;

use corriere_core::text::without_value;
use corriere_core::{Body, Destination, Message, MessageError};
use thiserror::Error;

/// An error from converting between a value and a message.
///
/// The error's text is logged, so it omits the values in the message, including the type id.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConversionError {
    /// The value cannot be serialised.
    #[error("cannot convert a value{} to a message{}: {reason}", of_type(.value), at(.path))]
    #[non_exhaustive]
    Write {
        /// The value's type name, if known.
        value: Option<&'static str>,
        /// The path of the failing field, such as `lines[2].price`, if known.
        path: Option<String>,
        /// The cause of the failure.
        reason: String,
    },
    /// A field cannot be stored in a map message.
    #[error(
        "cannot store field `{field}` in a map message: found {reason}; expected a scalar, string or \
         bytes"
    )]
    #[non_exhaustive]
    Field {
        /// The field's name.
        field: String,
        /// A description of the unsupported value.
        reason: String,
    },
    /// The converter does not support the message's body type.
    #[error("{message} has {found}; expected {expected}{}", as_type(.target))]
    #[non_exhaustive]
    Body {
        /// The message that failed to convert.
        message: Box<MessageContext>,
        /// The actual body type.
        found: &'static str,
        /// The body types that the converter supports.
        expected: &'static str,
        /// The requested Rust type, if known.
        target: Option<&'static str>,
    },
    /// The message's type id does not match the requested type.
    #[error("{message} has another type id; expected `{expected}`{}", as_type(.target))]
    #[non_exhaustive]
    Type {
        /// The message that failed to convert.
        message: Box<MessageContext>,
        /// The type id found in the message.
        found: String,
        /// The type id registered for the requested type.
        expected: String,
        /// The requested Rust type, if known.
        target: Option<&'static str>,
    },
    /// The converter has an allow-list, and the message's type id is missing or is not on that
    /// list.
    #[error("{message} has {} in property `{property}`; expected one of `allowed_type_ids`", describe_id(.found))]
    #[non_exhaustive]
    TypeNotAllowed {
        /// The message that failed to convert.
        message: Box<MessageContext>,
        /// The name of the property that holds the type id.
        property: String,
        /// The type id found in the message, if any.
        found: Option<String>,
    },
    /// The body cannot be deserialised as the requested type.
    #[error("{message}: {found} cannot be read{}{}: {reason}", as_type(.target), at(.path))]
    #[non_exhaustive]
    Read {
        /// The message that failed to convert.
        message: Box<MessageContext>,
        /// The body type.
        found: &'static str,
        /// The requested Rust type, if known.
        target: Option<&'static str>,
        /// The path of the failing field, such as `lines[2].price`, if known.
        path: Option<String>,
        /// The deserializer's error message.
        reason: String,
    },
    /// The converter cannot currently get a schema from its schema registry.
    ///
    /// This error does not mean that the message or the value is invalid. In a listener, the
    /// failure does not count as a delivery attempt of the message.
    #[error("the conversion must wait: {reason}")]
    #[non_exhaustive]
    Unavailable {
        /// The cause of the failure.
        reason: String,
    },
}

/// Identifies the message whose conversion failed with a [`ConversionError`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MessageContext {
    /// The message's id.
    pub id: Option<String>,
    /// The destination the message was sent to.
    pub destination: Option<Destination>,
}

impl ConversionError {
    /// Creates an error that reports that the converter cannot reach a service it needs, such as a
    /// schema registry.
    #[must_use]
    pub fn unavailable(reason: impl Into<String>) -> Self {
        Self::Unavailable {
            reason: reason.into(),
        }
    }

    /// Creates a serialisation error.
    pub fn write(reason: impl fmt::Display) -> Self {
        Self::Write {
            value: None,
            path: None,
            reason: reason.to_string(),
        }
    }

    /// Creates an error for an unsupported body type. `expected` describes the supported types.
    #[must_use]
    pub fn unexpected_body(message: &Message, expected: &'static str) -> Self {
        Self::Body {
            message: message_context(message),
            found: body_kind(message.body()),
            expected,
            target: None,
        }
    }

    /// Creates a deserialisation error.
    ///
    /// Serde's errors can quote the offending value. The value may be a secret, and the error
    /// appears in the log and the console. The quoted value is therefore removed from `reason`.
    pub fn read(message: &Message, reason: impl fmt::Display) -> Self {
        Self::Read {
            message: message_context(message),
            found: body_kind(message.body()),
            target: None,
            path: None,
            reason: without_value(&reason.to_string()),
        }
    }

    /// Sets the path of the field that could not be converted. Has no effect unless this is a
    /// serialisation or deserialisation error.
    #[must_use]
    pub fn at(mut self, location: impl fmt::Display) -> Self {
        if let Self::Write { path, .. } | Self::Read { path, .. } = &mut self {
            *path = Some(location.to_string())
                .filter(|location| !location.is_empty() && location != ".");
        }
        self
    }

    pub(super) fn with_source_type(mut self, type_name: &'static str) -> Self {
        if let Self::Write { value, .. } = &mut self {
            *value = Some(type_name);
        }
        self
    }

    pub(super) fn with_target_type(mut self, type_name: &'static str) -> Self {
        if let Self::Body { target, .. } | Self::Type { target, .. } | Self::Read { target, .. } =
            &mut self
        {
            *target = Some(type_name);
        }
        self
    }
}

impl From<MessageError> for ConversionError {
    fn from(error: MessageError) -> Self {
        Self::write(error)
    }
}

impl From<&Message> for MessageContext {
    fn from(message: &Message) -> Self {
        let headers = message.headers();
        Self {
            id: headers.jms_message_id(),
            destination: headers.destination.clone(),
        }
    }
}

impl fmt::Display for MessageContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.id, &self.destination) {
            (Some(id), Some(destination)) => write!(f, "message {id} from {destination}"),
            (Some(id), None) => write!(f, "message {id}"),
            (None, Some(destination)) => write!(f, "a message from {destination}"),
            (None, None) => f.write_str("an unsent message"),
        }
    }
}

/// Returns the id and destination of `message`, boxed to keep `ConversionError` small.
fn message_context(message: &Message) -> Box<MessageContext> {
    Box::new(message.into())
}

fn body_kind(body: &Body) -> &'static str {
    match body {
        Body::Empty => "no body",
        Body::Text(None) => "a null text body",
        Body::Text(Some(text)) if text.is_empty() => "an empty text body",
        Body::Text(Some(_)) => "a text body",
        Body::Bytes(_) => "a bytes body",
        Body::Map(_) => "a map body",
        Body::Stream(_) => "a stream body",
        Body::Object(_) => "an object body",
    }
}

fn describe_id(id: &Option<String>) -> &'static str {
    match id {
        Some(_) => "an unlisted type id",
        None => "no type id",
    }
}

fn of_type(value: &Option<&'static str>) -> String {
    value.map_or_default(|name| format!(" of type `{name}`"))
}

fn as_type(target: &Option<&'static str>) -> String {
    target.map_or_default(|name| format!(" as `{name}`"))
}

fn at(path: &Option<String>) -> String {
    path.as_ref().map_or_default(|path| format!(" at `{path}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, serde::Deserialize)]
    enum Card {
        Visa,
    }

    fn reason<T: serde::de::DeserializeOwned + fmt::Debug>(json: &str) -> String {
        without_value(&serde_json::from_str::<T>(json).unwrap_err().to_string())
    }

    #[test]
    fn error_names_the_kind_of_a_value_but_not_the_value() {
        assert_eq!(
            reason::<u32>(r#""1234, expected 5""#),
            "invalid type: string, expected u32 at line 1 column 18"
        );
        assert_eq!(
            reason::<String>("1234"),
            "invalid type: integer, expected a string at line 1 column 4"
        );
        assert_eq!(
            reason::<u8>("1234"),
            "invalid value: integer, expected u8 at line 1 column 4"
        );
        assert_eq!(
            reason::<Card>(r#""1234""#),
            "unknown variant, expected `Visa` at line 1 column 6"
        );
        assert_eq!(
            reason::<u8>("null"),
            "invalid type: null, expected u8 at line 1 column 4"
        );
    }
}
