//! Converts between string headers and JMS headers and properties.

use std::borrow::Cow;

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::{FORWARDED_FROM, FromValue, GROUP_SEQUENCE};
use corriere_core::{DeliveryMode, Message, Priority, Properties, Timestamp, Value};

use super::error::{MappingError, excerpt, parse_value};
use crate::user_id::USER_ID;

/// The maximum number of headers that a client may send with one message.
pub const MAX_HEADERS: usize = 1_000;
/// The maximum total size of the headers that a client may send with one message.
pub const MAX_HEADER_BYTES: usize = 64 * 1024;

/// The prefix of the OpenWire properties that describe the original encoding of an AMQP message.
const AMQP_PREFIX: &str = "JMS_AMQP_";

/// Returns whether [`set_header`] refuses `name` with any value.
#[must_use]
pub fn is_reserved_header(name: &str) -> bool {
    name.is_empty() || name.starts_with(AMQP_PREFIX)
}

/// Sets the JMS header that corresponds to the STOMP header `name`. Any other name becomes a string
/// property.
///
/// # Errors
/// Fails if the value is invalid for the JMS header, or if the name is empty or reserved.
pub fn set_header(message: &mut Message, name: &str, value: &str) -> Result<(), MappingError> {
    let headers = message.headers_mut();
    match name {
        "correlation-id" => headers.correlation_id = Some(value.into()),
        "type" => headers.message_type = Some(value.into()),
        "priority" => {
            let priority = value
                .trim()
                .parse()
                .ok()
                .and_then(|level| Priority::new(level).ok());
            headers.priority =
                priority.ok_or_else(|| MappingError::value(name, value, "0 to 9"))?;
        }
        "expires" => {
            let time = parse_value(name, value, "milliseconds since the Unix epoch, or 0")?;
            headers.expiration = (time > 0).then_some(Timestamp(time));
        }
        "persistent" if value.eq_ignore_ascii_case("true") => {
            headers.delivery_mode = DeliveryMode::Persistent;
        }
        "persistent" if value.eq_ignore_ascii_case("false") => {
            headers.delivery_mode = DeliveryMode::NonPersistent;
        }
        "persistent" => return Err(MappingError::value(name, value, "`true` or `false`")),
        "content-type" => {
            message
                .properties_mut_unchecked()
                .set_unchecked(Properties::CONTENT_TYPE, value.into());
        }
        GROUP_SEQUENCE => {
            let sequence = Value::Int(parse_value(name, value, "an integer")?);
            message
                .properties_mut_unchecked()
                .set_unchecked(name, sequence);
        }
        _ if is_reserved_header(name) => {
            return Err(MappingError(format!(
                "`{}` is not allowed as a property name",
                excerpt(name)
            )));
        }
        _ => message
            .properties_mut_unchecked()
            .set_unchecked(name, value.into()),
    }
    Ok(())
}

/// Returns the media type of a message's body, if the sender specified one.
#[must_use]
pub fn content_type(message: &Message) -> Option<&str> {
    // Java applications that were written for ActiveMQ's STOMP clients set the second property.
    [Properties::CONTENT_TYPE, "content-type"]
        .into_iter()
        .find_map(|name| message.properties().get(name)?.as_str())
}

/// Returns the properties to send to a client as headers. Skips null and binary values, AMQP
/// encoding properties and the media type, which has its own header. Also skips names that imitate
/// `JMSXUserID`, because HTTP and many STOMP clients ignore the case of a header name and the
/// spaces around it.
pub fn visible_properties(message: &Message) -> impl Iterator<Item = (&str, &Value)> {
    message.properties().iter().filter(|(name, value)| {
        !matches!(
            *name,
            "" | Properties::CONTENT_TYPE | "content-type" | FORWARDED_FROM
        ) && !name.starts_with(AMQP_PREFIX)
            && (*name == USER_ID || !name.trim().eq_ignore_ascii_case(USER_ID))
            && !matches!(value, Value::Null | Value::Bytes(_))
    })
}

/// Formats a property value in the same way as JMS's `getStringProperty`.
#[must_use]
pub fn property_text(value: &Value) -> Cow<'_, str> {
    value.as_str().map_or_else(
        || String::from_value(value).unwrap_or_default().into(),
        Cow::Borrowed,
    )
}
