//! Producer flow control and duplicate detection.
//!
//! While memory or the store is full, a send blocks until space is available or the send times out.
//! There is one wait queue for memory and another for store space. Sends from one producer stay in
//! order. A blocked send delays the commit of its own transaction, but never delays
//! acknowledgements or close requests.
//!
//! A send that a full store has rejected must not be overtaken by newer sends. After rejecting one
//! append, the store therefore rejects all further appends until the broker re-enables them. The
//! broker re-enables appends when the store has space again and no appends are in flight.

mod blocked_sends;
mod dedup;
mod duplicate_ids;
mod refusals;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use corriere_core::collections::LookupMap;
use corriere_core::provider::SendMessage;
use corriere_core::{Destination, Timestamp};

use blocked_sends::BlockedSends;
pub(crate) use blocked_sends::{BlockedSend, Demand, Lane, Origin, Resource, SendRequest};
pub(crate) use dedup::{DuplicateDetector, Original};
pub(crate) use duplicate_ids::{Claim, DuplicateIds, DuplicateKey, Persistence, RecoveredId};
pub(crate) use refusals::MemoryRefusals;

use super::ids::{ConnectionKey, RequestId};

/// The resource limit that prevents the broker from accepting a send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    BrokerMemory,
    DestinationMemory(u64),
    DestinationLength(u64),
    /// The sender's share of a nearly full store, in bytes.
    StoreShare(u64),
    StoreFull,
}

/// The progress and findings of a *review*, which tries to admit the first send of each lane that
/// waits for memory.
///
/// A change of memory usage or of a limit restarts the review at the oldest send. A review that
/// needs more than one step is finished first, so that constant changes cannot starve the newer
/// sends.
#[derive(Debug, Default)]
pub(crate) struct Shortage {
    /// The memory usage in bytes after the broker last tried to admit the blocked sends.
    used: u64,
    /// Whether something has changed since the review began.
    is_stale: bool,
    /// Whether the review has run out of budget and is not finished yet.
    is_interrupted: bool,
    /// The arrival number at which the review continues.
    pub(crate) next: u64,
    /// The size in bytes of the largest send that is blocked by the broker-wide memory limit.
    pub(crate) bytes_needed: Option<u64>,
    /// The arrival number and size of each blocked send that has first claim on broker-wide memory
    /// as it is freed. Newer sends can use only the overdraft and their share.
    pub(crate) claims: BTreeMap<u64, u64>,
    /// The blocked sends to which the broker has not yet applied the destination's `FullPolicy`.
    /// Each entry holds the send's arrival sequence number and the limit that blocked the send.
    pub(crate) sends: VecDeque<(u64, Limit)>,
}

impl Shortage {
    /// Returns the size of the oldest send that has claimed the memory, if it arrived before the
    /// send `number`.
    pub(crate) fn claim_before(&self, number: u64) -> Option<u64> {
        self.claims.range(..number).next().map(|(_, size)| *size)
    }

    /// Begins or continues a review. Returns `false` if the last one is still valid with `used`
    /// bytes of memory.
    pub(crate) fn begin_review(&mut self, used: u64) -> bool {
        self.is_stale |= self.used != used;
        if self.is_interrupted {
            return true;
        }
        if !self.is_stale {
            return false;
        }
        *self = Self {
            used,
            ..Self::default()
        };
        true
    }

    pub(crate) fn interrupt_review(&mut self, used: u64) {
        self.used = used;
        self.is_interrupted = true;
    }

    /// Returns `true` if another review is needed.
    pub(crate) fn end_review(&mut self, used: u64) -> bool {
        self.used = used;
        self.is_interrupted = false;
        self.is_stale
    }
}

#[derive(Debug, Default)]
pub(crate) struct Admission {
    default_timeout: Duration,
    last_number: u64,
    /// Send requests that are blocked until memory is available.
    for_memory: BlockedSends,
    /// Why the sends in `for_memory` are still blocked.
    shortage: Shortage,
    /// The limits that last blocked the sends that are expensive to check, by arrival number.
    /// Reviews assume that such a limit still applies, until `Timer::RecheckSend` removes it.
    pub(crate) assumed_limits: LookupMap<u64, Limit>,
    pub(crate) memory_refusals: MemoryRefusals,
    /// Sends waiting for space in the store, and any later sends from the same producers.
    for_store: BlockedSends,
    /// The reason that the store gave for being full, or `None` if the store is accepting appends.
    store_full: Option<Arc<str>>,
    /// Whether the store has reported free space since it was last full.
    store_has_space: bool,
    /// The arrival number at which the search continues for sends in `for_memory` that must now
    /// wait for the store.
    pub(crate) next_to_move: u64,
}

impl Admission {
    pub(crate) fn new(default_timeout: Duration) -> Self {
        Self {
            default_timeout,
            ..Self::default()
        }
    }

    /// Creates the request for a new send, recording its order of arrival and the time at which it
    /// times out.
    pub(crate) fn register(
        &mut self,
        connection: ConnectionKey,
        id: RequestId,
        send: &SendMessage,
        now: Timestamp,
    ) -> SendRequest {
        self.last_number += 1;
        let deadline = now.saturating_add(send.timeout.unwrap_or(self.default_timeout));
        let (number, producer) = (self.last_number, send.producer);
        SendRequest {
            number,
            id,
            connection,
            producer,
            arrived_at: now,
            deadline,
        }
    }

    /// Returns whether the producer of `request` already has a send that is waiting for `resource`.
    pub(crate) fn is_producer_blocked(&self, request: &SendRequest, resource: Resource) -> bool {
        match resource {
            Resource::Memory => self.for_memory.contains_producer(request.producer_key()),
            Resource::Store => self.for_store.contains_producer(request.producer_key()),
        }
    }

    pub(crate) fn wait_for_memory(&mut self, blocked: BlockedSend, lane: Lane) {
        self.recheck();
        self.for_memory.insert(blocked, lane);
    }

    /// Adds a send to the queue of sends waiting for store space. Pass `false` for `needs_store` if
    /// the send needs no store space itself, but must stay behind an earlier blocked send from the
    /// same producer.
    pub(crate) fn wait_for_store(&mut self, blocked: BlockedSend, needs_store: bool) {
        let lane = if needs_store {
            Lane::Store
        } else {
            Lane::Producer(blocked.request.producer_key())
        };
        self.for_store.insert(blocked, lane);
    }

    /// Removes and returns the oldest send that was blocked by a full store and can now proceed.
    pub(crate) fn pop_store_waiter(&mut self) -> Option<BlockedSend> {
        self.for_store.remove(self.next_store_waiter()?)
    }

    /// Returns the arrival number of the send that [`Self::pop_store_waiter`] would take.
    pub(crate) fn next_store_waiter(&self) -> Option<u64> {
        let mut fronts = self.for_store.fronts(0);
        let (blocked, _) =
            fronts.find(|(_, lane)| self.store_full.is_none() || *lane != Lane::Store)?;
        Some(blocked.request.number)
    }

    /// Returns the destinations that the blocked sends name, each with a number of sends. A
    /// destination can appear once for each wait queue.
    pub(crate) fn blocked_counts(&self) -> impl Iterator<Item = (&Destination, usize)> {
        self.for_memory.counts().chain(self.for_store.counts())
    }

    pub(crate) fn blocked(&self, number: u64) -> Option<&BlockedSend> {
        self.for_memory
            .get(number)
            .or_else(|| self.for_store.get(number))
            .map(|(blocked, _)| blocked)
    }

    pub(crate) fn has_blocked_sends(&self) -> bool {
        !self.for_memory.is_empty() || !self.for_store.is_empty()
    }

    pub(crate) fn memory_waiters(&self) -> &BlockedSends {
        &self.for_memory
    }

    pub(crate) fn shortage(&mut self) -> &mut Shortage {
        &mut self.shortage
    }

    /// Schedules another attempt to admit the blocked sends. Call this when space may have become
    /// available.
    pub(crate) fn recheck(&mut self) {
        self.shortage.is_stale = true;
    }

    fn on_waiters_removed(&mut self) {
        if self.for_memory.is_empty() {
            self.shortage = Shortage::default();
        }
        self.recheck();
    }

    /// Returns whether an earlier send of the same producer is waiting for the store.
    pub(crate) fn follows_store_waiter(&self, request: &SendRequest) -> bool {
        self.for_store
            .oldest_number(request.producer_key())
            .is_some_and(|oldest| oldest < request.number)
    }

    /// Returns whether an earlier send of the same producer is blocked.
    pub(crate) fn follows_waiter(&self, request: &SendRequest) -> bool {
        self.follows_store_waiter(request)
            || self
                .for_memory
                .oldest_number(request.producer_key())
                .is_some_and(|oldest| oldest < request.number)
    }

    pub(crate) fn remove(&mut self, number: u64) -> Option<BlockedSend> {
        self.shortage.claims.remove(&number);
        let removed = self
            .for_memory
            .remove(number)
            .or_else(|| self.for_store.remove(number));
        self.on_waiters_removed();
        removed
    }

    /// Returns the sequence numbers (`SendRequest::number`) of a connection's blocked sends.
    pub(crate) fn blocked_from(&self, connection: ConnectionKey) -> BTreeSet<u64> {
        self.for_memory
            .for_connection(connection)
            .chain(self.for_store.for_connection(connection))
            .collect()
    }

    /// Returns the arrival number of the oldest blocked send to a temporary destination.
    pub(crate) fn oldest_send_to(&self, temporary: &Destination) -> Option<u64> {
        let queues = [&self.for_memory, &self.for_store].into_iter();
        queues
            .filter_map(|queue| Some(queue.oldest_to(temporary)?.request.number))
            .min()
    }

    pub(crate) fn store_full_reason(&self) -> Option<&str> {
        self.store_full.as_deref()
    }

    pub(crate) fn on_store_full(&mut self, reason: &Arc<str>) {
        self.store_full = Some(Arc::clone(reason));
        self.store_has_space = false;
        self.next_to_move = 0;
    }

    pub(crate) fn on_store_space(&mut self) {
        self.store_has_space = true;
    }

    /// Clears the `store_full` state if the store has reported free space. Returns `true` if this
    /// call cleared the state.
    pub(crate) fn try_resume(&mut self) -> bool {
        self.store_has_space && self.store_full.take().is_some()
    }
}
