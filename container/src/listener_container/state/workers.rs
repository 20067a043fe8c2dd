//! Shares a container's pool, and publishes its changes.

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::pool::{Pool, Summary};
use crate::listener::Concurrency;

/// The [`Pool`] behind its lock, with the channels on which tasks wait for it.
#[derive(Debug)]
pub(crate) struct Workers {
    pool: Mutex<Pool>,
    /// The worker counts, published when a worker starts, stops or subscribes.
    summary: watch::Sender<Summary>,
    /// Whether the pool [has spare capacity](Pool::has_spare_capacity). Every worker with a running
    /// handler waits on this channel, so the value is published only when it changes.
    spare_capacity: watch::Sender<bool>,
}

impl Workers {
    pub(super) fn new(concurrency: Concurrency) -> Self {
        Self {
            pool: Mutex::new(Pool::new(concurrency)),
            summary: watch::Sender::new(Summary::default()),
            spare_capacity: watch::Sender::new(true),
        }
    }

    /// Locks the pool. Use [`Self::update`] instead for a change that somebody may be waiting for.
    pub(crate) fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pool.lock()
    }

    /// Modifies the pool and publishes the new worker counts.
    pub(crate) fn update<R>(&self, update: impl FnOnce(&mut Pool) -> R) -> R {
        let mut pool = self.pool();
        let result = update(&mut pool);
        // Publish while holding the pool lock, so that an older summary never replaces a newer one.
        self.summary.send_replace(pool.summary());
        let has_spare = pool.has_spare_capacity();
        self.spare_capacity
            .send_if_modified(|published| std::mem::replace(published, has_spare) != has_spare);
        result
    }

    /// Waits until the published counts satisfy `condition`. Cancel safe.
    pub(crate) async fn wait_for(&self, condition: impl FnMut(&Summary) -> bool) {
        // The sender is owned by `self`, so the channel cannot close during this wait.
        _ = self.summary.subscribe().wait_for(condition).await;
    }

    /// Waits until a worker is idle or held, or another worker could be started. Cancel safe.
    pub(crate) async fn wait_for_spare_capacity(&self) {
        _ = self
            .spare_capacity
            .subscribe()
            .wait_for(|has_spare| *has_spare)
            .await;
    }
}
