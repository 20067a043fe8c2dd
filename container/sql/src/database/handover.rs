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
use sqlx::Pool;
use tokio::time::sleep;

use super::driver::Driver;
use super::handler_transaction::{HandlerTransaction, RESERVE_DIVISOR};

const MAX_WAIT: Duration = Duration::from_millis(5);

/// The task that times an offer is its only owner, because dropping a transaction needs a runtime.
type Offer<DB> = Mutex<Option<HandlerTransaction<DB>>>;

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

    /// Returns whether a connection of `pool` may wait, which needs the pool's reserve to be free.
    pub(super) fn is_possible<DB: Driver>(&self, pool: &Pool<DB>) -> bool {
        let size = pool.options().get_max_connections();
        let free = size.saturating_sub(pool.size()) + pool.num_idle() as u32;
        free >= size.div_ceil(RESERVE_DIVISOR) && !self.is_off.load(Ordering::Relaxed)
    }

    pub(super) fn offer<DB: Driver>(&self, transaction: HandlerTransaction<DB>) {
        let offer: Arc<Offer<DB>> = Arc::new(Mutex::new(Some(transaction)));
        let mut offers = self.offers.lock();
        offers.retain(|offer| offer.strong_count() > 0);
        offers.push(Arc::downgrade(&offer) as _);
        drop(offers);

        tokio::spawn(async move {
            sleep(MAX_WAIT).await;
            let unwanted = offer.lock().take();
            if let Some(transaction) = unwanted {
                transaction.end_empty().await;
            }
        });
    }

    pub(super) fn take<DB: Driver>(&self) -> Option<HandlerTransaction<DB>> {
        let mut offers = self.offers.lock();
        let (index, transaction) = offers.iter().enumerate().find_map(|(index, offer)| {
            let offer = offer.upgrade()?.downcast::<Offer<DB>>().ok()?;
            Some((index, offer.lock().take()?))
        })?;
        offers.remove(index);
        Some(transaction)
    }
}
