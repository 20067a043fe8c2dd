//! Builds and reads dead letters.
//!
//! A *dead letter* is the copy of a failed message that goes to a dead-letter queue, with
//! properties that describe the failure. The broker and every provider use this module, so a dead
//! letter looks the same everywhere.
//!
//! An operator can have dead letters processed again. In this module, a *retry* is one such
//! operation. Each retry has an id, and can make several attempts at the same dead letter.

use std::str::FromStr;

use crate::destination::{Destination, DestinationKind};
use crate::internal::{MessageInternals, PropertiesInternals};
use crate::message::{
    DELIVERY_TIME, DUPLICATE_ID, GROUP_FIRST, Message, NativeRecord, REPLACE_KEY, Value,
    set_amqp_sections,
};
pub use crate::provider::Subscriber;
use crate::provider::{Cause, ProviderError, SubscriptionKind};
use crate::schedule::{CRON, DELAY, PERIOD, REPEAT};
use crate::time::Timestamp;

const MAX_CAUSE_BYTES: usize = 4 * 1024;
const MAX_GROUP_CHARS: usize = 200;

/// Name of the property that holds the error message.
pub const CAUSE: &str = "dlqDeliveryFailureCause";
/// Name of the property that holds the URI of the destination in which a message has failed.
pub const ORIGINAL_DESTINATION: &str = "dlqOriginalDestination";
/// Names of the properties that hold the original expiration time: Corriere's name and ActiveMQ's
/// name.
const ORIGINAL_EXPIRATION: [&str; 2] = ["dlqOriginalExpiration", "originalExpiration"];
const ORIGINAL_TOPIC: &str = "dlqOriginalTopic";
const ORIGINAL_PARTITION: &str = "dlqOriginalPartition";
const ORIGINAL_OFFSET: &str = "dlqOriginalOffset";
const ORIGINAL_TIMESTAMP: &str = "dlqOriginalTimestamp";
/// Name of the property that holds the id of the listener that has given up on a message.
pub const LISTENER: &str = "dlqListener";
/// Name of the property that holds the service of the [`LISTENER`].
///
/// It is set only for a topic subscription without a name. Nothing else tells the letters of two
/// such services apart, if their listeners have the same id.
pub const SERVICE: &str = "dlqService";
/// Name of the property that holds the name of the topic subscription in which a message has
/// failed.
pub const SUBSCRIPTION: &str = "dlqSubscription";
/// Name of the property that holds the client id of the subscription in which a message has failed.
///
/// It is set only if the subscription is durable and not shared.
pub const CLIENT_ID: &str = "dlqClientId";
const CONSUMER_GROUP: &str = "dlqConsumerGroup";
/// Name of the property that holds the time of the failure, in milliseconds since the Unix epoch.
pub const TIME: &str = "dlqTime";
/// Name of the property that holds the name of the dead-letter queue for which a dead letter was
/// created.
///
/// On some brokers, other tools copy a dead letter's headers to messages in other queues. Such a
/// message looks like a dead letter, but it is not in the queue that this property names.
pub const QUEUE: &str = "dlqQueue";
const DELIVERY_COUNT: &str = "JMSXDeliveryCount";
/// Name of the property that holds the id of the latest retry operation that failed to process a
/// dead letter.
const RETRY: &str = "dlqRetry";
/// Name of the property that holds the number of failed attempts during the retry operation that
/// `RETRY` identifies.
///
/// `JMSXDeliveryCount` cannot hold this number, because a send removes that property.
const ATTEMPTS: &str = "dlqAttempts";

impl Subscriber {
    /// Describes a consumer of the subscription `kind`, on a connection with `client_id`.
    #[must_use]
    pub fn new(
        kind: &SubscriptionKind,
        client_id: Option<&str>,
        consumer_group: Option<&str>,
    ) -> Self {
        Self {
            subscription: kind.name().map(ToString::to_string),
            client_id: kind.durable_name().and(client_id).map(str::to_owned),
            consumer_group: consumer_group.map(str::to_owned),
        }
    }

    /// Returns whether the consumer has a subscription with a name.
    #[must_use]
    pub fn has_subscription(&self) -> bool {
        self.subscription.is_some()
    }

    /// Returns the properties that identify this subscriber in its dead letters.
    pub fn properties(&self) -> impl Iterator<Item = (&'static str, &str)> {
        self.parts()
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)))
    }

    /// Records this subscriber in a dead letter that [`build`] has created.
    pub fn sign(&self, letter: &mut Message) {
        for (name, value) in self.properties() {
            letter
                .properties_mut_unchecked()
                .set_unchecked(name, value.into());
        }
    }

    /// Returns whether this subscriber has [signed](Self::sign) `letter`.
    #[must_use]
    pub fn is_named_by(&self, letter: &Message) -> bool {
        self.parts()
            .into_iter()
            .all(|(name, value)| text(letter, name) == value)
    }

    fn parts(&self) -> [(&'static str, Option<&str>); 3] {
        [
            (SUBSCRIPTION, self.subscription.as_deref()),
            (CLIENT_ID, self.client_id.as_deref()),
            (CONSUMER_GROUP, self.consumer_group.as_deref()),
        ]
    }
}

/// Checks a dead-letter queue that a consumer has named.
///
/// # Errors
/// Fails unless `queue` is a single queue that is not temporary.
pub fn check_queue(queue: &Destination) -> Result<(), ProviderError> {
    if queue.kind() == DestinationKind::Queue && queue.is_physical() {
        return Ok(());
    }
    let reason = "a dead-letter queue must be a single queue that is not temporary".to_owned();
    Err(ProviderError::InvalidDestination {
        destination: queue.to_string(),
        reason,
    })
}

/// Returns whether dead-lettering `message` would put it back into `source`, the queue that it was
/// received from.
///
/// This happens if `message` is already a dead letter, and `cause` names `source` as the
/// dead-letter queue.
#[must_use]
pub fn is_returning(message: &Message, source: &Destination, cause: &Cause) -> bool {
    cause.dead_letter_queue.as_deref() == Some(source) && message.original_destination().is_some()
}

/// Returns the source and the cause for a message that was `published_to` a topic which its
/// subscription has since left for `topic`.
///
/// The source is `topic`, with `_` in place of each wildcard. The dead letter therefore belongs to
/// the subscription's listener, which finds its dead letters by their source.
#[must_use]
pub fn of_former_topic(published_to: &Destination, topic: &Destination) -> (Destination, Cause) {
    let cause = Cause::failure(format!(
        "the message was published to {published_to}, but its subscription has since changed to \
         {topic}"
    ));
    let first = topic.members().next().unwrap_or_else(|| topic.clone());
    let segments = first.name().split('.').map(|segment| match segment {
        "*" | ">" => "_",
        _ => segment,
    });
    let source = Destination::topic(&Vec::from_iter(segments).join("."));
    (source.unwrap_or(first), cause)
}

/// Builds the dead letter for `message`, which has failed `failures` times in `source`.
///
/// The dead letter never expires. The caller must set its destination. A dead letter that
/// [returns to the same queue](is_returning) keeps its recorded origin.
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
        // The message may be an earlier dead letter that was resent. Remove the description of that
        // earlier failure.
        remove_failure(&mut letter);
        set_origin(&mut letter, source, message.native_record());
    }
    remove_send_instructions(&mut letter);
    set_failure(&mut letter, &cause.text, DELIVERY_COUNT, failures, now);

    let properties = letter.properties_mut_unchecked();
    if let Some(listener) = cause.listener.as_deref() {
        properties.set_unchecked(LISTENER, listener.into());
    }
    if let Some(service) = cause.service.as_deref() {
        properties.set_unchecked(SERVICE, service.into());
    }
    if let Some(expiration) = expiration {
        for name in ORIGINAL_EXPIRATION {
            properties.set_unchecked(name, millis(expiration));
        }
    }

    letter
}

/// Records that the retry operation with the id `retry` has made `failures` failed attempts to
/// process `letter`.
///
/// The recorded origin of the dead letter does not change.
pub fn record_retry(letter: &mut Message, retry: &str, cause: &str, failures: u32, now: Timestamp) {
    letter.properties_mut_unchecked().remove(DELIVERY_COUNT);
    set_failure(letter, cause, ATTEMPTS, failures, now);
    letter
        .properties_mut_unchecked()
        .set_unchecked(RETRY, retry.into());
}

/// Prepares `letter` to be sent back, intact, to the dead-letter queue that it was read from.
pub fn prepare_return(letter: &mut Message) {
    // A dead letter that ActiveMQ has created keeps properties such as its original delay. Remove
    // them, so that the broker does not act on them a second time.
    remove_send_instructions(letter);
    letter.mark_returning();
}

/// Returns whether `letter` has [failed again](record_retry) during the retry operation with the id
/// `retry`.
#[must_use]
pub fn is_from(letter: &Message, retry: &str) -> bool {
    text(letter, RETRY) == Some(retry)
}

fn set_failure(
    letter: &mut Message,
    cause: &str,
    counter: &'static str,
    failures: u32,
    now: Timestamp,
) {
    let properties = letter.properties_mut_unchecked();
    properties.set_unchecked(
        CAUSE,
        cause[..cause.floor_char_boundary(MAX_CAUSE_BYTES)].into(),
    );
    properties.set_unchecked(TIME, millis(now));
    properties.set_unchecked(counter, Value::Int(failures.try_into().unwrap_or(i32::MAX)));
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
    for name in failure_properties() {
        message.properties_mut_unchecked().remove(name);
    }
}

fn failure_properties() -> impl Iterator<Item = &'static str> {
    let failure = [
        CAUSE,
        ORIGINAL_DESTINATION,
        QUEUE,
        TIME,
        DELIVERY_COUNT,
        RETRY,
        ATTEMPTS,
    ];
    let consumer = [LISTENER, SERVICE, SUBSCRIPTION, CLIENT_ID, CONSUMER_GROUP];
    let position = [
        ORIGINAL_TOPIC,
        ORIGINAL_PARTITION,
        ORIGINAL_OFFSET,
        ORIGINAL_TIMESTAMP,
    ];
    failure
        .into_iter()
        .chain(consumer)
        .chain(position)
        .chain(ORIGINAL_EXPIRATION)
}

/// Turns the dead letter `letter` back into the message that failed.
///
/// The result looks like the message that the consumer originally received from `origin`, except
/// that it never expires.
#[must_use]
pub fn restore(letter: &Message, origin: &Destination) -> Message {
    let mut message = letter.clone();
    remove_failure(&mut message);
    message.properties_mut_unchecked().remove(GROUP_FIRST);
    if text(letter, RETRY).is_some() {
        // After a failed retry, this service sent the dead letter back to its queue. The broker may
        // then have replaced the original sender's user name with the service's user name.
        message.properties_mut_unchecked().remove("JMSXUserID");
    }

    message.headers_mut().expiration = None;
    message.headers_mut().destination = Some(origin.clone());

    if let Some(copy) = letter.native_record() {
        match original_record(letter, copy) {
            Some(record) => message.set_native_record(record),
            None => set_amqp_sections(&mut message, None),
        }
    }

    message
}

/// Reconstructs the native record of the original message. `copy` is the native record of the dead
/// letter.
fn original_record(letter: &Message, copy: &NativeRecord) -> Option<NativeRecord> {
    let mut record = NativeRecord::new(
        text(letter, ORIGINAL_TOPIC)?.into(),
        number(letter, ORIGINAL_PARTITION),
        number(letter, ORIGINAL_OFFSET)?,
        number(letter, ORIGINAL_TIMESTAMP).map(Timestamp),
        copy.key(),
    );

    for (name, value) in copy.headers() {
        if !failure_properties().any(|added| added == name) {
            record.push_header(name, value);
        }
    }
    Some(record)
}

/// Returns the error message that is recorded in `letter`.
#[must_use]
pub fn cause(letter: &Message) -> &str {
    text(letter, CAUSE).unwrap_or("no cause recorded")
}

/// Returns the first line of the [`cause`] with its ids masked. Similar failures produce the same
/// text.
#[must_use]
pub fn cause_group(letter: &Message) -> String {
    mask_ids(cause(letter))
}

/// Returns the time of the failure, if `letter` records it.
#[must_use]
pub fn failed_at(letter: &Message) -> Option<Timestamp> {
    number(letter, TIME).map(Timestamp)
}

/// Returns the number of failed attempts, if `letter` records it.
#[must_use]
pub fn attempts(letter: &Message) -> Option<u32> {
    number(letter, ATTEMPTS).or_else(|| number(letter, DELIVERY_COUNT))
}

fn text<'a>(letter: &'a Message, name: &str) -> Option<&'a str> {
    letter.properties().get(name)?.as_str()
}

/// Reads a numeric property, even if a broker has converted the number to text.
fn number<T: FromStr>(letter: &Message, name: &str) -> Option<T> {
    letter.properties().get(name)?.to_string().parse().ok()
}

/// Masks the ids in a failure cause, so that causes that differ only in an id are grouped together.
///
/// Each word that contains a digit or `@` is replaced with `#`. Status codes such as `HTTP 503` are
/// kept, because they distinguish temporary from permanent failures.
#[must_use]
pub fn mask_ids(cause: &str) -> String {
    const BEFORE_STATUS: [&str; 10] = [
        "answered",
        "code",
        "error",
        "http",
        "replied",
        "responded",
        "response",
        "returned",
        "smtp",
        "status",
    ];
    let is_separator =
        |character: char| !character.is_alphanumeric() && !"-_.@+".contains(character);

    let mut masked = String::new();
    let mut previous = "";
    for part in cause
        .lines()
        .next()
        .unwrap_or_default()
        .split_inclusive(is_separator)
    {
        let word = part.trim_end_matches(is_separator);
        let is_status = word.trim_end_matches('.').len() <= 3
            && BEFORE_STATUS
                .iter()
                .any(|it| it.eq_ignore_ascii_case(previous));
        let is_id = word.contains(|it: char| it.is_ascii_digit() || it == '@') && !is_status;
        masked.extend([if is_id { "#" } else { word }, &part[word.len()..]]);
        previous = if word.is_empty() || word == "with" {
            previous
        } else {
            word
        };
    }

    masked.chars().take(MAX_GROUP_CHARS).collect()
}

/// Removes the properties that a broker already acted on when `message` was first sent.
///
/// If a copy of the message kept these properties, the broker would delay the copy again, drop it
/// as a duplicate, or let it replace another message.
pub fn remove_send_instructions(message: &mut Message) {
    for name in [
        DUPLICATE_ID,
        REPLACE_KEY,
        DELIVERY_TIME,
        DELAY,
        PERIOD,
        REPEAT,
        CRON,
    ] {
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
    fn ids_and_durations_are_masked_but_status_codes_are_kept() {
        for (cause, expected) in [
            ("order 503 not found\n  at line 7", "order # not found"),
            ("no cart `0b9e-aaaa-77`: give up", "no cart `#`: give up"),
            ("cannot mail ada+shop@example.com", "cannot mail #"),
            ("gateway returned 503", "gateway returned 503"),
            ("it responded with 400.", "it responded with 400."),
            ("expired 1.25µs ago", "expired # ago"),
            (
                "transient error (451) for u7@example.org",
                "transient error (451) for #",
            ),
        ] {
            assert_eq!(mask_ids(cause), expected);
        }
    }

    #[test]
    fn letter_describes_only_its_latest_failure_and_is_not_delayed_or_deduplicated() {
        let source = Destination::queue("orders").unwrap();
        let mut message = Message::from_text("order");
        message.headers_mut().expiration = Some(Timestamp(5));
        let first = Cause::failure("no stock").with_listener(Some("on_order".into()));
        let mut resent = build(&message, &source, &first, 1, Timestamp(1));
        assert_eq!(
            resent.properties().get("originalExpiration"),
            Some(&Value::Long(5))
        );
        resent
            .properties_mut_unchecked()
            .set_unchecked(DUPLICATE_ID, "7".into());
        resent
            .properties_mut_unchecked()
            .set_unchecked(DELAY, Value::Long(1));

        let letter = build(
            &resent,
            &source,
            &Cause::failure("é".repeat(MAX_CAUSE_BYTES)),
            2,
            Timestamp(2),
        );
        let mut names: Vec<_> = letter.properties().iter().map(|(name, _)| name).collect();
        names.sort_unstable();
        assert_eq!(names, [DELIVERY_COUNT, CAUSE, ORIGINAL_DESTINATION, TIME]);
        assert_eq!(
            letter
                .properties()
                .get(CAUSE)
                .and_then(Value::as_str)
                .map(str::len),
            Some(MAX_CAUSE_BYTES)
        );
    }
}
