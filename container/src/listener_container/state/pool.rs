//! Bookkeeping for a container's workers.

use std::collections::BTreeMap;
use std::ops::{Add, Sub};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::window::Window;
use crate::listener::Concurrency;

/// Tracks a container's workers and decides when to add or retire one.
#[derive(Debug)]
pub(crate) struct Pool {
    concurrency: Concurrency,
    last_id: u64,
    workers: BTreeMap<u64, Entry>,
    /// The totals over `workers`. A pool can have thousands of workers, so a change updates the
    /// totals instead of recounting.
    summary: Summary,
}

/// Whether a worker has something to do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Occupancy {
    /// The worker is starting, paused, or waiting for a message.
    #[default]
    Free,
    /// The worker waits for a limit or for middleware.
    Held,
    /// The worker has waited for a message for so long that the other workers should return their
    /// prefetched messages.
    Idle,
    /// The worker is handling messages.
    Occupied,
}

/// The state of one worker.
#[derive(Debug, Default)]
struct Entry {
    subscribed: bool,
    occupancy: Occupancy,
    /// The time at which the worker asked the broker for a consumer, or `None` once the broker has
    /// answered.
    subscribing_since: Option<Instant>,
    /// Whether the worker has been replaced, and is only finishing the handler of a message that
    /// the broker has taken back. Such a worker does not count towards the concurrency.
    is_replaced: bool,
    /// The unsettled messages of the worker's session, if it has one.
    window: Option<Arc<Window>>,
    /// Whether the worker's consumer receives nothing until a released message comes back.
    awaits_redelivery: bool,
    /// The start and the length of a redelivery delay that closing the worker's consumer would cut
    /// short. If there are several such delays, this is the delay that ends last.
    local_delay: Option<(Instant, Duration)>,
    task: Option<AbortHandle>,
}

impl Entry {
    fn is_available(&self) -> bool {
        !self.is_replaced && self.occupancy != Occupancy::Occupied && !self.awaits_redelivery
    }
}

/// Worker counts by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) workers: usize,
    replaced: usize,
    /// The workers that can take a new message: they are neither occupied nor waiting for a
    /// redelivery.
    pub(crate) available: usize,
    /// The available workers that are [idle](Occupancy::Idle).
    pub(crate) idle: usize,
    /// The available workers that are [held](Occupancy::Held).
    held: usize,
    pub(crate) subscribed: usize,
    /// The workers that are ready. A ready worker has subscribed, or needs no consumer for now
    /// because it is running a handler or is held back.
    pub(crate) ready: usize,
}

impl Summary {
    /// Adds `worker` to each count or subtracts it, depending on `operation`.
    fn apply(&mut self, worker: &Entry, operation: fn(usize, usize) -> usize) {
        let needs_no_consumer = matches!(worker.occupancy, Occupancy::Occupied | Occupancy::Held)
            && !worker.is_replaced;
        for (count, includes_worker) in [
            (&mut self.workers, true),
            (&mut self.replaced, worker.is_replaced),
            (&mut self.available, worker.is_available()),
            (
                &mut self.idle,
                worker.is_available() && worker.occupancy == Occupancy::Idle,
            ),
            (
                &mut self.held,
                worker.is_available() && worker.occupancy == Occupancy::Held,
            ),
            (&mut self.subscribed, worker.subscribed),
            (&mut self.ready, worker.subscribed || needs_no_consumer),
        ] {
            *count = operation(*count, usize::from(includes_worker));
        }
    }
}

impl Pool {
    pub(crate) fn new(concurrency: Concurrency) -> Self {
        Self {
            concurrency,
            last_id: 0,
            workers: BTreeMap::new(),
            summary: Summary::default(),
        }
    }

    pub(crate) fn concurrency(&self) -> Concurrency {
        self.concurrency
    }

    pub(crate) fn set_concurrency(&mut self, concurrency: Concurrency) {
        self.concurrency = concurrency;
    }

    pub(crate) fn summary(&self) -> Summary {
        self.summary
    }

    /// Returns whether a worker is idle or held, or another worker could be started.
    pub(crate) fn has_spare_capacity(&self) -> bool {
        self.summary.idle + self.summary.held > 0 || self.size() < self.concurrency.upper()
    }

    /// Applies `change` to the worker `id`, and keeps the summary up to date.
    fn change(&mut self, id: u64, change: impl FnOnce(&mut Entry)) {
        let Some(worker) = self.workers.get_mut(&id) else {
            return;
        };
        self.summary.apply(worker, usize::sub);
        change(worker);
        self.summary.apply(worker, usize::add);
    }

    pub(crate) fn set_occupancy(&mut self, id: u64, occupancy: Occupancy) {
        self.change(id, |worker| worker.occupancy = occupancy);
    }

    /// Returns the window of each worker that has a session, with the worker's id.
    pub(crate) fn windows(&self) -> Vec<(u64, Arc<Window>)> {
        self.workers
            .iter()
            .filter_map(|(id, worker)| Some((*id, worker.window.clone()?)))
            .collect()
    }

    /// Adds a worker if the pool is below its minimum size, and returns the new worker's id.
    pub(crate) fn add_missing(&mut self) -> Option<u64> {
        if self.size() >= self.concurrency.lower() {
            return None;
        }
        Some(self.add())
    }

    /// Enlarges the pool by half if it [may grow](Self::may_grow), and returns the ids of the new
    /// workers.
    pub(crate) fn grow(&mut self) -> Vec<u64> {
        if !self.may_grow() {
            return Vec::new();
        }
        let size = self.size();
        let added = (size / 2).clamp(1, self.concurrency.upper() - size);
        (0..added).map(|_| self.add()).collect()
    }

    /// Returns whether the pool is below its maximum size, and at most a tenth of its workers are
    /// available.
    ///
    /// The threshold is not zero, because a large pool always has some workers that are between two
    /// messages.
    pub(crate) fn may_grow(&self) -> bool {
        let size = self.size();
        size < self.concurrency.upper() && self.summary.available <= size / 10
    }

    fn add(&mut self) -> u64 {
        self.last_id += 1;
        let worker = Entry::default();
        self.summary.apply(&worker, usize::add);
        self.workers.insert(self.last_id, worker);
        self.last_id
    }

    /// Returns the number of workers that count towards the concurrency.
    fn size(&self) -> usize {
        self.summary.workers - self.summary.replaced
    }

    /// Returns whether another worker may be replaced.
    ///
    /// A flapping connection would pile up replaced workers. This method therefore returns `false`
    /// once there are as many replaced workers as the maximum concurrency.
    pub(crate) fn may_replace(&self) -> bool {
        self.summary.replaced < self.concurrency.upper()
    }

    /// Adds a worker in the place of `id`, and returns the new worker's id.
    pub(crate) fn replace(&mut self, id: u64) -> u64 {
        self.change(id, |worker| {
            worker.is_replaced = true;
            worker.subscribed = false;
        });
        self.add()
    }

    pub(crate) fn is_replaced(&self, id: u64) -> bool {
        self.workers
            .get(&id)
            .is_some_and(|worker| worker.is_replaced)
    }

    pub(crate) fn set_task(&mut self, id: u64, task: AbortHandle) {
        if let Some(worker) = self.workers.get_mut(&id) {
            worker.task = Some(task);
        }
    }

    pub(crate) fn set_subscribed(&mut self, id: u64, subscribed: bool) {
        self.change(id, |worker| {
            worker.subscribed = subscribed;
            worker.awaits_redelivery = false;
        });
    }

    pub(crate) fn set_subscribing_since(&mut self, id: u64, since: Option<Instant>) {
        if let Some(worker) = self.workers.get_mut(&id) {
            worker.subscribing_since = since;
        }
    }

    /// Returns the longest time for which a worker has been waiting for the broker to open its
    /// consumer.
    pub(crate) fn longest_wait_for_a_consumer(&self) -> Duration {
        let earliest = self
            .workers
            .values()
            .filter_map(|worker| worker.subscribing_since)
            .min();
        earliest.map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub(crate) fn set_window(&mut self, id: u64, window: Option<Arc<Window>>) {
        if let Some(worker) = self.workers.get_mut(&id) {
            worker.window = window;
        }
    }

    pub(crate) fn set_awaits_redelivery(&mut self, id: u64, awaits_redelivery: bool) {
        self.change(id, |worker| worker.awaits_redelivery = awaits_redelivery);
    }

    pub(crate) fn awaits_redelivery(&self, id: u64) -> bool {
        self.workers
            .get(&id)
            .is_some_and(|worker| worker.awaits_redelivery)
    }

    /// Records a redelivery delay that would end early if the worker's consumer were closed.
    pub(crate) fn start_local_delay(&mut self, id: u64, delay: Duration) {
        if let Some(worker) = self.workers.get_mut(&id)
            && worker
                .local_delay
                .is_none_or(|(start, length)| length.saturating_sub(start.elapsed()) < delay)
        {
            worker.local_delay = Some((Instant::now(), delay));
        }
    }

    /// Returns whether closing the worker's consumer would redeliver a message early, and so waste
    /// an attempt.
    pub(crate) fn has_local_delay(&self, id: u64) -> bool {
        let delay = self.workers.get(&id).and_then(|worker| worker.local_delay);
        delay.is_some_and(|(start, length)| start.elapsed() < length)
    }

    /// Removes the worker `id`, and returns whether the pool had it.
    pub(crate) fn remove(&mut self, id: u64) -> bool {
        let Some(worker) = self.workers.remove(&id) else {
            return false;
        };
        self.summary.apply(&worker, usize::sub);
        true
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.workers.contains_key(&id)
    }

    pub(crate) fn has_surplus(&self) -> bool {
        self.size() > self.concurrency.upper()
    }

    /// Removes the worker if the pool exceeds its maximum size. Returns `true` if the worker was
    /// removed.
    pub(crate) fn retire_surplus(&mut self, id: u64) -> bool {
        self.retire(id, self.concurrency.upper())
    }

    /// Removes the idle worker `id` if the pool exceeds its minimum size. Returns `true` if the
    /// worker was removed.
    ///
    /// Another worker must be available, because a busy or blocked worker may not notice a new
    /// message.
    pub(crate) fn retire_idle(&mut self, id: u64) -> bool {
        let is_available = self.workers.get(&id).is_some_and(Entry::is_available);
        let others_available = self.summary.available - usize::from(is_available);
        others_available > 0 && self.retire(id, self.concurrency.lower())
    }

    fn retire(&mut self, id: u64, bound: usize) -> bool {
        self.size() > bound && self.remove(id)
    }

    pub(crate) fn tasks(&self) -> Vec<AbortHandle> {
        self.workers
            .values()
            .filter_map(|worker| worker.task.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn occupied_pool_reaches_a_large_maximum_in_few_steps() {
        let mut pool = Pool::new(Concurrency::new(1, 500));
        let mut added = Vec::from_iter(pool.add_missing());
        for _ in 0..16 {
            assert!(!pool.may_grow(), "the new workers are idle");
            for id in added {
                pool.set_occupancy(id, Occupancy::Occupied);
            }
            added = pool.grow();
        }
        assert_eq!(pool.summary().workers, 500);
    }

    /// Two threads can both see that the pool may grow, and then call `grow` one after the other.
    #[test]
    fn pool_does_not_grow_again_while_its_new_worker_is_available() {
        for maximum in [2, 8] {
            let mut pool = Pool::new(Concurrency::new(1, maximum));
            let busy = pool.add();
            pool.set_occupancy(busy, Occupancy::Occupied);

            assert_eq!(pool.grow().len(), 1);
            assert!(pool.grow().is_empty());
        }
    }

    #[test]
    fn blocked_worker_retires_only_if_another_worker_is_available() {
        let mut pool = Pool::new(Concurrency::new(1, 2));
        let busy = pool.add();
        let blocked = pool.add();
        pool.set_occupancy(busy, Occupancy::Occupied);
        pool.set_awaits_redelivery(blocked, true);
        assert!(!pool.retire_idle(blocked));

        pool.set_occupancy(busy, Occupancy::Free);
        assert!(pool.retire_idle(blocked));
    }

    #[test]
    fn worker_count_stays_within_the_concurrency_limits() {
        let mut pool = Pool::new(Concurrency::new(2, 3));
        let first = pool.add_missing().unwrap();
        let second = pool.add_missing().unwrap();
        assert_eq!(pool.add_missing(), None);
        assert!(!pool.may_grow(), "both workers are idle");
        assert!(!pool.retire_idle(first) && !pool.retire_surplus(second));

        pool.set_concurrency(Concurrency::ONE);
        assert!(pool.retire_surplus(first));
        assert!(!pool.retire_surplus(second));
        assert!(!pool.contains(first) && pool.contains(second));
        assert_eq!(
            pool.summary(),
            Summary {
                workers: 1,
                available: 1,
                ..Summary::default()
            }
        );
    }
}
