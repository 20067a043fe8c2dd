//! Message properties and JMS headers as handler arguments.

use std::sync::Arc;

use corriere_core::message::FromValue;
use corriere_core::{Headers, Message, MessageError, Value};
use thiserror::Error;

use super::ListenerError;

/// A type that can be used for a `#[header("name")]` handler argument.
///
/// `name` identifies a message property or a JMS header. For a JMS header, use either its standard
/// name, such as `JMSCorrelationID`, or its Spring name, such as `jms_correlationId`. Values are
/// converted as described in [`FromValue`]. Conversion to an unsigned integer fails if the value is
/// out of range.
#[diagnostic::on_unimplemented(
    message = "a `#[header]` argument cannot have the type `{Self}`",
    label = "expected `String`, `bool`, a number, `Value`, or an `Option` of one of these",
    note = "read the header as a `String` and parse it, or implement `FromHeader`"
)]
pub trait FromHeader: Sized {
    /// Reads the header `name` from `message`.
    ///
    /// # Errors
    /// Fails if a required header is missing or the value cannot be converted. The message is then
    /// dead-lettered.
    fn from_header(message: &Message, name: &'static str) -> Result<Self, ListenerError>;
}

#[diagnostic::do_not_recommend]
impl<T: FromHeader> FromHeader for Option<T> {
    fn from_header(message: &Message, name: &'static str) -> Result<Self, ListenerError> {
        value_of(message, name)
            .map(|_| T::from_header(message, name))
            .transpose()
    }
}

macro_rules! from_header {
    ($read:ident: $($type:ty),*) => {$(
        #[diagnostic::do_not_recommend]
        impl FromHeader for $type {
            fn from_header(message: &Message, name: &'static str) -> Result<Self, ListenerError> {
                $read(message, name).map_err(ListenerError::dead_letter)
            }
        }
    )*};
}

from_header!(read: bool, i8, i16, i32, i64, f32, f64, char, String, Arc<str>, Vec<u8>, Value);
from_header!(read_unsigned: u8, u16, u32, u64, usize);

fn read<T: FromValue>(message: &Message, name: &'static str) -> Result<T, HeaderError> {
    let value = value_of(message, name).ok_or(HeaderError::Missing { name })?;
    T::from_value(&value).map_err(|source| HeaderError::Type { name, source })
}

fn read_unsigned<T: TryFrom<i64>>(message: &Message, name: &'static str) -> Result<T, HeaderError> {
    let value = read(message, name)?;
    T::try_from(value).map_err(|_| HeaderError::Range {
        name,
        expected: std::any::type_name::<T>(),
    })
}

fn value_of(message: &Message, name: &str) -> Option<Value> {
    let value =
        jms_header(message.headers(), name).or_else(|| message.property(name).ok().flatten());
    value.filter(|value| !matches!(value, Value::Null))
}

/// Returns the value of a JMS header, or `None` if no JMS header has this name.
fn jms_header(headers: &Headers, name: &str) -> Option<Value> {
    Some(match name {
        "JMSCorrelationID" | "jms_correlationId" => headers.correlation_id.clone().into(),
        "JMSType" | "jms_type" => headers.message_type.clone().into(),
        "JMSMessageID" | "jms_messageId" => headers.jms_message_id().into(),
        "JMSDestination" | "jms_destination" => {
            headers.destination.as_ref().map(ToString::to_string).into()
        }
        "JMSReplyTo" | "jms_replyTo" => headers.reply_to.as_ref().map(ToString::to_string).into(),
        "JMSPriority" | "jms_priority" => i32::from(headers.priority.level()).into(),
        "JMSRedelivered" | "jms_redelivered" => headers.redelivered().into(),
        "JMSTimestamp" | "jms_timestamp" => i64::try_from(headers.timestamp.0).ok().into(),
        "JMSExpiration" | "jms_expiration" => {
            i64::try_from(headers.expiration.map_or(0, |time| time.0))
                .ok()
                .into()
        }
        // These are the values of the constants in `jakarta.jms.DeliveryMode`.
        "JMSDeliveryMode" | "jms_deliveryMode" => {
            Value::Int(if headers.is_persistent() { 2 } else { 1 })
        }
        _ => return None,
    })
}

#[derive(Clone, Debug, Error)]
enum HeaderError {
    #[error("required property `{name}` is missing")]
    Missing { name: &'static str },
    #[error("property `{name}` has an invalid value")]
    Type {
        name: &'static str,
        source: MessageError,
    },
    #[error("property `{name}` is out of range for `{expected}`")]
    Range {
        name: &'static str,
        expected: &'static str,
    },
}
