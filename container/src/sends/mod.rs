//! Records which listener sends to which destination, and how often. The console draws these
//! routes, and `unreceived` warns of the destinations that nobody receives from.

pub(crate) mod unreceived;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use corriere_core::{ConnectionFactory, Destination};
use corriere_templates::send_middleware::{SendChain, SendObserver};
use tokio::sync::Notify;

use crate::listener::current::ContainerId;

const SLOTS: usize = 2_048;
/// The maximum number of hash table slots that are probed for a route. If other routes occupy all
/// of these slots, the route is not recorded. The console then does not show it, and it is not
/// checked for a receiver.
const MAX_PROBES: usize = 8;

/// A hash table of routes that only grows, so that a send takes no lock.
pub struct SendTable {
    slots: Box<[OnceLock<Box<Route>>]>,
    route_added: Notify,
}

/// The sends of one sender to one destination.
#[derive(Debug)]
pub struct Route {
    /// `None` for a send from outside a handler.
    pub sender: Option<ContainerId>,
    /// The queue or topic.
    pub destination: Destination,
    /// The connection factory of the first send.
    factory: ConnectionFactory,
    sent: AtomicU64,
}

impl Route {
    /// Returns the number of sends so far.
    #[must_use]
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }
}

impl Default for SendTable {
    fn default() -> Self {
        Self {
            slots: (0..SLOTS).map(|_| OnceLock::new()).collect(),
            route_added: Notify::new(),
        }
    }
}

impl SendTable {
    /// Starts to record the sends that pass through `chain`. Those sends use `factory`.
    pub(crate) fn observe(self: &Arc<Self>, chain: &SendChain, factory: &ConnectionFactory) {
        chain.observe(Arc::new(Recorder {
            table: Arc::clone(self),
            factory: factory.clone(),
        }));
    }

    /// Returns each route with a number that identifies it.
    pub fn routes(&self) -> impl Iterator<Item = (usize, &Route)> {
        self.slots
            .iter()
            .enumerate()
            .filter_map(|(index, slot)| Some((index, &**slot.get()?)))
    }
}

#[derive(Debug)]
struct Recorder {
    table: Arc<SendTable>,
    factory: ConnectionFactory,
}

impl SendObserver for Recorder {
    fn on_send(&self, destination: &Destination) {
        // Skip temporary destinations. Each requester has its own reply queue, and those queues say
        // nothing about the service's structure.
        if destination.is_temporary() {
            return;
        }

        let sender = ContainerId::current();
        let first = hash(sender, destination.name());
        for probe in 0..MAX_PROBES {
            let route = self.table.slots[(first + probe) % SLOTS].get_or_init(|| {
                let factory = self.factory.clone();
                Box::new(Route {
                    sender,
                    destination: destination.clone(),
                    factory,
                    sent: AtomicU64::new(0),
                })
            });
            if route.sender == sender && route.destination == *destination {
                if route.sent.fetch_add(1, Ordering::Relaxed) == 0 {
                    self.table.route_added.notify_one();
                }
                return;
            }
        }
    }
}

/// Hashes a route to a slot with FNV-1a. The hash does not need to resist collision attacks,
/// because a send probes only a few slots.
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
