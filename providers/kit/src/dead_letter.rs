//! Builds the dead letter of a failed message.

use corriere_core::message::{DELIVERY_TIME, DUPLICATE_ID};
use corriere_core::provider::{Cause, ProviderError};
use corriere_core::{Clock, Destination, Message, Timestamp, Value, schedule};

use crate::checks::invalid_destination;

const MAX_CAUSE_BYTES: usize = 4 * 1024;
/// The properties that would delay or suppress the dead letter, or that describe an earlier failure.
const REMOVED_PROPERTIES: &[&str] = &[
    DUPLICATE_ID,
    DELIVERY_TIME,
    schedule::DELAY,
    schedule::PERIOD,
    schedule::REPEAT,
    schedule::CRON,
    "dlqListener",
];

/// Returns the dead-letter queue of `source`, and the copy of `message` to send there.
pub(crate) fn build(
    source: &Destination,
    message: &Message,
    cause: &Cause,
    failures: u32,
) -> Result<(Destination, Message), ProviderError> {
    let name = format!("DLQ.{}{}", if source.is_topic() { "topic." } else { "" }, source.name());
    let queue = Destination::queue(&name).map_err(|error| invalid_destination(source, &error.to_string()))?;

    let mut letter = message.clone();
    letter.headers_mut().destination = Some(queue.clone());
    let expiration = letter.headers_mut().expiration.take();
    let properties = letter.properties_mut_unchecked();
    for name in REMOVED_PROPERTIES {
        properties.remove(name);
    }
    let reason = &cause.text[..cause.text.floor_char_boundary(MAX_CAUSE_BYTES)];
    properties.set_unchecked("dlqDeliveryFailureCause", reason.into());
    properties.set_unchecked("dlqOriginalDestination", source.to_string().into());
    properties.set_unchecked("dlqTime", millis(Clock::system().now()));
    properties.set_unchecked("JMSXDeliveryCount", Value::Int(failures.try_into().unwrap_or(i32::MAX)));
    if let Some(listener) = cause.listener.as_deref() {
        properties.set_unchecked("dlqListener", listener.into());
    }
    if let Some(expiration) = expiration {
        properties.set_unchecked("dlqOriginalExpiration", millis(expiration));
        properties.set_unchecked("originalExpiration", millis(expiration));
    }
    Ok((queue, letter))
}

fn millis(time: Timestamp) -> Value {
    Value::Long(time.0.try_into().unwrap_or(i64::MAX))
}
