//! A per-thread cache of recently parsed destinations, so that sending by name does not parse the
//! name each time.

use std::cell::RefCell;
use std::collections::VecDeque;

use super::{Destination, DestinationKind};

/// The size of the cache. It is small enough that a cache miss costs much less than parsing the
/// name.
const MAX_DESTINATIONS: usize = 8;

thread_local! {
    static RECENT: RefCell<VecDeque<Destination>> = const { RefCell::new(VecDeque::new()) };
}

pub(super) fn find(kind: DestinationKind, name: &str) -> Option<Destination> {
    RECENT
        .try_with(|recent| {
            recent
                .borrow()
                .iter()
                .find(|it| it.kind == kind && it.name() == name)
                .cloned()
        })
        .ok()?
}

/// Remembers `destination`, which must have no options.
pub(super) fn remember(destination: &Destination) {
    // This fails only while the thread exits.
    _ = RECENT.try_with(|recent| {
        let mut recent = recent.borrow_mut();
        recent.truncate(MAX_DESTINATIONS - 1);
        recent.push_front(destination.clone());
    });
}
