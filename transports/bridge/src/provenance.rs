//! Records where a forwarded message has been, and builds the selectors that keep it from looping.
//!
//! A forwarded message gets a new id. Brokers detect resends by the producer's sequence numbers, so they would
//! discard a message that returns under its old id, or that arrives after a later message of its producer.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use corriere_core::message::{
    BRIDGE_DUPLICATE_ID, BRIDGE_MARKER, BRIDGE_ORIGINAL_ID, BRIDGE_SUBSCRIBERS_ONLY,
};
use corriere_core::{ConnectionId, Message, Value};

/// The property with the number of bridges that the message has crossed.
const HOPS: &str = "bridgeHops";
/// The property with the brokers that the message has left, in the form `,rome,milan,`.
const PATH: &str = "bridgePath";

/// The number of bridges after which a queue message no longer follows its consumers. This limit ends the loops
/// that inconsistent broker names or overlapping selectors can cause.
const MAX_TOTAL_HOPS: u8 = 64;

/// Returns an id for a connection of a bridge to the broker `target`. Other bridges find that name in the
/// consumer advisories.
pub(crate) fn connection_id(target: &str) -> ConnectionId {
    ConnectionId::from_peer(&format!("{}{BRIDGE_MARKER}{target}", ConnectionId::unique()))
}

/// Returns the broker that a connection forwards to, or `None` if the connection does not belong to a bridge.
pub(crate) fn next_broker(connection_id: &str) -> Option<&str> {
    connection_id.split_once(BRIDGE_MARKER).map(|(_, name)| name)
}

/// Reads a property that a bridge has set. A message that an application sent has no such properties, even if
/// the application copied them from a forwarded message.
fn property(message: &Message, name: &str) -> Option<Arc<str>> {
    message.is_bridged().then(|| message.property(name).ok().flatten())?
}

fn hops(path: &str) -> usize {
    path.split(',').filter(|name| !name.is_empty()).count()
}

/// Identifies a message within its queue. The copies of a topic or composite message share their id, and several
/// of them can reach one dead-letter queue, so the id of a dead letter includes a hash of its failure.
fn transfer_id(message: &Message) -> Option<Arc<str>> {
    let id = message.headers().message_id.as_ref()?;
    let failure = ["dlqOriginalDestination", "dlqListener", "dlqTime", "dlqDeliveryFailureCause"]
        .map(|name| message.property::<String>(name).ok().flatten());
    if failure.iter().all(Option::is_none) {
        return Some(id.to_string().into());
    }
    let mut hasher = DefaultHasher::new();
    failure.hash(&mut hasher);
    Some(format!("{id}/{:x}", hasher.finish()).into())
}

/// Returns the copy of `message` that leaves the broker `source`. The caller assigns its id.
pub(crate) fn forwarded(message: &Message, source: &str, is_topic: bool) -> Message {
    let original_id: Option<Arc<str>> = message.original_id().map(Arc::from);
    let path = format!("{}{source},", property(message, PATH).as_deref().unwrap_or(","));
    let mut copy = message.clone();
    let headers = copy.headers_mut();
    headers.delivery_count = 0;
    // A requester that sets no correlation id expects its message id in the reply.
    if headers.reply_to.is_some() && headers.correlation_id.is_none() {
        headers.correlation_id.clone_from(&original_id);
    }
    let properties = copy.properties_mut_unchecked();
    // The filters of an earlier bridge do not apply to this transfer.
    properties.remove(BRIDGE_SUBSCRIBERS_ONLY);
    // ActiveMQ leaves these properties on a due message, and the target would schedule the message again.
    for name in message.properties().names().filter(|name| name.starts_with("AMQ_SCHEDULED_")) {
        properties.remove(name);
    }
    // A broker needs a topic message once, whichever way it arrives. A queue message may return to a broker,
    // so only a repetition of the same transfer is a duplicate.
    let duplicate_id = if is_topic { original_id.clone() } else { transfer_id(message) };
    properties.set_unchecked(BRIDGE_DUPLICATE_ID, duplicate_id.into());
    properties.set_unchecked(BRIDGE_ORIGINAL_ID, original_id.into());
    properties.set_unchecked(HOPS, Value::Int(i32::try_from(hops(&path)).unwrap_or(i32::MAX)));
    properties.set_unchecked(PATH, Value::String(path.into()));
    copy
}

/// Returns whether `message` has hops left and has not been on the broker `target`.
pub(crate) fn may_visit(message: &Message, target: &str, max_hops: u8) -> bool {
    property(message, PATH)
        .is_none_or(|path| hops(&path) < usize::from(max_hops) && path.split(',').all(|name| name != target))
}

/// Returns the selector that is equivalent to [`may_visit`].
pub(crate) fn may_visit_selector(target: &str, max_hops: u8) -> String {
    let (local, target) = (local_selector(), target.replace('_', "!_"));
    format!("({local} OR {HOPS} < {max_hops} AND {PATH} NOT LIKE '%,{target},%' ESCAPE '!')")
}

/// Returns the selector for the messages that have not crossed a bridge.
pub(crate) fn local_selector() -> String {
    format!("JMSMessageID NOT LIKE '%{BRIDGE_MARKER}%'")
}

/// Returns the selector for the messages that may follow their consumers to any broker.
pub(crate) fn replay_selector() -> String {
    format!("({} OR {HOPS} < {MAX_TOTAL_HOPS})", local_selector())
}

/// Combines one of this module's selectors with the selector of a consumer.
pub(crate) fn with_consumer_selector(own: String, consumer: Option<&str>) -> String {
    match consumer {
        Some(consumer) => format!("{own} AND ({consumer})"),
        None => own,
    }
}

/// Extracts the consumer's selector from the result of [`with_consumer_selector`].
pub(crate) fn consumer_selector(combined: &str) -> Option<&str> {
    combined.split_once(" AND (")?.1.strip_suffix(')')
}

#[cfg(test)]
mod tests {
    use corriere_core::MessageId;

    use super::*;

    #[test]
    fn dead_letters_of_different_copies_are_not_duplicates() {
        let [first, repeated, other] = ["queue://billing", "queue://billing", "queue://audit"].map(|queue| {
            let mut letter = Message::text("order");
            letter.headers_mut().message_id = Some(MessageId { producer: "ID:shop:1:1".into(), sequence: 1 });
            letter.properties_mut_unchecked().set_unchecked("dlqOriginalDestination", queue.into());
            forwarded(&letter, "a", false).property::<String>(BRIDGE_DUPLICATE_ID).unwrap()
        });
        assert_eq!(first, repeated);
        assert_ne!(first, other);
    }
}
