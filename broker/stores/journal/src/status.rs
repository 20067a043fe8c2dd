//! Tracks the store's status (healthy, full or failed) and notifies watchers when the status
//! changes.

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use corriere_broker_store::{StoreError, StoreEvent, StoreWatcher};
use parking_lot::Mutex;

/// The store's status. A full store can recover, but a failure is permanent. Status changes are
/// queued as events and delivered by [`Status::notify_watchers`].
#[derive(Default)]
pub(crate) struct Status {
    /// The LSN up to which the journal is durable.
    pub(crate) durable: AtomicU64,
    /// The LSN up to which the journal has been checkpointed.
    pub(crate) checkpointed: AtomicU64,
    failed: OnceLock<StoreError>,
    /// Lock-free mirror of `full.is_some()`.
    is_full: AtomicBool,
    full: Mutex<Option<Arc<str>>>,
    /// Lock-free mirror of `send_rejection.is_some()`.
    is_rejecting: AtomicBool,
    /// While this is `Some`, every send fails with the stored error. It is set when the store first
    /// rejects a send, and cleared by `resume_appends`.
    send_rejection: Mutex<Option<StoreError>>,
    /// The size in the latest [`StoreEvent::Reserve`]. When both locks are needed, lock this before
    /// `events`.
    reserve: Mutex<Option<u64>>,
    watchers: Mutex<Vec<Arc<StoreWatcher>>>,
    /// Events not yet delivered to the watchers. When both locks are needed, lock `full` before
    /// `events`.
    events: Mutex<Events>,
}

/// Status events that have not yet been delivered to the watchers. Only one thread delivers events
/// at a time, so that watchers receive them in order.
#[derive(Default)]
struct Events {
    queue: VecDeque<StoreEvent>,
    is_notifying: bool,
}

impl Status {
    /// Returns the store's fatal error, if any.
    pub(crate) fn failed(&self) -> Option<StoreError> {
        let reason = self.failed.get()?.to_string();
        Some(StoreError::Failed {
            reason: reason.into(),
        })
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed.get().is_some()
    }

    /// Marks the store as permanently failed. Only the first failure is recorded and reported.
    pub(crate) fn fail(&self, error: &StoreError) {
        if self.failed.set(error.clone()).is_ok() {
            tracing::error!(%error, "store failed; no further writes will be confirmed");
            self.queue_event(StoreEvent::Failed(error.clone()));
        }
    }

    /// Returns the out-of-space error if the store is full.
    pub(crate) fn full(&self) -> Option<StoreError> {
        if !self.is_full.load(Ordering::Acquire) {
            return None;
        }
        self.full
            .lock()
            .clone()
            .map(|reason| StoreError::Full { reason })
    }

    /// Rejects all sends with `error` until `resume_appends` is called.
    pub(crate) fn reject_sends(&self, error: &StoreError) {
        let mut send_rejection = self.send_rejection.lock();
        *send_rejection = Some(error.clone());
        self.is_rejecting.store(true, Ordering::Release);
    }

    /// Clears the error that `reject_sends` set, so that sends are accepted again unless the store
    /// is still full.
    pub(crate) fn resume_appends(&self) {
        let mut send_rejection = self.send_rejection.lock();
        *send_rejection = None;
        self.is_rejecting.store(false, Ordering::Release);
    }

    /// Returns the error with which a new send must fail, or `None` if sends are accepted. Sends
    /// fail while the store is full. After one send is rejected, later sends also fail until
    /// `resume_appends` is called.
    pub(crate) fn send_rejection(&self) -> Option<StoreError> {
        let send_rejection = if self.is_rejecting.load(Ordering::Acquire) {
            self.send_rejection.lock().clone()
        } else {
            None
        };
        send_rejection.or_else(|| self.full())
    }

    pub(crate) fn set_full(&self, reason: &str) {
        let reason: Arc<str> = reason.into();
        let mut full = self.full.lock();
        self.is_full.store(true, Ordering::Release);
        if full.replace(Arc::clone(&reason)).is_none() {
            tracing::warn!(%reason, "store is full; sends are blocked until space is available");
            self.queue_event(StoreEvent::Full { reason });
        }
    }

    pub(crate) fn clear_full(&self) {
        let mut full = self.full.lock();
        self.is_full.store(false, Ordering::Release);
        if full.take().is_some() {
            tracing::info!("store has free space again");
            self.queue_event(StoreEvent::SpaceAvailable);
        }
    }

    /// Reports the reserve in use if it has changed. Returns `true` if the store has started using
    /// it. `measure` runs under a lock, so that an older result cannot replace a newer one.
    pub(crate) fn update_reserve(&self, measure: impl FnOnce() -> Option<u64>) -> bool {
        let mut reported = self.reserve.lock();
        let bytes = measure();
        if *reported == bytes {
            return false;
        }
        *reported = bytes;
        self.queue_event(StoreEvent::Reserve { bytes });
        bytes.is_some()
    }

    /// Registers a watcher, and notifies it immediately if the store is full or has failed.
    pub(crate) fn watch(&self, watcher: StoreWatcher) {
        let watcher = Arc::new(watcher);
        self.watchers.lock().push(Arc::clone(&watcher));
        if let Some(StoreError::Full { reason }) = self.full() {
            watcher(StoreEvent::Full { reason });
        }
        if let Some(error) = self.failed.get() {
            watcher(StoreEvent::Failed(error.clone()));
        }
    }

    fn queue_event(&self, event: StoreEvent) {
        self.events.lock().queue.push_back(event);
    }

    /// Delivers the queued status events to the watchers, unless another thread is already
    /// delivering them. The caller must not hold any locks, because a watcher may call back into
    /// the store.
    pub(crate) fn notify_watchers(&self) {
        let mut events = self.events.lock();
        while !events.is_notifying
            && let Some(event) = events.queue.pop_front()
        {
            events.is_notifying = true;
            drop(events);
            let watchers = self.watchers.lock().clone();
            watchers.iter().for_each(|watcher| watcher(event.clone()));
            events = self.events.lock();
            events.is_notifying = false;
        }
    }
}

impl fmt::Debug for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Status")
            .field("failed", &self.failed)
            .field("full", &self.full)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_watchers_see_events_in_order_when_a_watcher_changes_the_status() {
        let status = Arc::new(Status::default());
        let received = Arc::new(Mutex::new(Vec::new()));
        let weak = Arc::downgrade(&status);
        status.watch(Box::new(move |event| {
            if let (StoreEvent::Full { .. }, Some(status)) = (event, weak.upgrade()) {
                status.clear_full();
                status.notify_watchers();
            }
        }));
        let events = Arc::clone(&received);
        status.watch(Box::new(move |event| events.lock().push(event)));
        status.set_full("disk full");
        status.notify_watchers();
        assert_eq!(
            *received.lock(),
            [
                StoreEvent::Full {
                    reason: "disk full".into()
                },
                StoreEvent::SpaceAvailable
            ]
        );
    }
}
