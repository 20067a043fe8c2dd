//! Lets the dead letters that ActiveMQ and Artemis make themselves name their listener.
//!
//! Both copy only the text of a poison ack to the letter. The client therefore ends that text with
//! one line for each property that the letter should have, and turns the lines into properties when
//! it receives the letter.

use corriere_core::dead_letter::{
    CAUSE, CLIENT_ID, LISTENER, ORIGINAL_DESTINATION, SERVICE, SUBSCRIPTION, Subscriber, TIME,
};
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::{Clock, Message, Value};

use crate::codec::structures::Destination as WireDestination;

/// What separates a note from the text before it.
const SEPARATOR: &str = "\n-- ";
/// What ActiveMQ puts before the text.
const CLASS_PREFIX: &str = "java.lang.Throwable: ";

/// Returns the end of the text with which `listener` dead-letters a message. `origin` is for a
/// broker that does not tell its clients where a letter comes from.
pub(super) fn write(
    listener: &str,
    service: Option<&str>,
    subscriber: &Subscriber,
    origin: Option<&str>,
) -> String {
    let time = Clock::system().now().0.to_string();
    // The time comes first, so that a reader knows where the cause ends.
    let notes = [(TIME, &*time), (LISTENER, listener)]
        .into_iter()
        .chain(service.map(|service| (SERVICE, service)))
        .chain(subscriber.properties());
    let notes = notes.chain(origin.map(|origin| (ORIGINAL_DESTINATION, origin)));
    notes
        .flat_map(|(name, value)| [SEPARATOR, name, "=", value])
        .collect()
}

/// Completes `message` if it is a dead letter that the broker has made. `original` is its origin
/// according to the broker.
pub(super) fn read(message: &mut Message, original: Option<&WireDestination>) {
    let Some(Value::String(text)) = message.properties().get(CAUSE).cloned() else {
        return;
    };
    let noted = text.rsplit_once(&format!("{SEPARATOR}{ORIGINAL_DESTINATION}="));
    let original = match (noted, original) {
        (Some((_, origin)), _) => origin.parse().ok(),
        (None, original) => original.and_then(|original| original.to_core().ok()),
    };
    let Some(original) = original else { return };

    // When the broker moves a dead letter back to its queue for a retry, it leaves the cause on the
    // message.
    if message.headers().destination.as_ref() == Some(&original) {
        return;
    }

    let properties = message.properties_mut_unchecked();
    properties.set_unchecked(ORIGINAL_DESTINATION, original.to_string().into());
    let Some(start) = text.rfind(&format!("{SEPARATOR}{TIME}=")) else {
        return;
    };

    let (cause, notes) = text.split_at(start);
    properties.set_unchecked(
        CAUSE,
        cause.strip_prefix(CLASS_PREFIX).unwrap_or(cause).into(),
    );
    for (name, value) in notes
        .split(SEPARATOR)
        .filter_map(|note| note.split_once('='))
    {
        if let Some(name) = [LISTENER, SERVICE, SUBSCRIPTION, CLIENT_ID]
            .into_iter()
            .find(|known| *known == name)
        {
            properties.set_unchecked(name, value.into());
        } else if let (TIME, Ok(millis)) = (name, value.parse()) {
            properties.set_unchecked(TIME, Value::Long(millis));
        }
    }
}
