//! Converts a JMS message to an AMQP message.

use std::collections::BTreeMap;

use corriere_core::dead_letter::{ORIGINAL_DESTINATION, TIME};
use corriere_core::message::{GROUP_ID, GROUP_SEQUENCE, amqp_sections};
use corriere_core::{Body, Message, Properties, Timestamp, Value as JmsValue};

use super::sections::{
    ANNOTATIONS, APPLICATION_PROPERTIES, DESTINATION_ANNOTATION, HEADER, PROPERTIES,
    REPLY_TO_ANNOTATION, Sections, TYPE_ANNOTATION,
};
use super::{body, identifier, incoming, value};
use crate::address::{self, KINDS};
use crate::codec::{Encoded, Value, Writer};

const USER_ID: &str = "JMSXUserID";
/// The name prefix for the message annotations that carry properties added by the broker.
const ANNOTATION_PREFIX: &str = "x-opt-";
/// The prefixes of the properties that brokers and bridges add, change or remove while they route a
/// message.
const BROKER_PROPERTY_PREFIXES: &[&str] = &[
    "JMS",
    "ActiveMQ.",
    "AMQ_",
    "_AMQ_",
    "bridge",
    "dlq",
    "originalExpiration",
    "scheduled",
    "$corriere.",
];

/// Appends the encoding of `message`. `delivery_count` is 1 for the first delivery. `has_users` is
/// `true` if the broker authenticates clients, in which case the `user-id` field is either unset or
/// names the verified sender.
pub(crate) fn encode(
    buffer: &mut Vec<u8>,
    message: &Message,
    delivery_count: u32,
    now: Timestamp,
    has_users: bool,
) {
    let headers = message.headers();
    let ttl = headers
        .expiration
        .and_then(|time| u32::try_from(time.since(now).as_millis().max(1)).ok());
    Writer::new(buffer).described(HEADER).list(|fields| {
        fields.boolean(headers.is_persistent());
        fields.ubyte(headers.priority.level());
        fields.optional(ttl, Writer::uint);
        fields.null(); // first-acquirer
        fields.uint(delivery_count.saturating_sub(1));
    });
    if restore_original(buffer, message, has_users).is_none() {
        convert(buffer, message);
    }
}

/// Appends the message's original AMQP sections, as its producer sent them, to `buffer`. Returns
/// `None` and appends nothing if the message has no original sections, if they name an unverified
/// sender, or if they contradict the message that selectors and other protocols see.
fn restore_original(buffer: &mut Vec<u8>, message: &Message, has_users: bool) -> Option<()> {
    let sections = Sections::parse(amqp_sections(message)?).ok()?;
    let (original, _) = incoming::convert(&sections).ok()?;
    let (before, after) = (original.headers(), message.headers());
    // Qpid JMS exposes `user-id` as `JMSXUserID`, but a forwarded or forged message names another
    // user there. An anonymous sender has the empty name.
    let sender = message
        .properties()
        .get(USER_ID)
        .and_then(JmsValue::as_str)
        .or(has_users.then_some(""));
    let is_unchanged = sender.is_none_or(|user| sections.user_id_matches(user))
        && (before.preserved_id.is_none() || before.preserved_id == after.preserved_id)
        && before.correlation_id == after.correlation_id
        && before.reply_to == after.reply_to
        && before.message_type == after.message_type
        && (before.expiration.is_none() || before.expiration == after.expiration)
        && has_same_application_properties(&sections, original.properties(), message.properties());
    let content: &[u8] = match (sections.verbatim_body().map(Encoded::value), message.body()) {
        _ if !is_unchanged => return None,
        (Some(_), Body::Text(Some(text))) => text.as_bytes(),
        (Some(Value::Binary(_)), Body::Bytes(body)) => body.as_bytes(),
        (Some(Value::Binary(_)), Body::Object(body)) => body.as_bytes(),
        (None, body) if body == original.body() => &[],
        _ => return None,
    };
    let added: BTreeMap<_, _> = message
        .properties()
        .iter()
        .filter(|&(name, item)| name == USER_ID || original.properties().get(name) != Some(item))
        .collect();
    let is_dead_letter = added.contains_key(ORIGINAL_DESTINATION) || added.contains_key(TIME);
    annotate(
        &mut Writer::new(buffer),
        &sections,
        &added,
        message.properties(),
        is_dead_letter,
    );
    if is_dead_letter {
        describe_dead_letter(&mut Writer::new(buffer), &sections, &added, message);
        sections.write_from_body(buffer, content);
    } else {
        sections.write_immutable(buffer, content);
    }
    Some(())
}

/// Writes the sender's properties and application properties, with the dead-letter queue and the
/// failure. JMS clients cannot read annotations. A dead letter is a new message, so its bare
/// message may differ from the sender's.
fn describe_dead_letter(
    writer: &mut Writer<'_>,
    sections: &Sections<'_>,
    added: &BTreeMap<&str, &JmsValue>,
    letter: &Message,
) {
    writer.described(PROPERTIES).list(|fields| {
        let mut sent = sections.properties.clone();
        fields.optional(sent.next(), Writer::encoded); // message-id
        fields.optional(sent.next(), Writer::encoded); // user-id
        let queue = letter
            .headers()
            .destination
            .as_ref()
            .map(address::format_to);
        fields.optional(queue.as_deref(), Writer::string);
        for field in sent.skip(1) {
            fields.encoded(field);
        }
    });
    writer.described(APPLICATION_PROPERTIES).map(|map| {
        for item in sections.application_properties.clone() {
            map.encoded(item);
        }
        for (name, item) in added
            .iter()
            .filter(|(name, item)| is_application_property(name, item))
        {
            map.string(name);
            value::encode(map, item);
        }
    });
}

/// Returns whether AMQP has no field of its own for a property, and JMS clients can read its value.
fn is_application_property(name: &str, item: &JmsValue) -> bool {
    // ActiveMQ's client can set nested maps and characters as properties, which JMS does not allow.
    !matches!(
        name,
        USER_ID | Properties::CONTENT_TYPE | GROUP_ID | GROUP_SEQUENCE
    ) && !matches!(item, JmsValue::Bytes(_) | JmsValue::Char(_))
}

/// Returns whether the sender's application properties are still true, and the broker has added
/// only its own.
fn has_same_application_properties(
    sections: &Sections<'_>,
    original: &Properties,
    current: &Properties,
) -> bool {
    let is_managed_by_broker = |name: &str| {
        name != GROUP_ID
            && BROKER_PROPERTY_PREFIXES
                .iter()
                .any(|prefix| name.starts_with(*prefix))
    };
    let is_same = |name: &str| match (original.get(name), current.get(name)) {
        // Comparing the bits makes NaN equal to itself.
        (Some(JmsValue::Float(before)), Some(JmsValue::Float(after))) => {
            before.to_bits() == after.to_bits()
        }
        (Some(JmsValue::Double(before)), Some(JmsValue::Double(after))) => {
            before.to_bits() == after.to_bits()
        }
        (before, after) => before == after,
    };
    let mut sent = sections
        .application_properties
        .clone()
        .entries()
        .filter_map(|(name, _)| name.value().text());
    sent.all(|name| name != USER_ID && is_same(name))
        && original
            .iter()
            .chain(current.iter())
            .all(|(name, _)| is_managed_by_broker(name) || is_same(name))
}

/// Writes the sender's message annotations, plus an annotation for each property that the broker
/// added or changed, such as the verified sender. The broker cannot send these as properties,
/// because AMQP forbids changes to the bare message, which includes the properties.
fn annotate(
    writer: &mut Writer<'_>,
    sections: &Sections<'_>,
    added: &BTreeMap<&str, &JmsValue>,
    current: &Properties,
    is_dead_letter: bool,
) {
    if added.is_empty() && sections.encoded_annotations.is_empty() {
        return;
    }
    writer.described(ANNOTATIONS).map(|map| {
        for (key, item) in sections.annotations.clone().entries() {
            // Without this annotation, JMS clients take the kind of destination from their
            // consumer.
            if is_dead_letter && key.value().text() == Some(DESTINATION_ANNOTATION) {
                continue;
            }
            // A consumer that forwards the message must not schedule it again.
            let is_spent =
                incoming::SCHEDULING_ANNOTATIONS
                    .iter()
                    .any(|&(annotation, property)| {
                        key.value().text() == Some(annotation) && current.get(property).is_none()
                    });
            let name = key
                .value()
                .text()
                .and_then(|key| key.strip_prefix(ANNOTATION_PREFIX));
            // Only the broker may state who sent the message.
            if !is_spent && !name.is_some_and(|name| name == USER_ID || added.contains_key(name)) {
                map.encoded(key);
                map.encoded(item);
            }
        }
        for (name, item) in added {
            map.symbol(&format!("{ANNOTATION_PREFIX}{name}"));
            value::encode(map, item);
        }
    });
}

fn convert(buffer: &mut Vec<u8>, message: &Message) {
    let writer = &mut Writer::new(buffer);
    let (headers, properties) = (message.headers(), message.properties());
    let text = |name| properties.get(name).and_then(JmsValue::as_str);
    // A body that JMS cannot represent regains its type after an application has forwarded it.
    let (amqp_body, content_type) = match (message.body(), text(Properties::CONTENT_TYPE)) {
        (Body::Bytes(body), Some(incoming::AMQP_CONTENT_TYPE))
            if Sections::is_body(body.as_bytes()) =>
        {
            (Some(body.as_bytes()), None)
        }
        (_, content_type) => (None, content_type),
    };
    writer.described(ANNOTATIONS).map(|map| {
        if amqp_body.is_none() {
            map.symbol(TYPE_ANNOTATION);
            map.byte(body::type_code(message.body()));
        }
        for (name, destination) in [
            (DESTINATION_ANNOTATION, &headers.destination),
            (REPLY_TO_ANNOTATION, &headers.reply_to),
        ] {
            if let Some(destination) = destination
                && let Some(code) = KINDS
                    .iter()
                    .position(|(kind, _)| *kind == destination.kind())
            {
                map.symbol(name);
                map.byte(code as i8);
            }
        }
        if let Some(user) = text(USER_ID) {
            map.symbol(&format!("{ANNOTATION_PREFIX}{USER_ID}"));
            map.string(user);
        }
    });

    let default_type =
        matches!(message.body(), Body::Object(_)).then_some(body::JAVA_OBJECT_CONTENT_TYPE);
    let group_sequence = properties.read::<i32>(GROUP_SEQUENCE).ok().flatten();
    writer.described(PROPERTIES).list(|fields| {
        fields.optional(headers.jms_message_id().as_deref(), identifier::encode);
        fields.optional(text(USER_ID).map(str::as_bytes), Writer::binary);
        fields.optional(
            headers
                .destination
                .as_ref()
                .map(address::format_to)
                .as_deref(),
            Writer::string,
        );
        fields.optional(headers.message_type.as_deref(), Writer::string);
        fields.optional(
            headers.reply_to.as_ref().map(address::format).as_deref(),
            Writer::string,
        );
        fields.optional(headers.correlation_id.as_deref(), identifier::encode);
        fields.optional(content_type.or(default_type), Writer::symbol);
        fields.null(); // content-encoding
        fields.optional(
            headers
                .expiration
                .map(|time| time.0.min(i64::MAX.cast_unsigned())),
            Writer::timestamp,
        );
        fields.timestamp(headers.timestamp.0);
        fields.optional(text(GROUP_ID), Writer::string);
        fields.optional(group_sequence.map(i32::cast_unsigned), Writer::uint);
    });

    let mut remaining = properties
        .iter()
        .filter(|(name, item)| is_application_property(name, item))
        .peekable();
    if remaining.peek().is_some() {
        value::encode_map(writer.described(APPLICATION_PROPERTIES), remaining);
    }
    match amqp_body {
        Some(sections) => buffer.extend_from_slice(sections),
        None => body::encode(writer, message.body()),
    }
}
