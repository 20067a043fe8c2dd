//! The signals from an instance to one receiver.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use corriere_core::Destination;
use corriere_core::provider::LagGauge;
use corriere_provider_kit::{Health, Subscription};
use tokio::sync::Notify;

#[derive(Debug)]
pub(crate) struct Watch {
    /// The queue or topic, which may have wildcards.
    pub(crate) destination: Destination,
    /// The value of the column `queue`.
    pub(crate) queue: String,
    /// The row in `queue_consumers`.
    pub(super) consumer: i64,
    pub(super) lag: LagGauge,
    pub(crate) health: Health,
    is_woken: AtomicBool,
    is_suspended: AtomicBool,
    needs_recovery: AtomicBool,
    must_reload: AtomicBool,
    /// The lowest id of a ready message that a poll has seen since the receiver last read this
    /// value.
    lowest_id: AtomicI64,
    signal: Notify,
}

impl Watch {
    pub(crate) fn new(subscription: &Subscription, queue: String, consumer: i64) -> Self {
        Self {
            destination: subscription.destination.clone(),
            queue,
            consumer,
            lag: subscription.lag.clone(),
            health: subscription.health.clone(),
            is_woken: AtomicBool::new(false),
            is_suspended: AtomicBool::new(false),
            needs_recovery: AtomicBool::new(false),
            must_reload: AtomicBool::new(false),
            lowest_id: AtomicI64::new(i64::MAX),
            signal: Notify::new(),
        }
    }

    /// Sets or clears the reason for a suspension. While it is suspended, the receiver must not
    /// claim messages, and its consumers must not start any.
    pub(super) fn set_suspended(&self, reason: Option<String>) {
        if self.is_suspended.swap(reason.is_some(), Ordering::AcqRel) && reason.is_none() {
            self.wake();
        }
        self.health.set_suspended(reason);
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended.load(Ordering::Acquire)
    }

    /// Makes the receiver compare its claims with the database before its next exchange.
    pub(crate) fn request_recovery(&self) {
        self.needs_recovery.store(true, Ordering::Release);
        self.wake();
    }

    pub(crate) fn needs_recovery(&self) -> bool {
        self.needs_recovery.load(Ordering::Acquire)
    }

    pub(crate) fn take_recovery(&self) -> bool {
        self.needs_recovery.swap(false, Ordering::AcqRel)
    }

    /// Tells the receiver that an operator has changed messages that wait in its window.
    pub(super) fn request_reload(&self) {
        self.must_reload.store(true, Ordering::Release);
        self.wake();
    }

    pub(crate) fn take_reload(&self) -> bool {
        self.must_reload.swap(false, Ordering::AcqRel)
    }

    pub(super) fn wake(&self) {
        self.is_woken.store(true, Ordering::Release);
        self.signal.notify_one();
    }

    /// Wakes the receiver for the message `id`, which the receiver's cursor may already have
    /// passed.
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
