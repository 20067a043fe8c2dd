//! The state that the connections of one factory share in order to decide whether to create a missing queue or topic.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::destination::Destination;

/// The number of destinations that a factory remembers. It keeps the first ones, which include those of its listeners.
const MAX_REMEMBERED: usize = 10_000;

/// The setting `create_destinations`, and the destinations that are known to have existed. Clones share those
/// destinations, so that a reconnect does not forget them.
#[derive(Clone, Debug, Default)]
pub struct Creation {
    /// Whether `create_destinations` is `false`.
    pub is_off: bool,
    seen: Arc<Mutex<HashSet<Destination>>>,
}

impl Creation {
    /// Notes that the broker has `destination`.
    pub fn remember(&self, destination: &Destination) {
        let mut seen = self.seen.lock();
        if seen.len() < MAX_REMEMBERED {
            seen.insert(destination.clone());
        }
    }

    /// Returns whether the broker has had `destination`.
    #[must_use]
    pub fn has_seen(&self, destination: &Destination) -> bool {
        self.seen.lock().contains(destination)
    }
}

impl PartialEq for Creation {
    fn eq(&self, other: &Self) -> bool {
        self.is_off == other.is_off
    }
}

impl Eq for Creation {}
