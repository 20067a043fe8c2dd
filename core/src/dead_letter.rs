//! Builds dead letters. The broker and every provider use this module, so a dead letter looks the same everywhere.

use crate::destination::{Destination, DestinationError, DestinationKind};
use crate::message::{DELIVERY_TIME, DUPLICATE_ID, Message, NativeRecord, REPLACE_KEY, Value};
use crate::provider::{Cause, ProviderError};
use crate::schedule::{CRON, DELAY, PERIOD, REPEAT};
use crate::time::Timestamp;

const MAX_CAUSE_BYTES: usize = 4 * 1024;

const CAUSE: &str = "dlqDeliveryFailureCause";
const ORIGINAL_DESTINATION: &str = "dlqOriginalDestination";
/// The original expiration has our name and ActiveMQ's.
const ORIGINAL_EXPIRATION: [&str; 2] = ["dlqOriginalExpiration", "originalExpiration"];
const ORIGINAL_TOPIC: &str = "dlqOriginalTopic";
const ORIGINAL_PARTITION: &str = "dlqOriginalPartition";
const ORIGINAL_OFFSET: &str = "dlqOriginalOffset";
const ORIGINAL_TIMESTAMP: &str = "dlqOriginalTimestamp";
const LISTENER: &str = "dlqListener";
/// Name of the property that holds the name of the topic subscription in which a message has failed.
pub const SUBSCRIPTION: &str = "dlqSubscription";
const TIME: &str = "dlqTime";
const DELIVERY_COUNT: &str = "JMSXDeliveryCount";

/// Returns the dead-letter queue of `source`, unless a consumer or the broker's configuration names another.
///
/// # Errors
/// Fails if the name would be too long.
pub fn default_queue(source: &Destination) -> Result<Destination, DestinationError> {
    Destination::queue(&format!("DLQ.{}{}", if source.is_topic() { "topic." } else { "" }, source.name()))
}

/// Checks a dead-letter queue that a consumer has named.
///
/// # Errors
/// Fails unless it is a single queue that outlasts the consumer.
pub fn check_queue(queue: &Destination) -> Result<(), ProviderError> {
    if queue.kind() == DestinationKind::Queue && queue.is_physical() {
        return Ok(());
    }
    let reason = "a dead-letter queue must be a single queue that is not temporary".to_owned();
    Err(ProviderError::InvalidDestination { destination: queue.to_string(), reason })
}

/// Returns whether a letter has failed again in its dead-letter queue, `source`, and goes back there.
#[must_use]
pub fn is_returning(message: &Message, source: &Destination, cause: &Cause) -> bool {
    cause.dead_letter_queue.as_deref() == Some(source) && message.original_destination().is_some()
}

/// Returns the dead letter of `message`, which has failed `failures` times in `source`. It never expires. The caller sets
/// its destination. A letter that [returns](is_returning) keeps its origin.
#[must_use]
pub fn build(
    message: &Message,
    source: &Destination,
    cause: &Cause,
    failures: u32,
    now: Timestamp,
) -> Message {
    let mut letter = message.clone();
    let expiration = letter.headers_mut().expiration.take();
    if !is_returning(message, source, cause) {
        // A dead letter that was resent still describes its previous failure.
        remove_failure(&mut letter);
        set_origin(&mut letter, source, message.native_record());
    }
    remove_send_instructions(&mut letter);
    let properties = letter.properties_mut_unchecked();
    properties.set_unchecked(CAUSE, cause.text[..cause.text.floor_char_boundary(MAX_CAUSE_BYTES)].into());
    properties.set_unchecked(TIME, millis(now));
    properties.set_unchecked(DELIVERY_COUNT, Value::Int(failures.try_into().unwrap_or(i32::MAX)));
    if let Some(listener) = cause.listener.as_deref() {
        properties.set_unchecked(LISTENER, listener.into());
    }
    if let Some(expiration) = expiration {
        for name in ORIGINAL_EXPIRATION {
            properties.set_unchecked(name, millis(expiration));
        }
    }
    letter
}

fn set_origin(letter: &mut Message, source: &Destination, record: Option<&NativeRecord>) {
    let properties = letter.properties_mut_unchecked();
    properties.set_unchecked(ORIGINAL_DESTINATION, source.to_string().into());
    let Some(record) = record else { return };
    for (name, value) in [
        (ORIGINAL_TOPIC, Some(record.topic().into())),
        (ORIGINAL_PARTITION, record.partition().map(Value::Int)),
        (ORIGINAL_OFFSET, record.offset().map(Value::Long)),
        (ORIGINAL_TIMESTAMP, record.timestamp().map(millis)),
    ] {
        if let Some(value) = value {
            properties.set_unchecked(name, value);
        }
    }
}

/// Removes the properties with which [`build`] describes a failure.
pub fn remove_failure(message: &mut Message) {
    let failure = [CAUSE, ORIGINAL_DESTINATION, LISTENER, SUBSCRIPTION, TIME, DELIVERY_COUNT];
    let position = [ORIGINAL_TOPIC, ORIGINAL_PARTITION, ORIGINAL_OFFSET, ORIGINAL_TIMESTAMP];
    for name in failure.into_iter().chain(position).chain(ORIGINAL_EXPIRATION) {
        message.properties_mut_unchecked().remove(name);
    }
}

/// Removes the properties that a broker has acted on when `message` was sent. It would delay a copy of the message again,
/// drop it as a duplicate, or let it replace another.
pub fn remove_send_instructions(message: &mut Message) {
    for name in [DUPLICATE_ID, REPLACE_KEY, DELIVERY_TIME, DELAY, PERIOD, REPEAT, CRON] {
        message.properties_mut_unchecked().remove(name);
    }
}

fn millis(time: Timestamp) -> Value {
    Value::Long(time.0.try_into().unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn letter_describes_only_its_latest_failure_and_is_not_delayed_or_deduplicated() {
        let source = Destination::queue("orders").unwrap();
        let mut message = Message::from_text("order");
        message.headers_mut().expiration = Some(Timestamp(5));
        let first = Cause::failure("no stock").with_listener(Some("on_order".into()));
        let mut resent = build(&message, &source, &first, 1, Timestamp(1));
        assert_eq!(resent.properties().get("originalExpiration"), Some(&Value::Long(5)));
        resent.properties_mut_unchecked().set_unchecked(DUPLICATE_ID, "7".into());
        resent.properties_mut_unchecked().set_unchecked(DELAY, Value::Long(1));

        let letter = build(&resent, &source, &Cause::failure("é".repeat(MAX_CAUSE_BYTES)), 2, Timestamp(2));
        let mut names: Vec<_> = letter.properties().iter().map(|(name, _)| name).collect();
        names.sort_unstable();
        assert_eq!(names, [DELIVERY_COUNT, CAUSE, ORIGINAL_DESTINATION, TIME]);
        assert_eq!(
            letter.properties().get(CAUSE).and_then(Value::as_str).map(str::len),
            Some(MAX_CAUSE_BYTES)
        );
    }
}
