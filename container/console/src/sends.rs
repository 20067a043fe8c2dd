//! Learns which listener sends to which destination, and how often.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use corriere_container::listener_container::inspection::ContainerId;
use corriere_core::Destination;
use corriere_templates::send_middleware::SendObserver;

const SLOTS: usize = 2_048;
/// The number of slots that a route may try. If others have them all, the route is not shown.
const MAX_PROBES: usize = 8;

/// A hash table of routes that only grows, so that a send takes no lock.
pub(crate) struct SendTable(Box<[OnceLock<Box<Route>>]>);

#[derive(Debug)]
pub(crate) struct Route {
    /// `None` for a send from outside a handler.
    pub(crate) sender: Option<ContainerId>,
    pub(crate) destination: Destination,
    sent: AtomicU64,
}

impl Route {
    pub(crate) fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }
}

impl SendTable {
    pub(crate) fn new() -> Self {
        Self((0..SLOTS).map(|_| OnceLock::new()).collect())
    }

    /// Returns each route with a number that identifies it.
    pub(crate) fn routes(&self) -> impl Iterator<Item = (usize, &Route)> {
        self.0.iter().enumerate().filter_map(|(index, slot)| Some((index, &**slot.get()?)))
    }
}

impl SendObserver for SendTable {
    fn on_send(&self, destination: &Destination) {
        // Each requester has a reply queue of its own, which is no part of the service's structure.
        if destination.is_temporary() {
            return;
        }
        let sender = ContainerId::current();
        let first = hash(sender, destination.name());
        for probe in 0..MAX_PROBES {
            let new =
                || Box::new(Route { sender, destination: destination.clone(), sent: AtomicU64::new(0) });
            let route = self.0[(first + probe) % SLOTS].get_or_init(new);
            if route.sender == sender && route.destination == *destination {
                route.sent.fetch_add(1, Ordering::Relaxed);
                return;
            }
        }
    }
}

/// Returns a slot by FNV-1a. Collisions need no defence, because a send probes only a few slots.
fn hash(sender: Option<ContainerId>, name: &str) -> usize {
    const PRIME: u32 = 0x0100_0193;
    let mut hash = (0x811c_9dc5 ^ sender.map_or(0, ContainerId::number) as u32).wrapping_mul(PRIME);
    for byte in name.bytes() {
        hash = (hash ^ u32::from(byte)).wrapping_mul(PRIME);
    }
    hash as usize % SLOTS
}

impl fmt::Debug for SendTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendTable").finish_non_exhaustive()
    }
}
