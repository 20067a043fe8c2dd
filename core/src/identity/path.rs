//! Keeps a copied [`MESSAGE_KEY`] from making a message a duplicate of the message that caused it.
//!
//! A handler can pass its input's key on to another destination. A later handler can pass the key
//! back, as in `orders` → `checks` → `orders`. An inbox at `orders` would skip that message.
//!
//! A send that passes a key on therefore records the identity of the handler's input in the
//! message's *path*. A send whose own identity is in its path gets a new key. The new key depends
//! only on the message and its path, so a handler that runs again still sends a duplicate.
//!
//! A task that the handler spawns does not know the handler's input. The properties that a handler
//! gets therefore name their message as their *origin*, and a task copies the origin with the key.

use std::hash::Hasher;

use siphasher::sip128::{Hasher128, SipHasher24};

use super::{MESSAGE_KEY, at, sender_key};
use crate::destination::Destination;
use crate::internal::{MessageInternals, PropertiesInternals};
use crate::message::{Message, Value};

/// The name of the property that holds the path: hashes of identities, separated by spaces.
/// Different releases read each other's paths, so the format and the hash must not change.
pub(super) const PATH: &str = "corriereMessageKeyPath";
/// The name of the property that holds the origin: the hash of an input's key, and then that
/// input's steps. A send moves these steps to the path.
pub(super) const ORIGIN: &str = "corriereMessageKeyOrigin";
/// The length of the longest path. Beyond it, the key is renewed instead of forgetting a step,
/// because a repeat is better than a loss.
const MAX_STEPS: usize = 32;

/// The identities of the messages that have had the key of a message that is being sent.
pub(crate) struct KeyPath {
    key: String,
    steps: Vec<String>,
}

impl KeyPath {
    /// Reads the path and removes the origin that were copied to `message`. Returns `None` if the
    /// message has no key.
    pub(crate) fn take_from(message: &mut Message) -> Option<Self> {
        let origin = message.properties_mut_unchecked().remove(ORIGIN);
        let mut path = Self {
            key: own_key(message)?,
            steps: Vec::new(),
        };
        path.add_steps(message.properties().get(PATH).and_then(Value::as_str));

        // The origin says nothing about a key that the sender has replaced.
        let origin = origin.as_ref().and_then(Value::as_str).unwrap_or_default();
        path.add_steps(origin.strip_prefix(&short_hash(&path.key)));
        Some(path)
    }

    /// Adds `input`, which the sender is handling, if the key comes from that message.
    pub(crate) fn add_input(&mut self, input: &Message) {
        if sender_key(input).as_ref() != Some(&self.key) {
            return;
        }
        self.add_steps(input.properties().get(PATH).and_then(Value::as_str));
        for step in steps_of(input) {
            self.add(step);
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

    fn add_steps(&mut self, path: Option<&str>) {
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

/// Returns a copy of a handler's `input` that names itself as the origin of its properties. Returns
/// `None` if the input has no key that the handler could copy.
#[inline]
#[must_use]
pub fn with_origin(input: &Message) -> Option<Message> {
    input.properties().get(MESSAGE_KEY)?;
    copy_with_origin(input)
}

fn copy_with_origin(input: &Message) -> Option<Message> {
    let mut origin = vec![short_hash(&own_key(input)?)];
    origin.extend(steps_of(input));
    let mut copy = input.clone();
    copy.properties_mut_unchecked()
        .set_unchecked(ORIGIN, origin.join(" ").as_str().into());
    Some(copy)
}

fn own_key(message: &Message) -> Option<String> {
    let key = message.property::<String>(MESSAGE_KEY).ok()?;
    key.filter(|key| !key.is_empty())
}

/// Returns the steps that a handler's `input` adds to a path.
fn steps_of(input: &Message) -> Vec<String> {
    // A send to a virtual topic, for example, returns to the queue to which it is forwarded. A dead
    // letter may return to its source, because its attempts have stored no key.
    let forwarded_from = match input.original_destination() {
        None => input.previous_destination(),
        Some(_) => None,
    };
    let destinations = input.headers().destination.iter().chain(&forwarded_from);
    destinations.map(|it| step(input, it)).collect()
}

/// Returns the hash of the identity that `message` has at `destination`.
fn step(message: &Message, destination: &Destination) -> String {
    short_hash(&at(message, &destination.to_string()).unwrap_or_default())
}

fn short_hash(text: &str) -> String {
    format!("{:016x}", hash(text) >> 64)
}

fn hash(text: &str) -> u128 {
    let mut hasher = SipHasher24::new();
    hasher.write(text.as_bytes());
    hasher.finish128().as_u128()
}
