//! Decides whether two deliveries are the same message. The inbox, the idempotent listener and sagas share this rule.
//!
//! An id alone proves little, because stream processors, mirrors and shovels copy a message's headers to whatever they
//! make of it. Skipping a message that only looks like another loses it, so any doubt counts as a different message:
//!
//! 1. An id counts only at the destination that it was written for ([`disown_if_copied`]).
//! 2. It counts only together with the ordering key and the body ([`of`]).
//! 3. Each forward of a received message is a new message, unless the sender says otherwise ([`keep`]).

use std::hash::Hasher;

use siphasher::sip128::{Hasher128, SipHasher24};

use crate::dead_letter;
use crate::destination::Destination;
use crate::internal::{MessageInternals, PropertiesInternals};
use crate::message::{Body, GROUP_ID, Message, Value};

/// The name of the message property that holds an outbox row's key. If a row is published twice, the two
/// messages have different `JMSMessageID`s but the same key.
pub const MESSAGE_KEY: &str = "corriereMessageKey";

/// Returns a text that only the duplicates of `message` share, or `None` if it has no id. Applications store the text.
#[must_use]
pub fn of(message: &Message) -> Option<String> {
    let destination = message.headers().destination.as_ref().map(ToString::to_string).unwrap_or_default();
    let mut identity = at(message, &destination)?;
    if message.original_destination().is_some() {
        // One message has a dead letter for each listener that it fails in, and for each time that it does.
        for name in
            [dead_letter::LISTENER, dead_letter::SUBSCRIPTION, dead_letter::CLIENT_ID, dead_letter::TIME]
        {
            identity.push(' ');
            identity.extend(message.properties().get(name).map(Value::to_string));
        }
    }
    Some(identity)
}

/// Returns the identity of a message that first arrived at `destination`, and has returned through another.
#[must_use]
pub fn at(message: &Message, destination: &str) -> Option<String> {
    Some(format!("{destination} {} {:032x}", sender_key(message)?, digest(message)))
}

/// Returns the id that stays the same if the sender repeats `message`: its [`MESSAGE_KEY`], or else the id of its send.
#[must_use]
pub fn sender_key(message: &Message) -> Option<String> {
    match message.property::<String>(MESSAGE_KEY) {
        Ok(Some(key)) if !key.is_empty() => Some(key),
        _ => message.original_id(),
    }
}

/// Lets a received message keep its identity when it is sent again, which gives it a new `JMSMessageID`.
pub fn keep(message: &mut Message) {
    if let Some(key) = sender_key(message) {
        message.properties_mut_unchecked().set_unchecked(MESSAGE_KEY, key.as_str().into());
        message.adopt_properties();
    }
}

/// Takes the previous sender's [`MESSAGE_KEY`] from a received message that is being forwarded to `target`. A dead letter
/// that returns to its source is still the message that has failed there.
#[inline]
pub fn renew_if_forwarded(message: &mut Message, target: &Destination) {
    if !message.has_received_properties() || message.properties().get(MESSAGE_KEY).is_none() {
        return;
    }
    let is_returning = message.original_destination().as_ref() == Some(target)
        && message.headers().destination.as_ref() != Some(target);
    if !is_returning {
        message.properties_mut_unchecked().remove(MESSAGE_KEY);
    }
}

/// Takes the ids from a received message if they were written for a destination with another name, and returns whether
/// it did. The provider must then give the message an id of its own. The application still sees the sender's
/// `JMSMessageID`, which a reply needs.
pub fn disown_if_copied(message: &mut Message, written_for: &str) -> bool {
    let here = message.headers().destination.as_ref().map(Destination::name);
    // In its dead-letter queue, a message still has the ids of its source, and is the same message when it is retried.
    let is_own_letter =
        message.properties().get(dead_letter::QUEUE).is_some_and(|queue| queue.as_str() == here)
            && message.original_destination().is_some_and(|source| source.name() == written_for);
    if here == Some(written_for) || is_own_letter {
        return false;
    }
    message.properties_mut_unchecked().remove(MESSAGE_KEY);
    let headers = message.headers_mut();
    headers.preserved_id = headers.jms_message_id().map(Into::into);
    headers.message_id = None;
    true
}

/// Hashes the ordering key and the content of the body. The result is stored, so it must be the same in every version
/// and on every platform. It need not resist an attacker, who could as well copy the body.
fn digest(message: &Message) -> u128 {
    let mut hasher = SipHasher24::new();
    let mut add = |part: &[u8]| {
        hasher.write(&(part.len() as u64).to_le_bytes());
        hasher.write(part);
    };
    add(message.properties().get(GROUP_ID).map(Value::to_string).unwrap_or_default().as_bytes());
    match message.body() {
        Body::Empty | Body::Text(None) => {}
        Body::Text(Some(text)) => add(text.as_bytes()),
        Body::Bytes(body) => add(body.as_bytes()),
        Body::Object(body) => add(body.as_bytes()),
        Body::Map(map) => {
            // Some brokers reorder the entries.
            let mut entries = Vec::from_iter(map.iter());
            entries.sort_unstable_by_key(|(name, _)| *name);
            for (name, value) in entries {
                add(name.as_bytes());
                add(value.to_string().as_bytes());
            }
        }
        Body::Stream(items) => {
            for item in items.iter() {
                add(item.to_string().as_bytes());
            }
        }
    }
    hasher.finish128().as_u128()
}
