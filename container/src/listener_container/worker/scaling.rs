//! Starts workers, and notices the backlog for which the pool should grow.

use std::sync::Arc;

use tokio::time::Instant;

use super::{BACKLOG_THRESHOLD, work};
use crate::listener_container::state::Shared;
use crate::listener_container::state::pool::{Pool, Summary};

/// Measures how long a worker's prefetch buffer has been non-empty. The timer keeps running across
/// deliveries, so a backlog is detected even when each handler call is short.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The time at which the backlog counts as sustained, or `None` while the buffer is empty.
    sustained_at: Option<Instant>,
    /// The number of other workers in the pool at the last check. If the number has grown, message
    /// groups should be rebalanced across the workers.
    peers: usize,
}

impl Backlog {
    /// Creates the state of a worker that is added because of a backlog. If the new worker finds a
    /// backlog too, the pool grows again at once.
    fn sustained() -> Self {
        Self {
            sustained_at: Some(Instant::now()),
            peers: 0,
        }
    }

    /// Returns whether the pool has grown since the last check. Growth is reported only after every
    /// worker has subscribed.
    pub(super) fn has_new_workers(&mut self, pool: Summary) -> bool {
        let peers = pool.workers.saturating_sub(1);
        pool.subscribed == pool.workers && std::mem::replace(&mut self.peers, peers) < peers
    }

    /// Returns `true` if the prefetch buffer has been non-empty for `BACKLOG_THRESHOLD`. A `true`
    /// result restarts the timer, so that the pool grows in steps.
    pub(super) fn is_sustained(&mut self, has_buffered: bool, now: Instant) -> bool {
        if !has_buffered {
            self.sustained_at = None;
            return false;
        }
        let is_sustained = now
            >= *self
                .sustained_at
                .get_or_insert_with(|| now + BACKLOG_THRESHOLD);
        if is_sustained {
            self.sustained_at = Some(now + BACKLOG_THRESHOLD);
        }
        is_sustained
    }
}

impl Shared {
    /// Starts workers until the minimum concurrency is reached.
    pub(crate) fn fill(self: &Arc<Self>) {
        while let Some(id) = self.workers.update(Pool::add_missing) {
            self.spawn(id, Backlog::default());
        }
    }

    /// Starts more workers if the pool is busy and below its maximum size. Returns `true` if any
    /// worker was started.
    pub(crate) fn grow(self: &Arc<Self>) -> bool {
        if self.lifecycle.is_stopping() || !self.workers.pool().may_grow() {
            return false;
        }
        let added = self.workers.update(Pool::grow);
        for id in &added {
            self.spawn(*id, Backlog::sustained());
        }
        !added.is_empty()
    }

    /// Starts a worker in the place of the worker `id`. The replaced worker exits when its handler
    /// has returned.
    pub(crate) fn replace(self: &Arc<Self>, id: u64) {
        if !self.lifecycle.is_stopping() {
            self.spawn(
                self.workers.update(|pool| pool.replace(id)),
                Backlog::default(),
            );
            // The old worker learns that it is replaced when it next reads the pool's state.
            self.lifecycle.wake_workers();
        }
    }

    fn spawn(self: &Arc<Self>, id: u64, backlog: Backlog) {
        let task = self.runtime().spawn(work(Arc::clone(self), id, backlog));
        self.workers.pool().set_task(id, task.abort_handle());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn backlog_timer_keeps_running_across_handler_calls_until_the_backlog_clears() {
        let mut backlog = Backlog::default();
        let start = Instant::now();
        let mut at = |has_buffered, millis| {
            backlog.is_sustained(has_buffered, start + Duration::from_millis(millis))
        };
        assert!(!at(true, 0) && !at(true, 20) && !at(true, 40));
        assert!(at(true, 60), "backlog should accumulate across invocations");
        assert!(
            !at(true, 80) && !at(true, 100),
            "timer should restart after adding a worker"
        );
        assert!(at(true, 120));
        assert!(!at(false, 130));
        assert!(!at(true, 190), "new backlog should start a new timer");
    }
}
