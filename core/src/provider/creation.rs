//! State for deciding whether to create a missing queue or topic. All connections of a factory
//! share this state.

use std::collections::HashSet;
use std::sync::Arc;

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
}

impl PartialEq for Creation {
    fn eq(&self, other: &Self) -> bool {
        self.is_off == other.is_off
    }
}

impl Eq for Creation {}
