//! Keeps the [`MESSAGE_KEY`] of a send from making an inbox skip a message that is no duplicate.

use std::sync::Arc;

use super::Session;
use crate::destination::Destination;
use crate::identity::path::KeyPath;
use crate::identity::{self, MESSAGE_KEY};
use crate::internal::{MessageInternals, PropertiesInternals};
use crate::message::Message;

/// Renews the key of `message` if it would make the message a duplicate of one that has caused it.
///
/// The caller must hold no lock of a session or its owner.
#[inline]
pub fn prepare_message_key(message: &mut Arc<Message>, target: &Destination) {
    // A forwarded message loses its key anyway, and a dead letter that returns must keep its key.
    if message.properties().get(MESSAGE_KEY).is_some()
        && !message.has_received_properties()
        && !message.is_returning()
    {
        renew_if_copied(Arc::make_mut(message), target);
    }
}

fn renew_if_copied(message: &mut Message, target: &Destination) {
    let Some(mut path) = KeyPath::of(message) else {
        return;
    };

    if let Some(session) = Session::current() {
        message.headers_mut().destination = Some(target.clone());
        if duplicates_an_input(&session, message) {
            // The listener skips duplicates of its input, so the handler runs only once. Each of
            // its copies can therefore get an id of its own.
            message.properties_mut_unchecked().remove(MESSAGE_KEY);
            return;
        }
        if let Some(owner) = session.inner.owner() {
            owner.visit_inputs(&mut |input| path.add_input(input));
        }
    }
    path.apply_to(message, target);
}

/// Returns whether `message` has a deduplication key that the listener of `session` will store.
fn duplicates_an_input(session: &Session, message: &Message) -> bool {
    let keys = session.inner.input_keys.lock();
    !keys.is_empty() && identity::of(message).is_some_and(|key| keys.contains(&key))
}
