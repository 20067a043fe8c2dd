//! The properties of the messages that an instance sends to itself: its timeouts and the copies of
//! its stored messages.

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::GROUP_ID;
use corriere_core::schedule::{JOB_ID, ORIGINAL_JOB_ID};
use corriere_core::{Message, Properties, Value, dead_letter, identity};

use crate::outbox::keys;

const INSTANCE_KEY: &str = "corriereSagaKey";
const METHOD: &str = "corriereSagaMethod";
/// The property that identifies a timeout. A timeout gets a new id each time it is set.
pub(super) const TIMEOUT_ID: &str = "corriereSagaTimeout";
/// The property in which a copy records the destination of the original message.
const SOURCE: &str = "corriereSagaSource";

/// The recipient of a message that an instance has sent to itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Envelope<'a> {
    /// The stored key of the instance.
    pub(crate) key: &'a str,
    /// The name of the method.
    pub(crate) method: &'a str,
    /// The id of the timeout, if the message is one.
    pub(crate) timeout_id: Option<&'a str>,
}

impl<'a> Envelope<'a> {
    /// Returns the envelope of `message`, or `None` if somebody else has sent it.
    #[must_use]
    pub(crate) fn of(message: &'a Message) -> Option<Self> {
        let text = |name| message.properties().get(name).and_then(Value::as_str);
        Some(Self {
            key: text(INSTANCE_KEY)?,
            method: text(METHOD)?,
            timeout_id: text(TIMEOUT_ID),
        })
    }
}

/// Prepares `message` for its return to `method` of the instance `key`.
pub(super) fn address(message: &mut Message, key: &str, method: &str) {
    let original = source(message);
    let reply_id = reply_correlation_id(message);
    message.headers_mut().correlation_id = reply_id.map(Into::into);
    dead_letter::remove_send_instructions(message);

    let properties = message.properties_mut_unchecked();
    // Remove the scheduler's job ids, because they identify the original message and not this copy.
    for property in [JOB_ID, ORIGINAL_JOB_ID] {
        properties.remove(property);
    }
    properties.set_unchecked(INSTANCE_KEY, key.into());
    properties.set_unchecked(METHOD, method.into());
    if !original.is_empty() {
        properties.set_unchecked(SOURCE, original.as_str().into());
    }
}

/// Removes the envelope from a message that a method forwards. Another saga would otherwise mistake
/// the message for one that it has sent to itself.
pub(super) fn strip(message: &mut Message) {
    for property in [INSTANCE_KEY, METHOD, TIMEOUT_ID, SOURCE] {
        message.properties_mut_unchecked().remove(property);
    }
}

/// Creates a timeout message that has the headers of `cause`, except for those that describe its
/// body or its delivery.
#[must_use]
pub(crate) fn timeout_message(json: String, cause: &Message) -> Message {
    let mut message = Message::from_text(json);
    for (name, value) in cause.properties().iter() {
        let is_from_provider = name.starts_with("JMS") && name != GROUP_ID;
        if !is_from_provider
            && ![Properties::CONTENT_TYPE, Properties::TYPE_NAME, SOURCE].contains(&name)
        {
            message
                .properties_mut_unchecked()
                .set_unchecked(name, value.clone());
        }
    }

    let headers = message.headers_mut();
    headers.correlation_id = reply_correlation_id(cause).map(Into::into);
    headers.reply_to.clone_from(&cause.headers().reply_to);
    headers
        .message_type
        .clone_from(&cause.headers().message_type);
    message
}

/// Returns the correlation id for a copy of `message`. The copy gets a new message id, but a
/// requester may be waiting for a reply that refers to the original's id.
fn reply_correlation_id(message: &Message) -> Option<String> {
    let headers = message.headers();
    match (&headers.correlation_id, &headers.reply_to) {
        (Some(id), _) => Some(id.to_string()),
        (None, Some(_)) => headers.jms_message_id(),
        (None, None) => None,
    }
}

/// Returns the deduplication key of `message`. It includes the destination, because a method can
/// listen to several destinations through a wildcard or a list. One send can then reach the method
/// once through each destination, and these copies are not duplicates.
pub(super) fn deduplication_key(message: &Message) -> Option<String> {
    identity::at(message, &source(message))
}

/// Returns the destination from which `message` first reached its method. A copy of the message can
/// arrive through a different destination.
fn source(message: &Message) -> String {
    match message.properties().get(SOURCE).and_then(Value::as_str) {
        Some(source) => source.to_owned(),
        None => keys::destination(message),
    }
}
