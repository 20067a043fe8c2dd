//! Keeps the [`MESSAGE_KEY`] of a send from making an inbox skip a message that is no duplicate.

use std::sync::Arc;

use super::Session;
use crate::destination::Destination;
use crate::identity::path::KeyPath;
use crate::identity::{self, MESSAGE_KEY};
use crate::internal::{MessageErrorInternals, MessageInternals};
use crate::message::{Message, MessageError};
use crate::schedule::Schedule;

/// Renews the key of `message` if it would make the message a duplicate of one that has caused it.
///
/// The caller must hold no lock of a session or its owner.
///
/// # Errors
/// Fails if the message has a key and a repeating schedule.
#[inline]
pub fn prepare_message_key(
    message: &mut Arc<Message>,
    target: &Destination,
) -> Result<(), MessageError> {
    // A forwarded message loses its key anyway, and a dead letter that returns must keep its key.
    if message.properties().get(MESSAGE_KEY).is_none()
        || message.has_received_properties()
        || message.is_returning()
    {
        return Ok(());
    }
    prepare_own_key(Arc::make_mut(message), target)
}

fn prepare_own_key(message: &mut Message, target: &Destination) -> Result<(), MessageError> {
    let Some(mut path) = KeyPath::take_from(message) else {
        return Ok(());
    };
    if Schedule::of(message).is_ok_and(|it| it.is_some_and(|it| it.is_recurring())) {
        let reason = "every firing of a repeating schedule would have this key, so an inbox would \
                      skip all but the first; remove the property";
        return Err(MessageError::property_value(MESSAGE_KEY, reason));
    }

    if let Some(session) = Session::current() {
        message.headers_mut().destination = Some(target.clone());
        if duplicates_an_input(&session, message) {
            // The listener skips duplicates of its input, so the handler runs only once. Each of
            // its copies can therefore get an id of its own.
            message.properties_mut_unchecked().remove(MESSAGE_KEY);
            return Ok(());
        }
        if let Some(owner) = session.inner.owner() {
            owner.visit_inputs(&mut |input| path.add_input(input));
        }
    }
    path.apply_to(message, target);
    Ok(())
}

/// Returns whether `message` has a deduplication key that the listener of `session` will store.
fn duplicates_an_input(session: &Session, message: &Message) -> bool {
    let keys = session.inner.input_keys.lock();
    !keys.is_empty() && identity::of(message).is_some_and(|key| keys.contains(&key))
}
