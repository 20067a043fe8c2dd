//! Bookkeeping for a container's workers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use corriere_core::Delivery;
use tokio::task::AbortHandle;

use crate::listener::{Concurrency, ListenerThread};

/// Tracks a container's workers and decides when to add or retire one.
#[derive(Debug)]
pub(super) struct Pool {
    concurrency: Concurrency,
    last_id: u64,
    workers: BTreeMap<u64, Entry>,
}

/// The state of one worker.
#[derive(Debug, Default)]
struct Entry {
    subscribed: bool,
    invocation: Option<ActiveInvocation>,
    /// The oldest message whose handler has returned, but whose reply or commit is not confirmed yet.
    settling: Option<ActiveInvocation>,
    /// Whether the worker released its last message for redelivery. With blocking redelivery, it receives
    /// nothing else until the delay has passed.
    awaits_redelivery: bool,
    blocking_retry: Option<BlockingRetry>,
    /// The start and the length of the last delay to end, among those that would end with the worker's consumer.
    local_delay: Option<(Instant, Duration)>,
    task: Option<AbortHandle>,
}

/// A message whose retries keep a worker from receiving any other.
#[derive(Clone, Debug)]
pub(super) struct BlockingRetry {
    pub(super) message_id: String,
    /// The time of the first failure.
    pub(super) since: Instant,
}

impl BlockingRetry {
    pub(super) fn describe(&self) -> String {
        format!(
            "the retries of message {} have held up later messages for longer than `stall_threshold`; to let them \
             pass, send messages with a group, raise `concurrency`, or set `redelivery.non_blocking = true` or \
             `redelivery = \"patient\"`",
            self.message_id
        )
    }
}

impl Entry {
    fn is_available(&self) -> bool {
        self.invocation.is_none() && !self.awaits_redelivery
    }

    fn invocations(&self) -> impl Iterator<Item = &ActiveInvocation> {
        self.settling.iter().chain(&self.invocation)
    }
}

/// A handler invocation in progress.
#[derive(Clone, Debug)]
pub(super) struct ActiveInvocation {
    pub(super) delivery: Delivery,
    pub(super) started_at: Instant,
    /// Whether the handler has succeeded, so that the message only waits for its reply or commit.
    pub(super) has_succeeded: bool,
    /// Set once the delivery has an outcome.
    pub(super) finished: Arc<AtomicBool>,
    /// Tracks whether a blocking handler is still running. `None` for an asynchronous handler.
    pub(super) thread: Option<Arc<ListenerThread>>,
}

/// Worker counts by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) workers: usize,
    pub(super) busy: usize,
    /// The workers that can take a new message: they are neither busy nor waiting for a redelivery.
    pub(super) available: usize,
    pub(super) subscribed: usize,
    /// The workers that are subscribed, or have closed their consumer only until their handler returns.
    pub(super) ready: usize,
}

impl Pool {
    pub(super) fn new(concurrency: Concurrency) -> Self {
        Self { concurrency, last_id: 0, workers: BTreeMap::new() }
    }

    pub(super) fn concurrency(&self) -> Concurrency {
        self.concurrency
    }

    pub(super) fn set_concurrency(&mut self, concurrency: Concurrency) {
        self.concurrency = concurrency;
    }

    pub(super) fn summary(&self) -> Summary {
        let count =
            |predicate: fn(&Entry) -> bool| self.workers.values().filter(|worker| predicate(worker)).count();
        Summary {
            workers: self.workers.len(),
            busy: count(|worker| worker.invocation.is_some() || worker.settling.is_some()),
            available: count(Entry::is_available),
            subscribed: count(|worker| worker.subscribed),
            ready: count(|worker| worker.subscribed || worker.invocation.is_some()),
        }
    }

    /// Returns the sessions of the workers that are running the handler.
    pub(super) fn busy_sessions(&self) -> Vec<corriere_core::Session> {
        let invocations = self.workers.values().filter_map(|worker| worker.invocation.as_ref());
        invocations.map(|invocation| invocation.delivery.session().clone()).collect()
    }

    /// Adds a worker if the pool is below its minimum size, and returns the new worker's id.
    pub(super) fn add_missing(&mut self) -> Option<u64> {
        if self.workers.len() >= self.concurrency.lower() {
            return None;
        }
        Some(self.add())
    }

    /// Adds a worker if none is available and the pool is below its maximum size. Returns the new worker's id.
    pub(super) fn add_if_none_available(&mut self) -> Option<u64> {
        if !self.may_grow() {
            return None;
        }
        Some(self.add())
    }

    pub(super) fn may_grow(&self) -> bool {
        self.workers.len() < self.concurrency.upper() && !self.workers.values().any(Entry::is_available)
    }

    fn add(&mut self) -> u64 {
        self.last_id += 1;
        self.workers.insert(self.last_id, Entry::default());
        self.last_id
    }

    pub(super) fn set_task(&mut self, id: u64, task: AbortHandle) {
        if let Some(worker) = self.workers.get_mut(&id) {
            worker.task = Some(task);
        }
    }

    pub(super) fn set_subscribed(&mut self, id: u64, subscribed: bool) {
        if let Some(worker) = self.workers.get_mut(&id) {
            worker.subscribed = subscribed;
        }
    }

    pub(super) fn set_invocation(&mut self, id: u64, invocation: Option<ActiveInvocation>) {
        if let Some(worker) = self.workers.get_mut(&id) {
            if invocation.is_some() {
                worker.awaits_redelivery = false;
            } else if !worker.awaits_redelivery {
                worker.blocking_retry = None;
            }
            worker.invocation = invocation;
        }
    }

    /// Records that the worker's handler has returned and left its message to the settler.
    pub(super) fn start_settling(&mut self, id: u64) {
        if let Some(worker) = self.workers.get_mut(&id) {
            let invocation = worker.invocation.take();
            if worker.settling.is_none() {
                worker.settling = invocation.map(|it| ActiveInvocation { has_succeeded: true, ..it });
            }
        }
    }

    /// Records that the worker's handler has succeeded, and that the worker itself waits for the reply or commit.
    pub(super) fn start_settling_alone(&mut self, id: u64) {
        if let Some(invocation) = self.workers.get_mut(&id).and_then(|worker| worker.invocation.as_mut()) {
            invocation.has_succeeded = true;
        }
    }

    pub(super) fn set_settling(&mut self, id: u64, oldest: Option<ActiveInvocation>) {
        if let Some(worker) = self.workers.get_mut(&id) {
            worker.settling = oldest;
        }
    }

    /// Marks the worker as unavailable until its next handler invocation. `blocker` is the id of the released message,
    /// if the worker receives no other in the meantime.
    pub(super) fn await_redelivery(&mut self, id: u64, blocker: Option<String>) {
        let Some(worker) = self.workers.get_mut(&id) else { return };
        worker.awaits_redelivery = true;
        if worker.blocking_retry.as_ref().map(|retry| &retry.message_id) != blocker.as_ref() {
            worker.blocking_retry =
                blocker.map(|message_id| BlockingRetry { message_id, since: Instant::now() });
        }
    }

    /// Records a redelivery delay that lasts only as long as the worker's consumer.
    pub(super) fn start_local_delay(&mut self, id: u64, delay: Duration) {
        if let Some(worker) = self.workers.get_mut(&id)
            && worker.local_delay.is_none_or(|(start, length)| length.saturating_sub(start.elapsed()) < delay)
        {
            worker.local_delay = Some((Instant::now(), delay));
        }
    }

    /// Returns whether closing the worker's consumer would redeliver a message early, and so waste an attempt.
    pub(super) fn has_local_delay(&self, id: u64) -> bool {
        let delay = self.workers.get(&id).and_then(|worker| worker.local_delay);
        delay.is_some_and(|(start, length)| start.elapsed() < length)
    }

    pub(super) fn blocking_retries(&self) -> Vec<BlockingRetry> {
        self.workers.values().filter_map(|worker| worker.blocking_retry.clone()).collect()
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.workers.remove(&id);
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.workers.contains_key(&id)
    }

    pub(super) fn has_surplus(&self) -> bool {
        self.workers.len() > self.concurrency.upper()
    }

    /// Removes the worker if the pool exceeds its maximum size. Returns `true` if the worker was removed.
    pub(super) fn retire_surplus(&mut self, id: u64) -> bool {
        self.retire(id, self.concurrency.upper())
    }

    /// Removes the idle worker `id` if the pool exceeds its minimum size. Returns `true` if the worker was
    /// removed.
    ///
    /// The last available worker is kept for new messages while another worker waits for a redelivery. If
    /// `keep_last_idle` is set, it is also kept while the others are busy.
    pub(super) fn retire_idle(&mut self, id: u64, keep_last_idle: bool) -> bool {
        let is_last_available =
            self.workers.iter().all(|(other, worker)| worker.is_available() == (*other == id));
        if is_last_available
            && (keep_last_idle || self.workers.values().any(|worker| worker.awaits_redelivery))
        {
            return false;
        }
        self.retire(id, self.concurrency.lower())
    }

    fn retire(&mut self, id: u64, bound: usize) -> bool {
        self.workers.len() > bound && self.workers.remove(&id).is_some()
    }

    /// Returns each running handler and each worker's oldest unconfirmed message, with the worker's id.
    pub(super) fn invocations(&self) -> Vec<(u64, ActiveInvocation)> {
        let workers = self.workers.iter();
        workers.flat_map(|(id, worker)| worker.invocations().map(|it| (*id, it.clone()))).collect()
    }

    /// Returns the number of workers that have been handling or settling a message for at least `threshold`.
    pub(super) fn stalled(&self, threshold: Duration) -> usize {
        let is_stalled = |invocation: &ActiveInvocation| invocation.started_at.elapsed() >= threshold;
        self.workers.values().filter(|worker| worker.invocations().any(is_stalled)).count()
    }

    pub(super) fn tasks(&self) -> Vec<AbortHandle> {
        self.workers.values().filter_map(|worker| worker.task.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_count_stays_within_the_concurrency_limits() {
        let mut pool = Pool::new(Concurrency::new(2, 3));
        let first = pool.add_missing().unwrap();
        let second = pool.add_missing().unwrap();
        assert_eq!(pool.add_missing(), None);
        assert!(!pool.may_grow(), "both workers are idle");
        assert!(!pool.retire_idle(first, false) && !pool.retire_surplus(second));

        pool.set_concurrency(Concurrency::ONE);
        assert!(pool.retire_surplus(first));
        assert!(!pool.retire_surplus(second));
        assert!(!pool.contains(first) && pool.contains(second));
        assert_eq!(pool.summary(), Summary { workers: 1, busy: 0, available: 1, subscribed: 0, ready: 0 });
    }
}
