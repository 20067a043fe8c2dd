//! The pause and the limits that a listener shares with its other instances.

mod ledger;
mod permits;
mod rate;
mod store;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use corriere_core::Destination;

pub(crate) use self::permits::Permit;
use self::permits::Permits;
use self::rate::SharedRate;
pub use self::store::{Kind, Reading, ServiceStore};
use crate::config::ListenerOptions;
use crate::hold::HoldReason;

/// Returns the name of a listener in the store. Another service may have a listener with the same id.
pub(crate) fn key_of(listener: &str, destination: &Destination) -> String {
    format!("{listener} {destination}")
}

/// The shared controls of one listener.
#[derive(Debug)]
pub struct Controls {
    pub(crate) key: String,
    /// Whether the store had a pause at the latest look.
    pub(crate) is_paused: AtomicBool,
    permits: Option<Permits>,
    rate: Option<SharedRate>,
}

impl Controls {
    pub(crate) fn new(
        store: &Arc<dyn ServiceStore>,
        key: String,
        options: &ListenerOptions,
        is_paused: bool,
    ) -> Self {
        let permits =
            options.shared_concurrency.map(|limit| Permits::start(Arc::clone(store), key.clone(), limit));
        let rate = options.rate_limit.filter(|limit| limit.shared);
        let rate = rate
            .map(|limit| SharedRate::new(Arc::clone(store), key.clone(), limit.per / limit.messages.max(1)));
        Self { key, is_paused: AtomicBool::new(is_paused), permits, rate }
    }

    #[inline]
    pub(crate) fn has_limits(&self) -> bool {
        self.permits.is_some() || self.rate.is_some()
    }

    /// Waits until a handler may start on this many messages, however long the store is away. Tells `on_wait` which limit it
    /// turns to. Cancel safe.
    pub(crate) async fn admit(&self, messages: usize, on_wait: impl Fn(HoldReason)) -> Option<Permit> {
        loop {
            let permit = match &self.permits {
                Some(permits) => {
                    on_wait(HoldReason::SharedConcurrency);
                    Some(permits.acquire().await)
                }
                None => None,
            };
            // The rate comes last, so that nothing can bunch the starts up again.
            if let Some(rate) = &self.rate {
                on_wait(HoldReason::RateLimitReached);
                rate.wait(messages.try_into().unwrap_or(u32::MAX)).await;
            }
            // An outage during that wait may have cost the permit.
            if permit.as_ref().is_none_or(Permit::is_valid) {
                return permit;
            }
        }
    }

    /// Waits until the store has the permits back. Call it when the handlers have returned.
    pub(crate) async fn wait_until_released(&self) {
        if let Some(permits) = &self.permits {
            permits.wait_until_released().await;
        }
    }
}
