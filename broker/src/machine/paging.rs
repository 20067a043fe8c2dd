//! Tracks which messages can be paged out or spilled, and which store reads and spill writes are in
//! progress.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use corriere_broker_store::StoredId;
use corriere_core::collections::LookupMap;

use super::ids::{ConsumerKey, EntryKey, PageKey, RequestId, TransactionKey};
use super::queue::MAX_PAGE_SPAN;
use super::uncommitted::CopyKey;
use crate::config::BrokerConfig;

/// The length that a `Candidates` list must exceed before its stale elements are pruned.
const MIN_PRUNE_LENGTH: usize = 1_024;

/// The number of candidates that each push checks while a list is being pruned.
const CHECKS_PER_PUSH: usize = 16;

/// A stack of messages whose bodies can be evicted from memory. An element is stale if its message
/// was dispatched or removed after being pushed.
#[derive(Debug, Default)]
pub(crate) struct Candidates {
    keys: Vec<EntryKey>,
    prune_length: usize,
    /// While the list is being pruned, the unused part of `keys` between the checked and the
    /// unchecked candidates. At least one candidate follows it.
    gap: Option<Range<usize>>,
}

impl Candidates {
    /// Adds a candidate. Whenever the list has grown fourfold, removes the candidates for which
    /// `is_valid` returns `false`. That work is spread over the following pushes, because a long
    /// list would stall the broker.
    pub(crate) fn push(&mut self, at: EntryKey, is_valid: impl Fn(&EntryKey) -> bool) {
        self.keys.push(at);
        if self.gap.is_none() && self.keys.len() > self.prune_length.max(MIN_PRUNE_LENGTH) {
            self.gap = Some(0..0);
        }
        let Some(gap) = &mut self.gap else { return };
        let end = self.keys.len().min(gap.end + CHECKS_PER_PUSH);
        while gap.end < end {
            if is_valid(&self.keys[gap.end]) {
                self.keys.swap(gap.start, gap.end);
                gap.start += 1;
            }
            gap.end += 1;
        }
        self.finish_pruning();
    }

    /// Takes the most recently added message. Evicting the newest messages first keeps the head of
    /// a queue in memory longest.
    pub(crate) fn pop(&mut self) -> Option<EntryKey> {
        let at = self.keys.pop();
        self.finish_pruning();
        at
    }

    /// Removes the gap if no unchecked candidate is left.
    fn finish_pruning(&mut self) {
        if let Some(gap) = self.gap.take_if(|gap| gap.end == self.keys.len()) {
            self.keys.truncate(gap.start);
            self.prune_length = gap.start * 4;
        }
    }
}

/// A message that is being written to temporary storage.
#[derive(Debug)]
pub(crate) enum Spilling {
    Queued(EntryKey),
    Uncommitted(TransactionKey, CopyKey),
}

/// Tracks the spilling of messages to temporary storage. At most one spill write is in progress at
/// a time.
#[derive(Debug, Default)]
pub(crate) struct Spills {
    pub(crate) candidates: Candidates,
    /// Spill candidates whose destination is close to its per-destination memory limit. These
    /// messages are spilled even if the broker as a whole has free memory.
    pub(crate) urgent: Candidates,
    pub(crate) writing: Vec<Spilling>,
    /// The queue entries of the uncommitted messages in `writing` that have been committed since.
    pub(crate) committed: LookupMap<StoredId, EntryKey>,
    /// The error from the last spill write, if that write failed. Spilling stops until the error is
    /// cleared.
    pub(crate) error: Option<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Pager {
    /// Whether the store can load messages. If it cannot, all bodies stay in memory.
    is_enabled: bool,
    /// Messages enqueued or requeued in the current state machine step. They become page-out
    /// candidates unless they are dispatched immediately.
    newly_idle: VecDeque<EntryKey>,
    /// Messages that can be paged out immediately, because the store or temporary storage already
    /// holds a copy.
    candidates: Candidates,
    /// Tracks the spilling of messages to temporary storage. `None` if the broker has no temporary
    /// storage.
    spills: Option<Spills>,
    loads: LookupMap<StoredId, Load>,
    /// The ids of the messages to page in, collected during the current state machine step.
    requests: Vec<StoredId>,
    /// The queue entries that may be evicted from memory because their bodies were paged out,
    /// oldest first. A key can be stale if its message has since been paged in or removed.
    unloadable: VecDeque<EntryKey>,
    index_cache_size: usize,
    /// The number of entries in the index page most recently read from the store. At least this
    /// many entries stay in memory, even if `index_cache_size` is smaller.
    last_page_size: usize,
    scan_waiters: LookupMap<PageKey, BTreeSet<ScanWaiter>>,
    /// The number of times that a consumer has been visited to release its prefetched bodies.
    prefetch_releases: u64,
}

/// A browser or admin request that is waiting for an index page to be read from the store.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ScanWaiter {
    Browser(ConsumerKey),
    Admin(RequestId),
    /// An admin request that needs only the ids of the page's scheduled messages, and not their
    /// queue entries.
    JobIds(RequestId),
}

/// An in-progress read of one message from the store. If a queue and its browsers need the same
/// message, they share the read.
#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) at: EntryKey,
    pub(crate) for_queue: bool,
    pub(crate) browsers: Vec<ConsumerKey>,
}

impl Pager {
    pub(crate) fn new(is_enabled: bool, config: &BrokerConfig) -> Self {
        let spills = (is_enabled && config.temp_directory.is_some()).then(Spills::default);
        Self {
            is_enabled,
            spills,
            index_cache_size: config.index_cache_size,
            ..Self::default()
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Makes a message's body a candidate for paging out. Does nothing if paging is disabled.
    pub(crate) fn mark_idle(&mut self, at: EntryKey) {
        if self.is_enabled {
            self.newly_idle.push_back(at);
        }
    }

    pub(crate) fn count_prefetch_release(&mut self) {
        self.prefetch_releases += 1;
    }

    pub(crate) fn prefetch_releases(&self) -> u64 {
        self.prefetch_releases
    }

    pub(crate) fn pop_newly_idle(&mut self) -> Option<EntryKey> {
        self.newly_idle.pop_front()
    }

    pub(crate) fn candidates(&mut self) -> &mut Candidates {
        &mut self.candidates
    }

    pub(crate) fn spills(&self) -> Option<&Spills> {
        self.spills.as_ref()
    }

    pub(crate) fn spills_mut(&mut self) -> Option<&mut Spills> {
        self.spills.as_mut()
    }

    /// Records that a message's body was paged out, which makes its queue entry eligible for
    /// eviction from memory too.
    pub(crate) fn mark_unloadable(&mut self, at: EntryKey) {
        self.unloadable.push_back(at);
    }

    pub(crate) fn excess_entries(&self) -> usize {
        self.unloadable
            .len()
            .saturating_sub(self.index_cache_size.max(self.last_page_size))
    }

    pub(crate) fn pop_unloadable(&mut self) -> Option<EntryKey> {
        self.unloadable.pop_front()
    }

    /// Returns how many consecutive queue entries to group into one index page when entries are
    /// evicted from memory.
    pub(crate) fn page_span(&self) -> u64 {
        (self.index_cache_size as u64 / 16).clamp(4, MAX_PAGE_SPAN)
    }

    pub(crate) fn await_scan(&mut self, page: PageKey, waiter: ScanWaiter) {
        self.scan_waiters.entry(page).or_default().insert(waiter);
    }

    pub(crate) fn complete_scan(&mut self, page: PageKey, size: usize) -> BTreeSet<ScanWaiter> {
        self.last_page_size = size;
        self.scan_waiters.remove(&page).unwrap_or_default()
    }

    pub(crate) fn load_for_queue(&mut self, id: StoredId, at: EntryKey) {
        self.load(id, at).for_queue = true;
    }

    pub(crate) fn load_for_browser(&mut self, id: StoredId, at: EntryKey, browser: ConsumerKey) {
        self.load(id, at).browsers.push(browser);
    }

    fn load(&mut self, id: StoredId, at: EntryKey) -> &mut Load {
        self.loads.entry(id).or_insert_with(|| {
            self.requests.push(id);
            Load {
                at,
                for_queue: false,
                browsers: Vec::new(),
            }
        })
    }

    /// Cancels a queue's request to load a message. Browsers that requested the same message still
    /// receive it.
    pub(crate) fn cancel_for_queue(&mut self, id: StoredId) {
        let Some(load) = self.loads.get_mut(&id) else {
            return;
        };
        load.for_queue = false;
        if load.browsers.is_empty() {
            self.loads.remove(&id);
        }
    }

    /// Marks the store read of message `id` as finished, and returns the queue and browsers that
    /// requested it. Returns `None` if the read was cancelled.
    pub(crate) fn complete(&mut self, id: StoredId) -> Option<Load> {
        self.loads.remove(&id)
    }

    pub(crate) fn take_requests(&mut self) -> Vec<StoredId> {
        std::mem::take(&mut self.requests)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::{CHECKS_PER_PUSH, Candidates};
    use crate::machine::ids::{EntryKey, Position, QueueKey};

    #[test]
    fn pruning_is_gradual_and_keeps_the_valid_candidates_in_order() {
        let key = |number: u64| QueueKey(1).at(Position::from(number));
        let is_valid = |at: &EntryKey| at.position.sequence().is_multiple_of(3);
        // The first count ends while the list is being pruned.
        for count in [1_050, 10_000] {
            let mut candidates = Candidates::default();
            for number in 0..count {
                let checks = Cell::new(0_usize);
                candidates.push(key(number), |at| {
                    checks.set(checks.get() + 1);
                    is_valid(at)
                });
                assert!(checks.get() <= CHECKS_PER_PUSH);
            }
            let mut popped: Vec<EntryKey> = std::iter::from_fn(|| candidates.pop()).collect();
            assert!(!popped.contains(&key(1)), "a stale candidate was kept");
            popped.retain(is_valid);
            let expected: Vec<EntryKey> = (0..count).rev().map(key).filter(is_valid).collect();
            assert_eq!(popped, expected);
        }
    }
}
