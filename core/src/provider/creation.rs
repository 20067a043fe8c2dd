//! State for deciding whether to create a missing queue or topic. All connections of a factory
//! share this state.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

use crate::destination::Destination;

/// The maximum number of destinations that a factory remembers.
///
/// Once the limit is reached, no further destinations are added. The listeners' destinations are
/// among the first that the factory sees, so they are remembered.
const MAX_REMEMBERED: usize = 10_000;

/// The setting `create_destinations`, and the destinations that are known to have existed.
///
/// Clones share those destinations, so that a reconnect does not forget them.
#[derive(Clone, Debug, Default)]
pub struct Creation {
    /// Whether `create_destinations` is `false`.
    pub is_off: bool,
    seen: Arc<Mutex<HashSet<Destination>>>,
    /// The names of the queues whose listeners reject messages to a dead-letter exchange.
    rejecting: Arc<Mutex<HashSet<String>>>,
    /// For example, when RabbitMQ cancelled a queue's consumer, or when NATS created a consumer.
    events: Arc<Mutex<HashMap<String, SystemTime>>>,
}

impl Creation {
    /// Notes that the broker has `destination`.
    pub fn remember(&self, destination: &Destination) {
        let mut seen = self.seen.lock();
        if seen.len() < MAX_REMEMBERED {
            seen.insert(destination.clone());
        }
    }

    /// Returns whether `destination` is known to have existed on the broker.
    #[must_use]
    pub fn has_seen(&self, destination: &Destination) -> bool {
        self.seen.lock().contains(destination)
    }

    /// Notes that `queue` would destroy failed messages if it had no dead-letter exchange.
    pub fn require_dead_letter_exchange(&self, queue: &str) {
        self.rejecting.lock().insert(queue.to_owned());
    }

    /// Returns whether `queue` must not be created without a dead-letter exchange.
    #[must_use]
    pub fn requires_dead_letter_exchange(&self, queue: &str) -> bool {
        self.rejecting.lock().contains(queue)
    }

    /// Notes when something happened to the broker's `object` that matters for creating it again.
    /// The provider chooses the event and the object's name.
    pub fn note_event(&self, object: &str, time: SystemTime) {
        let mut events = self.events.lock();
        if events.len() < MAX_REMEMBERED || events.contains_key(object) {
            events.insert(object.to_owned(), time);
        }
    }

    /// Returns the time that was last noted for `object`.
    #[must_use]
    pub fn last_event(&self, object: &str) -> Option<SystemTime> {
        self.events.lock().get(object).copied()
    }

    /// Forgets the time that was noted for `object`.
    pub fn forget_event(&self, object: &str) {
        self.events.lock().remove(object);
    }
}

impl PartialEq for Creation {
    fn eq(&self, other: &Self) -> bool {
        self.is_off == other.is_off
    }
}

impl Eq for Creation {}
