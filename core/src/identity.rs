//! Decides whether two deliveries are the same message. The inbox, the idempotent listener and
//! sagas share this rule.
//!
//! Equal ids do not prove that two messages are the same. Stream processors and replication tools,
//! such as RabbitMQ's shovels, copy a message's headers to every message that they derive from it.
//! If a message is skipped because it only looks like a duplicate, that message is lost. In case of
//! doubt, two messages therefore count as different:
//!
//! 1. An id is valid only in the destination to which its message was originally sent
//!    ([`disown_if_copied`]).
//! 2. Two messages with the same id must also have the same ordering key and the same body
//!    ([`of`]).
//! 3. Forwarding a received message creates a new message, unless the sender asks to keep the
//!    message's identity ([`keep`]).
//! 4. A message that a handler sends is never a duplicate of the message that it is handling, or of
//!    an earlier message whose key was passed on to that message.

pub(crate) mod path;

use std::hash::Hasher;

use siphasher::sip128::{Hasher128, SipHasher24};

pub use self::path::with_origin;
use crate::dead_letter;
use crate::destination::Destination;
use crate::internal::{MessageInternals, PropertiesInternals};
use crate::message::{Body, GROUP_ID, Message, Value};
use crate::schedule::{JOB_ID, NEXT_TIME, ORIGINAL_JOB_ID, Schedule};

/// The name of the message property that holds an outbox row's key.
///
/// If a row is published twice, the two messages have different `JMSMessageID`s but the same key.
pub const MESSAGE_KEY: &str = "corriereMessageKey";

/// Precedes the original's [`history_key`] in the [`MESSAGE_KEY`] of a copy.
const COPY_MARK: &str = " corriere-copy-of ";
/// The length of the longest key that a copy refers to. Its own key must fit a database's index.
const MAX_ORIGINAL_KEY_BYTES: usize = 128;

/// Returns the deduplication key of `message`, or `None` if the message has no id.
///
/// Only duplicates of the message have the same key. Applications store the key.
#[must_use]
pub fn of(message: &Message) -> Option<String> {
    let destination = message
        .headers()
        .destination
        .as_ref()
        .map_or_default(ToString::to_string);
    let mut identity = at(message, &destination)?;

    if message.original_destination().is_some() {
        // One message can have several dead letters: one for each listener in which it fails, and
        // one for each time that it fails. These dead letters must not count as duplicates.
        for name in [
            dead_letter::LISTENER,
            dead_letter::SUBSCRIPTION,
            dead_letter::CLIENT_ID,
            dead_letter::TIME,
        ] {
            identity.push(' ');
            identity.extend(message.properties().get(name).map(Value::to_string));
        }
    }

    Some(identity)
}

/// Returns the identity of a message that first arrived at `destination`, and has since come back
/// through another destination.
#[must_use]
pub fn at(message: &Message, destination: &str) -> Option<String> {
    Some(format!(
        "{destination} {} {:032x}",
        sender_key(message)?,
        digest(message)
    ))
}

/// Returns the id that stays the same if the sender repeats `message`.
///
/// This is the message's [`MESSAGE_KEY`] if it has that property, and otherwise the id of its send.
#[must_use]
pub fn sender_key(message: &Message) -> Option<String> {
    match message.property::<String>(MESSAGE_KEY) {
        Ok(Some(key)) if !key.is_empty() => Some(key),
        _ => message.original_id(),
    }
}

/// Returns the id that the send of `message` has returned to its sender, if the message has an id.
///
/// The history links a send to the attempts at its message by this key. An outbox changes the
/// `JMSMessageID`, but keeps the former id as the [`MESSAGE_KEY`]. Unlike [`sender_key`], this
/// function ignores a key that does not look like an id, and adds no prefix.
#[must_use]
pub fn history_key(message: &Message) -> Option<String> {
    if let Some(key) = message
        .properties()
        .get(MESSAGE_KEY)
        .and_then(Value::as_str)
    {
        if let Some((_, original)) = key.split_once(COPY_MARK) {
            return Some(original.to_owned());
        }
        if key.starts_with("ID:") {
            return Some(key.to_owned());
        }
    }
    let headers = message.headers();
    if let Some(id) = &headers.preserved_id {
        return Some(id.to_string());
    }
    let id = headers.message_id.as_ref()?;
    Some(id.before_resend().as_ref().unwrap_or(id).to_string())
}

/// Extends `key`, which is the new [`MESSAGE_KEY`] of a copy of `original`, so that the copy has
/// the same [`history_key`]. An id that is too long or is not printable ASCII is left out.
#[must_use]
pub fn key_of_copy(key: String, original: &Message) -> String {
    let fits = |id: &String| {
        id.len() <= MAX_ORIGINAL_KEY_BYTES && id.bytes().all(|byte| byte.is_ascii_graphic())
    };
    match history_key(original) {
        Some(id) if fits(&id) => format!("{key}{COPY_MARK}{id}"),
        _ => key,
    }
}

/// Lets a received message keep its identity when it is sent again, although the send gives it a
/// new `JMSMessageID`.
pub fn keep(message: &mut Message) {
    if let Some(key) = sender_key(message) {
        message
            .properties_mut_unchecked()
            .set_unchecked(MESSAGE_KEY, key.as_str().into());
        message.adopt_properties();
    }
}

/// Turns a received message that the application sends to `target` into a new message, with
/// writable properties. Does nothing to any other message.
///
/// The message loses the instructions that the first broker has acted on. Otherwise, it could be
/// dropped as its own duplicate, or replace an unrelated message. Bridges and acceptors pass a
/// message on instead of sending a new one, so a session does not call this function.
#[inline]
pub fn make_new_if_forwarded(message: &mut Message, target: &Destination) {
    if message.has_received_properties() {
        make_new(message, target);
    }
}

fn make_new(message: &mut Message, target: &Destination) {
    renew_if_forwarded(message, target);

    let schedule = if message.take_still_scheduled() {
        Schedule::of(message).ok().flatten()
    } else {
        None
    };
    dead_letter::remove_send_instructions(message);
    // ActiveMQ ignores the schedule of a message that already has a job id.
    for name in [JOB_ID, ORIGINAL_JOB_ID, NEXT_TIME] {
        message.properties_mut_unchecked().remove(name);
    }

    message.adopt_properties();
    if let Some(schedule) = schedule {
        schedule.apply_to(message);
    }
}

/// Makes a copy from a listing or from the history count as a received message. Otherwise, the
/// application could not send the copy again without it being dropped as its own duplicate.
pub fn mark_listed(listed: &mut Message) {
    listed.mark_properties_received();
}

/// Like [`mark_listed`], but the copy keeps its schedule when the application sends it.
pub fn mark_listed_as_scheduled(listed: &mut Message) {
    mark_listed(listed);
    listed.mark_still_scheduled();
}

/// Like [`mark_listed`], for a [restored](dead_letter::restore) dead letter. The copy keeps its
/// [`MESSAGE_KEY`] when the application sends it back to its source.
pub fn mark_listed_as_dead(listed: &mut Message) {
    mark_listed(listed);
    listed.mark_listed_dead_letter();
}

/// Removes the previous sender's [`MESSAGE_KEY`] from a received message that is being forwarded to
/// `target`.
///
/// A dead letter that returns to its source keeps the key, because it is still the same message
/// that failed in the source.
#[inline]
pub(crate) fn renew_if_forwarded(message: &mut Message, target: &Destination) {
    if !message.has_received_properties() {
        return;
    }
    let is_listed_dead_letter = message.take_listed_dead_letter();
    if message.properties().get(MESSAGE_KEY).is_none() {
        return;
    }
    message.properties_mut_unchecked().remove(path::ORIGIN);

    let is_from_target = message.headers().destination.as_ref() == Some(target);
    let is_returning = if is_from_target {
        is_listed_dead_letter
    } else {
        message.original_destination().as_ref() == Some(target)
    };
    if !is_returning {
        message.properties_mut_unchecked().remove(MESSAGE_KEY);
        message.properties_mut_unchecked().remove(path::PATH);
    }
}

/// Removes the ids from a received message that was copied from another destination.
///
/// `written_for` names the destination to which the message was originally sent. The message counts
/// as a copy if it has arrived at a destination with a different name.
///
/// Returns `true` if the ids were removed. The provider must then give the message a new id. The
/// application still sees the sender's `JMSMessageID`, because a reply needs that id.
pub fn disown_if_copied(message: &mut Message, written_for: &str) -> bool {
    let here = message
        .headers()
        .destination
        .as_ref()
        .map(Destination::name);
    // A dead letter still has the ids from the destination in which it failed. Keep these ids, so
    // that a retried dead letter is recognised as the same message.
    let is_own_letter = message
        .properties()
        .get(dead_letter::QUEUE)
        .is_some_and(|queue| queue.as_str() == here)
        && message
            .original_destination()
            .is_some_and(|source| source.name() == written_for);
    if here == Some(written_for) || is_own_letter {
        return false;
    }

    message.properties_mut_unchecked().remove(MESSAGE_KEY);
    let headers = message.headers_mut();
    headers.preserved_id = headers.jms_message_id().map(Into::into);
    headers.message_id = None;
    true
}

/// Hashes the ordering key and the content of the body.
///
/// The hash is stored, so it must be the same in every version and on every platform. It does not
/// need to resist an attacker, who could simply copy the body.
fn digest(message: &Message) -> u128 {
    let mut hasher = SipHasher24::new();
    let mut add = |part: &[u8]| {
        hasher.write(&(part.len() as u64).to_le_bytes());
        hasher.write(part);
    };

    add(message
        .properties()
        .get(GROUP_ID)
        .map_or_default(Value::to_string)
        .as_bytes());
    match message.body() {
        Body::Empty | Body::Text(None) => {}
        Body::Text(Some(text)) => add(text.as_bytes()),
        Body::Bytes(body) => add(body.as_bytes()),
        Body::Object(body) => add(body.as_bytes()),
        Body::Map(map) => {
            // Sort the entries, because some brokers reorder them.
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
