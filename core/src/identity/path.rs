//! Keeps a copied [`MESSAGE_KEY`] from making a message a duplicate of the message that caused it.
//!
//! A handler can pass its input's key on to another destination. A later handler can pass the key
//! back, as in `orders` → `checks` → `orders`. An inbox at `orders` would skip that message.
//!
//! A send that passes a key on therefore records the identity of the handler's input in the
//! message's *path*. A send whose own identity is in its path gets a new key. The new key depends
//! only on the message and its path, so a handler that runs again still sends a duplicate.

use std::hash::Hasher;

use siphasher::sip128::{Hasher128, SipHasher24};

use super::{MESSAGE_KEY, at, sender_key};
use crate::destination::Destination;
use crate::internal::{MessageInternals, PropertiesInternals};
use crate::message::{Message, Value};

/// The name of the property that holds the path: hashes of identities, separated by spaces.
/// Different releases read each other's paths, so the format and the hash must not change.
pub(super) const PATH: &str = "corriereMessageKeyPath";
/// The length of the longest path. Beyond it, the key is renewed instead of forgetting a step,
/// because a repeat is better than a loss.
const MAX_STEPS: usize = 32;

/// The identities of the messages that have had the key of a message that is being sent.
pub(crate) struct KeyPath {
    key: String,
    steps: Vec<String>,
}

impl KeyPath {
    /// Reads the path that was copied to `message`. Returns `None` if the message has no key.
    pub(crate) fn of(message: &Message) -> Option<Self> {
        let key = message.property::<String>(MESSAGE_KEY).ok()??;
        if key.is_empty() {
            return None;
        }
        let mut path = Self {
            key,
            steps: Vec::new(),
        };
        path.add_steps_of(message);
        Some(path)
    }

    /// Adds `input`, which the sender is handling, if the key comes from that message.
    pub(crate) fn add_input(&mut self, input: &Message) {
        if sender_key(input).as_ref() != Some(&self.key) {
            return;
        }
        self.add_steps_of(input);

        // A send to a virtual topic, for example, returns to the queue to which it is forwarded. A
        // dead letter may return to its source, because its attempts have stored no key.
        let forwarded_from = match input.original_destination() {
            None => input.previous_destination(),
            Some(_) => None,
        };
        for destination in input.headers().destination.iter().chain(&forwarded_from) {
            self.add(step(input, destination));
        }
    }

    /// Writes the path to `message`, or renews the key if the send to `target` would be a duplicate
    /// of a step.
    pub(crate) fn apply_to(self, message: &mut Message, target: &Destination) {
        if self.steps.is_empty() {
            return;
        }

        let is_cycle = target
            .members()
            .any(|member| self.steps.contains(&step(message, &member)));
        let path = self.steps.join(" ");
        let properties = message.properties_mut_unchecked();
        if is_cycle || self.steps.len() > MAX_STEPS {
            let key = format!("renewed-{:032x}", hash(&format!("{} {path}", self.key)));
            properties.set_unchecked(MESSAGE_KEY, key.as_str().into());
            properties.remove(PATH);
        } else {
            properties.set_unchecked(PATH, path.as_str().into());
        }
    }

    fn add_steps_of(&mut self, message: &Message) {
        let path = message.properties().get(PATH).and_then(Value::as_str);
        // Another program can have written any text.
        for step in path.unwrap_or_default().split_whitespace().take(MAX_STEPS) {
            self.add(step.to_owned());
        }
    }

    fn add(&mut self, step: String) {
        if !self.steps.contains(&step) {
            self.steps.push(step);
        }
    }
}

/// Returns the hash of the identity that `message` has at `destination`.
fn step(message: &Message, destination: &Destination) -> String {
    let identity = at(message, &destination.to_string()).unwrap_or_default();
    format!("{:016x}", hash(&identity) >> 64)
}

fn hash(text: &str) -> u128 {
    let mut hasher = SipHasher24::new();
    hasher.write(text.as_bytes());
    hasher.finish128().as_u128()
}
