//! Reference counting for destinations: tracks the consumers and pending operations that keep a
//! destination in use.

use std::cell::{Cell, OnceCell};
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Timestamp;
use corriere_core::quota::Charge;

/// RAII guard that marks a destination as in use.
#[derive(Debug, Default)]
pub(crate) struct UsageToken {
    _count: Option<Arc<()>>,
}

#[derive(Debug, Default)]
pub(crate) struct Usage {
    consumers: Arc<()>,
    incoming: Arc<()>,
    /// When the destination was first seen to be idle. Cleared when the destination is used again.
    idle_since: Cell<Option<Timestamp>>,
    /// The quota charge of the remote client that created the destination or the durable
    /// subscription.
    charge: OnceCell<Charge>,
}

impl Usage {
    pub(crate) fn charge(&self) -> Option<&Charge> {
        self.charge.get()
    }

    /// Keeps `charge` until the destination is deleted, unless the destination is charged already.
    pub(crate) fn set_charge(&self, charge: Charge) {
        drop(self.charge.set(charge));
    }

    pub(crate) fn release_charge(&mut self) {
        self.charge = OnceCell::new();
    }

    pub(crate) fn add_consumer(&self) -> UsageToken {
        self.token(&self.consumers)
    }

    /// Returns a guard that keeps the destination in use while an incoming message waits for its
    /// store write or transaction to complete.
    pub(crate) fn add_incoming(&self) -> UsageToken {
        self.token(&self.incoming)
    }

    /// Returns the number of consumers on the destination. A closed consumer is included until all
    /// its deliveries are settled.
    pub(crate) fn consumers(&self) -> u64 {
        Arc::strong_count(&self.consumers) as u64 - 1
    }

    pub(crate) fn incoming(&self) -> u64 {
        Arc::strong_count(&self.incoming) as u64 - 1
    }

    /// Checks whether the destination is idle and updates `idle_since`. Returns how long the
    /// destination has been idle, or `None` if it is in use.
    pub(crate) fn observe(&self, is_empty: bool, now: Timestamp) -> Option<Duration> {
        let is_idle = is_empty && self.consumers() + self.incoming() == 0;
        self.idle_since
            .set(is_idle.then(|| self.idle_since.get().unwrap_or(now)));
        self.idle_since.get().map(|since| now.since(since))
    }

    fn token(&self, count: &Arc<()>) -> UsageToken {
        self.idle_since.set(None);
        UsageToken {
            _count: Some(Arc::clone(count)),
        }
    }
}
