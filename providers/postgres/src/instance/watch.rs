//! The signals from an instance to one receiver.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use corriere_core::Destination;
use corriere_core::provider::LagGauge;
use tokio::sync::Notify;

#[derive(Debug)]
pub(crate) struct Watch {
    /// The queue or topic, which may have wildcards.
    pub(crate) destination: Destination,
    /// The value of the column `queue`.
    pub(crate) queue: String,
    pub(super) lag: LagGauge,
    is_woken: AtomicBool,
    /// The lowest ready id that a poll has seen since the receiver last asked.
    lowest_id: AtomicI64,
    signal: Notify,
}

impl Watch {
    pub(crate) fn new(destination: Destination, queue: String, lag: LagGauge) -> Self {
        let (is_woken, lowest_id) = (AtomicBool::new(false), AtomicI64::new(i64::MAX));
        Self { destination, queue, lag, is_woken, lowest_id, signal: Notify::new() }
    }

    pub(super) fn wake(&self) {
        self.is_woken.store(true, Ordering::Release);
        self.signal.notify_one();
    }

    /// Wakes the receiver for a message that may be behind its cursor.
    pub(super) fn wake_at(&self, id: i64) {
        self.lowest_id.fetch_min(id, Ordering::AcqRel);
        self.wake();
    }

    /// Waits until [`Self::take_wakeup`] may return `true`. Cancel safe.
    pub(crate) async fn signalled(&self) {
        self.signal.notified().await;
    }

    pub(crate) fn take_wakeup(&self) -> bool {
        self.is_woken.swap(false, Ordering::AcqRel)
    }

    pub(crate) fn take_lowest_id(&self) -> i64 {
        self.lowest_id.swap(i64::MAX, Ordering::AcqRel)
    }
}
