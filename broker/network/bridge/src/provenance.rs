//! Records the brokers that a forwarded message has visited, and builds the selectors that prevent
//! loops.
//!
//! Each transfer is a new send with its own producer and sequence number, because brokers detect
//! resends by those. With its old ones, a message would be discarded if it returned to a broker or
//! arrived out of order. On a Corriere broker, the message keeps its `JMSMessageID` as its
//! preserved id. A transfer to a queue on ActiveMQ has a [`repeatable_id`].

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use corriere_core::internal::{ConnectionIdInternals, MessageInternals, PropertiesInternals};
use corriere_core::message::{
    BRIDGE_DUPLICATE_ID, BRIDGE_MARKER, BRIDGE_MESSAGE_ID, BRIDGE_ORIGINAL_ID,
    BRIDGE_SUBSCRIBERS_ONLY,
};
use corriere_core::{ConnectionId, Message, MessageId, Value, advisory};

use crate::counters::Reason;

/// The property with the number of bridges that the message has crossed.
const HOPS: &str = "bridgeHops";
/// The property that lists the brokers from which the message was forwarded, in the form
/// `,rome,milan,`.
const PATH: &str = "bridgePath";

/// The number of hops after which a queue message is no longer forwarded on demand. This limit ends
/// the loops that inconsistent broker names or overlapping selectors can cause.
const MAX_TOTAL_HOPS: u8 = 64;
/// The range of the sequence number of a [`repeatable_id`]. ActiveMQ's cost grows with the gap
/// between two sequence numbers of a producer, and senders choose theirs freely.
const REPEATABLE_SEQUENCES: u64 = 1 << 20;

/// Returns a unique connection id that embeds the name of the bridge's `target` broker. Other
/// bridges see the id in consumer advisories, and so learn where this bridge's consumers forward
/// their messages.
pub(crate) fn connection_id(target: &str) -> ConnectionId {
    ConnectionId::from_peer(&format!(
        "{}{BRIDGE_MARKER}{target}",
        ConnectionId::unique()
    ))
}

/// Returns the client id that owns a bridge's durable subscriptions.
pub(crate) fn client_id(source: &str, target: &str) -> Arc<str> {
    format!("{source}{BRIDGE_MARKER}{target}").into()
}

/// Returns the name of the broker to which a bridge forwards messages, given its connection id or
/// client id. Returns `None` if the id does not belong to a bridge.
pub(crate) fn next_broker(id: &str) -> Option<&str> {
    id.split_once(BRIDGE_MARKER).map(|(_, name)| name)
}

/// Returns the value of the bridge property `name`, or `None` if the property is missing or the
/// message was not sent by a bridge. The property is not trusted on other messages, because an
/// application may have copied it from a forwarded message.
fn property(message: &Message, name: &str) -> Option<Arc<str>> {
    message
        .is_bridged()
        .then(|| message.property(name).ok().flatten())?
}

fn hops(path: &str) -> usize {
    path.split(',').filter(|name| !name.is_empty()).count()
}

/// Returns the id used to detect that a message was forwarded twice from this broker. It includes
/// the sender, because two users can choose the same message id. Several copies of one message can
/// reach the same dead-letter queue. To tell them apart, a dead letter's id includes a hash of its
/// failure properties.
fn transfer_id(message: &Message) -> Option<Arc<str>> {
    let id = message.headers().message_id.as_ref()?;
    let context = [
        "JMSXUserID",
        "dlqOriginalDestination",
        "dlqListener",
        "dlqTime",
        "dlqDeliveryFailureCause",
    ]
    .map(|name| message.property::<String>(name).ok().flatten());
    if context.iter().all(Option::is_none) {
        return Some(id.to_string().into());
    }
    let mut hasher = DefaultHasher::new();
    context.hash(&mut hasher);
    Some(format!("{id}/{:x}", hasher.finish()).into())
}

/// Returns a copy of `message` for forwarding, with the broker `source` appended to the path that
/// the message has travelled. The caller assigns the id of the transfer.
///
/// `preserves_id` must be `false` for ActiveMQ. It detects duplicates by the id of the send, but
/// its management operations find a message by its `JMSMessageID`, and assume that no other message
/// of the queue has it.
pub(crate) fn forwarded(
    message: &Message,
    source: &str,
    is_topic: bool,
    preserves_id: bool,
) -> Message {
    let jms_id = property(message, BRIDGE_MESSAGE_ID)
        .or_else(|| message.headers().jms_message_id().map(Arc::from));
    let original_id: Option<Arc<str>> = message.original_id().map(Arc::from);
    let path = format!(
        "{}{source},",
        property(message, PATH).as_deref().unwrap_or(",")
    );
    let mut copy = message.clone();
    let headers = copy.headers_mut();
    headers.delivery_count = 0;
    headers.preserved_id = if preserves_id { jms_id.clone() } else { None };

    // A requester that sets no correlation id expects its message id in the reply.
    if !preserves_id && headers.reply_to.is_some() && headers.correlation_id.is_none() {
        headers.correlation_id.clone_from(&jms_id);
    }
    // The filters of an earlier bridge do not apply to this transfer.
    if message.properties().get(BRIDGE_SUBSCRIBERS_ONLY).is_some() {
        headers
            .message_type
            .take_if(|name| &**name == advisory::MESSAGE_TYPE);
    }

    let properties = copy.properties_mut_unchecked();
    properties.remove(BRIDGE_SUBSCRIBERS_ONLY);
    // ActiveMQ leaves these properties on a due message, and the target would schedule the message
    // again.
    for name in message
        .properties()
        .names()
        .filter(|name| name.starts_with("AMQ_SCHEDULED_"))
    {
        properties.remove(name);
    }

    // A broker needs a publication once, whichever way it arrives. A queue message may return to a
    // broker, so only a repetition of the same transfer is a duplicate. Both ids name a send, never
    // a `JMSMessageID`.
    let first_transfer = if is_topic {
        property(message, BRIDGE_DUPLICATE_ID)
    } else {
        None
    };
    let duplicate_id = first_transfer.or_else(|| transfer_id(message));
    properties.set_unchecked(BRIDGE_DUPLICATE_ID, duplicate_id.into());
    properties.set_unchecked(BRIDGE_ORIGINAL_ID, original_id.into());
    properties.set_unchecked(BRIDGE_MESSAGE_ID, jms_id.into());
    properties.set_unchecked(
        HOPS,
        Value::Int(i32::try_from(hops(&path)).unwrap_or(i32::MAX)),
    );
    properties.set_unchecked(PATH, Value::String(path.into()));
    copy
}

/// Tells the receiving broker not to copy a message of a virtual topic to its consumer queues.
/// Returns `false` if the broker will copy it anyway.
///
/// By default, ActiveMQ exempts only messages with the `JMSType` of an advisory. A message keeps a
/// type of its own, because subscribers may select by it. The extra copies then have the same
/// original id as those that the bridge forwards to the queues, and only they have the property
/// [`BRIDGE_SUBSCRIBERS_ONLY`].
pub(crate) fn restrict_to_subscribers(copy: &mut Message, is_for_corriere: bool) -> bool {
    copy.properties_mut_unchecked()
        .set_unchecked(BRIDGE_SUBSCRIBERS_ONLY, Value::Boolean(true));
    if is_for_corriere {
        return true;
    }
    let name = copy
        .headers_mut()
        .message_type
        .get_or_insert_with(|| advisory::MESSAGE_TYPE.into());
    &**name == advisory::MESSAGE_TYPE
}

/// Returns an id for the [`forwarded`] queue message `copy` that is the same whenever this transfer
/// is repeated. ActiveMQ detects duplicates only by the message id, within a window of sequence
/// numbers for each producer.
///
/// Returns `None` for other messages. ActiveMQ discards a repeated topic message by acknowledging
/// it for each durable subscription, so that a restart would lose the first copy too, or with JDBC
/// the whole backlog.
pub(crate) fn repeatable_id(copy: &Message) -> Option<MessageId> {
    let queue = copy.headers().destination.as_ref()?;
    if queue.is_topic() || queue.is_temporary() {
        return None;
    }
    let transfer = copy.properties().get(BRIDGE_DUPLICATE_ID)?.as_str()?;
    let (producer, rest) = transfer.rsplit_once(':')?;
    let (sequence, context) = rest.split_once('/').unwrap_or((rest, ""));
    let sequence: u64 = sequence.parse().ok()?;
    let mut hasher = DefaultHasher::new();

    // ActiveMQ's dead-letter queue would keep only one of several queues' messages with the same
    // id.
    (
        producer,
        context,
        queue.name(),
        sequence / REPEATABLE_SEQUENCES,
    )
        .hash(&mut hasher);
    Some(MessageId::new(
        format!("ID:{:x}{BRIDGE_MARKER}transfer:1:1", hasher.finish()).into(),
        sequence % REPEATABLE_SEQUENCES + 1,
    ))
}

/// Returns why `message` must not be forwarded to the broker `target`, if there is a reason.
pub(crate) fn reason_not_to_visit(message: &Message, target: &str, max_hops: u8) -> Option<Reason> {
    let path = property(message, PATH)?;
    if path.split(',').any(|name| name == target) {
        Some(Reason::AlreadyVisited)
    } else {
        (hops(&path) >= usize::from(max_hops)).then_some(Reason::HopLimit)
    }
}

/// Returns a message selector that matches the messages for which [`reason_not_to_visit`] returns
/// `None`.
pub(crate) fn may_visit_selector(target: &str, max_hops: u8) -> String {
    let (local, target) = (local_selector(), target.replace('_', "!_"));
    format!("({local} OR {HOPS} < {max_hops} AND {PATH} NOT LIKE '%,{target},%' ESCAPE '!')")
}

/// Returns the selector for the messages that have not crossed a bridge. These include an
/// application's copy of a forwarded message, which has the bridge's properties but a new id.
pub(crate) fn local_selector() -> String {
    format!(
        "({BRIDGE_MESSAGE_ID} IS NULL OR JMSMessageID <> {BRIDGE_MESSAGE_ID} AND JMSMessageID NOT LIKE '%{BRIDGE_MARKER}%')"
    )
}

/// Returns a selector that matches locally sent messages, and forwarded messages that have crossed
/// fewer than `MAX_TOTAL_HOPS` bridges.
pub(crate) fn replay_selector() -> String {
    format!("({} OR {HOPS} < {MAX_TOTAL_HOPS})", local_selector())
}

/// Combines the bridge's `own` selector with a consumer's selector, if there is one, using `AND`.
pub(crate) fn with_consumer_selector(own: String, consumer: Option<&str>) -> String {
    match consumer {
        Some(consumer) => format!("{own} AND ({consumer})"),
        None => own,
    }
}

/// Extracts the consumer's selector from a combined selector built by [`with_consumer_selector`].
/// Returns `None` if the consumer had no selector.
pub(crate) fn consumer_selector(combined: &str) -> Option<&str> {
    combined.split_once(" AND (")?.1.strip_suffix(')')
}

#[cfg(test)]
mod tests {
    use corriere_core::id::resend_id;

    use super::*;

    #[test]
    fn only_a_repeated_transfer_to_the_same_queue_has_the_same_id() {
        let id = |sequence, user: &str, destination: &str| {
            let mut message = Message::from_text("order");
            message.headers_mut().message_id = Some(MessageId::new("ID:shop:1:1".into(), sequence));
            message.headers_mut().destination = Some(destination.parse().unwrap());
            message
                .properties_mut_unchecked()
                .set_unchecked("JMSXUserID", user.into());
            repeatable_id(&forwarded(&message, "a", false, false))
        };
        let first = id(1, "alice", "queue://work").unwrap();
        assert_eq!(id(1, "alice", "queue://work").unwrap(), first);
        for other in [
            id(2, "alice", "queue://work"),
            id(1 + REPEATABLE_SEQUENCES, "alice", "queue://work"),
            id(1, "bob", "queue://work"),
            id(1, "alice", "queue://audit"),
        ] {
            assert_ne!(other.unwrap(), first);
        }
        assert_eq!(id(1, "alice", "topic://work"), None);
    }

    #[test]
    fn message_for_subscribers_on_activemq_has_its_own_type_on_the_next_broker() {
        for own_type in [None, Some(Arc::from("order"))] {
            let mut message = Message::from_text("order");
            message.headers_mut().message_type.clone_from(&own_type);
            assert_eq!(
                restrict_to_subscribers(&mut message, false),
                own_type.is_none()
            );
            assert_eq!(
                forwarded(&message, "a", true, true).headers().message_type,
                own_type
            );
        }
    }

    #[test]
    fn every_transfer_of_a_publication_has_its_original_id() {
        let first = MessageId::new("ID:shop:1:1".into(), 1);
        // The queue's copy, the subscribers' copy, a repeated transfer, and the transfer of a
        // client's resend.
        let sends = [
            first.clone(),
            first.clone(),
            first.clone(),
            resend_id(&first, 1),
        ];
        for (sequence, id) in (1_u64..).zip(sends) {
            let mut message = Message::from_text("order");
            message.headers_mut().message_id = Some(id);
            message.headers_mut().message_type = Some("order".into());
            let is_topic = sequence > 1;
            let mut copy = forwarded(&message, "a", is_topic, false);
            if is_topic {
                assert!(!restrict_to_subscribers(&mut copy, false));
            }
            let producer = format!("{}:1:1", connection_id("b")).into();
            copy.headers_mut().message_id = Some(MessageId::new(producer, sequence));
            assert_eq!(copy.original_id(), Some(first.to_string()));
            assert_eq!(
                copy.properties().get(BRIDGE_SUBSCRIBERS_ONLY).is_some(),
                is_topic
            );
        }
    }

    #[test]
    fn dead_letters_from_different_queues_get_different_deduplication_ids() {
        let [first, repeated, other] =
            ["queue://billing", "queue://billing", "queue://audit"].map(|queue| {
                let mut letter = Message::from_text("order");
                letter.headers_mut().message_id = Some(MessageId::new("ID:shop:1:1".into(), 1));
                letter
                    .properties_mut_unchecked()
                    .set_unchecked("dlqOriginalDestination", queue.into());
                forwarded(&letter, "a", false, true)
                    .property::<String>(BRIDGE_DUPLICATE_ID)
                    .unwrap()
            });
        assert_eq!(first, repeated);
        assert_ne!(first, other);
    }

    #[test]
    fn publications_differ_by_send_and_sender_but_not_by_preserved_id() {
        let [first, next_send, other_user] =
            [(1, "alice"), (2, "alice"), (1, "bob")].map(|(sequence, user)| {
                let mut message = Message::from_text("order");
                message.headers_mut().message_id =
                    Some(MessageId::new("ID:shop:1:1".into(), sequence));
                message.headers_mut().preserved_id = Some("ID:constant".into());
                message
                    .properties_mut_unchecked()
                    .set_unchecked("JMSXUserID", user.into());
                let copy = forwarded(&message, "a", true, true);
                assert_eq!(
                    copy.headers().jms_message_id().as_deref(),
                    Some("ID:constant")
                );
                copy.property::<String>(BRIDGE_DUPLICATE_ID).unwrap()
            });
        assert_ne!(first, next_send);
        assert_ne!(first, other_user);
    }
}
