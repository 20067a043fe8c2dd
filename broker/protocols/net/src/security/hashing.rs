//! Limits the CPU time that logins take, and the number of logins that wait for it.

use std::collections::HashMap;
use std::net::IpAddr;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Each thread needs 19 MiB of memory while it hashes.
const MAX_THREADS: usize = 8;
/// About as many passwords as a thread hashes within the authentication timeout.
const PLACES_PER_THREAD: usize = 1_024;

/// A bounded queue of password checks, in which the clients' addresses take turns.
#[derive(Debug)]
pub(super) struct HashQueue {
    threads: usize,
    capacity: usize,
    running: Arc<Semaphore>,
    places: Arc<Semaphore>,
    /// Lets only `threads` logins of each address wait for `running`.
    turns: Mutex<HashMap<IpAddr, Arc<Semaphore>>>,
    refusals: AtomicU64,
}

/// A place in a [`HashQueue`].
pub(super) struct Place {
    turns: Arc<Semaphore>,
    running: Arc<Semaphore>,
    _permit: OwnedSemaphorePermit,
}

impl HashQueue {
    /// Creates a queue that leaves half of the cores to the clients that have logged in.
    pub(super) fn for_this_machine() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let threads = (cores / 2).clamp(1, MAX_THREADS);
        Self::new(threads, threads * PLACES_PER_THREAD)
    }

    pub(super) fn new(threads: usize, capacity: usize) -> Self {
        Self {
            threads,
            capacity,
            running: Arc::new(Semaphore::new(threads)),
            places: Arc::new(Semaphore::new(capacity)),
            turns: Mutex::default(),
            refusals: AtomicU64::new(0),
        }
    }

    /// Takes a place, or returns `None` if the queue is full. Its second half is for addresses that
    /// have no place yet, so that a few machines cannot lock the others out.
    pub(super) fn join(&self, source: IpAddr) -> Option<Place> {
        let mut sources = self.turns.lock();
        if sources.len() >= 2 * self.capacity {
            sources.retain(|_, turns| Arc::strong_count(turns) > 1);
        }
        let turns = sources
            .entry(source)
            .or_insert_with(|| Arc::new(Semaphore::new(self.threads)));
        let has_place = Arc::strong_count(turns) > 1;
        if (!has_place || self.waiting() < self.capacity / 2)
            && let Ok(_permit) = Arc::clone(&self.places).try_acquire_owned()
        {
            return Some(Place {
                turns: Arc::clone(turns),
                running: Arc::clone(&self.running),
                _permit,
            });
        }
        self.refusals.fetch_add(1, Ordering::Relaxed);
        None
    }

    pub(super) fn waiting(&self) -> usize {
        self.capacity - self.places.available_permits()
    }

    pub(super) fn refusals(&self) -> u64 {
        self.refusals.load(Ordering::Relaxed)
    }
}

impl Place {
    /// Waits for its turn, and runs `check` on a blocking thread. Returns `None` if that thread
    /// fails.
    pub(super) async fn run(self, check: impl FnOnce() -> bool + Send + 'static) -> Option<bool> {
        let turn = Arc::clone(&self.turns).acquire_owned().await.ok()?;
        let thread = Arc::clone(&self.running).acquire_owned().await.ok()?;
        let task = tokio::task::spawn_blocking(move || {
            // The closure owns the guards, because it keeps running if the caller is cancelled.
            let _guards = (self, turn, thread);
            check()
        });
        task.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[test]
    fn queue_is_bounded_and_one_address_cannot_fill_it() {
        let queue = HashQueue::new(1, 8);
        let join = |host: u8| queue.join([10, 0, 0, host].into());
        let crowd: Vec<_> = (0..100).filter_map(|_| join(0)).collect();
        let others: Vec<_> = (1..=100).filter_map(join).collect();
        assert_eq!((crowd.len(), others.len(), queue.refusals()), (4, 4, 192));
        drop((crowd, others));
        assert_eq!(queue.waiting(), 0);
    }

    #[tokio::test]
    async fn one_address_can_use_every_thread_but_no_more() {
        let queue = HashQueue::new(2, 100);
        let shared = Arc::new((std::sync::Barrier::new(2), Semaphore::new(2)));
        let checks = (0..10).map(|_| {
            let shared = Arc::clone(&shared);
            queue.join([10, 0, 0, 1].into()).unwrap().run(move || {
                let (pair, cores) = &*shared;
                let core = cores.try_acquire();
                pair.wait();
                core.is_ok()
            })
        });
        assert_eq!(join_all(checks).await, [Some(true); 10]);
    }
}
