//! Remembers the retries that let other messages pass, if they would end with the listener's
//! subscription. A stopping listener waits for these retries, and counts the ones that it leaves.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere_core::{Clock, Delivery, Headers, Timestamp};
use hashlink::LinkedHashMap;
use parking_lot::Mutex;

use super::recorder::{DUE_RETRY_LIFETIME, UNDATED_RETRY_LIFETIME};
use crate::listener_container::retries::attempt::NextAttempt;

const MAX_RETRIES: usize = 1_000;

/// The non-blocking retries that no worker has received yet.
#[derive(Debug)]
pub(crate) struct NonBlockingRetries {
    clock: Clock,
    /// Whether there is a retry. Each message reads this flag instead of taking the lock.
    is_set: AtomicBool,
    /// The retries by their `JMSMessageID`, oldest failure first.
    retries: Mutex<LinkedHashMap<String, Retry>>,
}

/// The steady times of one retry.
#[derive(Debug)]
struct Retry {
    /// The due time without jitter. It is an estimate if the broker's own policy decides.
    due_at: Timestamp,
    max_jitter: Duration,
    /// When the message has expired, or has probably gone to another instance.
    gone_at: Timestamp,
}

impl NonBlockingRetries {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            is_set: AtomicBool::new(false),
            retries: Mutex::default(),
        }
    }

    /// Records that the broker keeps a message until its `next` attempt.
    pub(crate) fn add(&self, headers: &Headers, next: NextAttempt) {
        let Some(id) = headers.jms_message_id() else {
            return;
        };
        let margin = if next.is_delay_known {
            DUE_RETRY_LIFETIME
        } else {
            UNDATED_RETRY_LIFETIME
        };
        let mut lifetime = next
            .delay
            .saturating_add(next.max_jitter)
            .saturating_add(margin);
        if let Some(expiration) = headers.expiration {
            lifetime = lifetime.min(expiration.since(self.clock.now()));
        }

        let now = self.clock.steady();
        let retry = Retry {
            due_at: now.saturating_add(next.delay),
            max_jitter: next.max_jitter,
            gone_at: now.saturating_add(lifetime),
        };
        let mut retries = self.retries.lock();
        retries.insert(id, retry);
        if retries.len() > MAX_RETRIES {
            retries.pop_front();
        }
        self.is_set.store(true, Ordering::Relaxed);
    }

    /// Records that a worker has received `deliveries` from its consumer.
    #[inline]
    pub(crate) fn on_received(&self, deliveries: &[Delivery]) {
        if self.is_set.load(Ordering::Relaxed) {
            for delivery in deliveries {
                self.forget(delivery.headers());
            }
        }
    }

    #[cold]
    pub(crate) fn forget(&self, headers: &Headers) {
        let now = self.clock.steady();
        let mut retries = self.retries.lock();
        if let Some(id) = headers.jms_message_id() {
            retries.remove(&id);
        }
        while retries.front().is_some_and(|(_, it)| it.gone_at <= now) {
            retries.pop_front();
        }
        self.is_set.store(!retries.is_empty(), Ordering::Relaxed);
    }

    /// Returns whether a retry is due within `time_left`, and is at most `lateness` overdue.
    pub(crate) fn is_any_due(&self, time_left: Duration, lateness: Duration) -> bool {
        let now = self.clock.steady();
        self.retries.lock().values().any(|retry| {
            retry.gone_at > now.max(retry.due_at)
                && retry.due_at.since(now) <= time_left
                && now.since(retry.due_at).saturating_sub(retry.max_jitter) <= lateness
        })
    }

    /// Forgets all retries, and returns how many were still waiting.
    pub(crate) fn clear(&self) -> usize {
        let now = self.clock.steady();
        let retries = std::mem::take(&mut *self.retries.lock());
        retries.values().filter(|it| it.gone_at > now).count()
    }
}
