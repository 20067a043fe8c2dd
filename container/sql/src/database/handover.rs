//! Passes a PostgreSQL connection from a handler that has committed to the next handler.
//!
//! A commit leaves an empty transaction open, because the driver does not notice it. Ending that
//! transaction, the pool's ping and the next `BEGIN` would take three round trips. A handler that
//! starts soon enough continues in that transaction instead.

use std::any::Any;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

const MAX_WAIT: Duration = Duration::from_millis(5);

/// The task that times an offer is its only owner, because dropping a transaction needs a runtime.
type Offer<T> = Mutex<Option<T>>;

/// The empty transactions that wait for a handler, for the pools of all drivers.
#[derive(Debug, Default)]
pub(crate) struct Handover {
    is_off: AtomicBool,
    offers: Mutex<Vec<Weak<dyn Any + Send + Sync>>>,
}

impl Handover {
    /// Makes each connection return to its pool, whose hooks may reset the session.
    #[cfg(feature = "postgres")]
    pub(crate) fn turn_off(&self) {
        self.is_off.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_on(&self) -> bool {
        !self.is_off.load(Ordering::Relaxed)
    }

    /// Offers `transaction` to the next handler, and calls `end` if none takes it.
    pub(super) fn offer<T: Send + 'static, F: Future<Output = ()> + Send + 'static>(
        &self,
        transaction: T,
        end: fn(T) -> F,
    ) {
        let offer: Arc<Offer<T>> = Arc::new(Mutex::new(Some(transaction)));
        let mut offers = self.offers.lock();
        offers.retain(|offer| offer.strong_count() > 0);
        offers.push(Arc::downgrade(&offer) as _);
        drop(offers);

        tokio::spawn(async move {
            sleep(MAX_WAIT).await;
            let unwanted = offer.lock().take();
            if let Some(transaction) = unwanted {
                end(transaction).await;
            }
        });
    }

    pub(super) fn take<T: Send + 'static>(&self) -> Option<T> {
        let mut offers = self.offers.lock();
        let (index, transaction) = offers.iter().enumerate().find_map(|(index, offer)| {
            let offer = offer.upgrade()?.downcast::<Offer<T>>().ok()?;
            Some((index, offer.lock().take()?))
        })?;
        offers.remove(index);
        Some(transaction)
    }
}
