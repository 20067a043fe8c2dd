//! Per-consumer state: credit, unacknowledged deliveries and pending redeliveries.
//!
//! A dispatched message starts out *prefetched*. It becomes *delivered* when the client reports
//! that the application has received it. Only delivered messages can have their delivery count
//! incremented.
//!
//! A wildcard or composite queue consumer receives from several queues, which share its credit.
//! Telling all of them whenever the credit runs out or returns would make each message cost as much
//! as the number of queues. Instead, each queue assumes that the consumer has demand until it tries
//! to dispatch to it. If the consumer has none, the queue starts *waiting*. When the demand
//! returns, the waiting queues get their turns one at a time.
//!
//! A consumer is *stalled* when it has no credit left because the application has received all
//! dispatched messages but has not acknowledged them. If a message is waiting and no other consumer
//! can take it, the broker emits a slow-consumer event. The event is emitted at most once per
//! stall.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corriere_broker_store::StoredId;
use corriere_core::internal::RedeliveryOverridesInternals;
use corriere_core::provider::{Credit, Dispatch, Event, MAX_PREFETCH_BYTES, Subscribe};
use corriere_core::quota::Charge;
use corriere_core::time::Moment;
use corriere_core::{Destination, RedeliveryPolicy, Selector, SessionId, Timestamp, TransactionId};

use super::credit::ExplicitCredit;
use super::dispatch_marks::DispatchMarks;
use crate::machine::destinations::Destinations;
use crate::machine::errors::Expected;
use crate::machine::ids::{ConsumerKey, EntryKey, Position, QueueKey};
use crate::machine::queue::{Backlog, Entry, Outgoing, Queue};
use crate::machine::sequence_map::SequenceMap;
use crate::machine::unsettled::Tally;
use crate::machine::usage::UsageToken;
use crate::status::ConsumerStatus;

/// The broker-side state of a consumer. A closed consumer is retained until all its deliveries are
/// settled.
#[derive(Debug)]
pub(crate) struct Consumer {
    key: ConsumerKey,
    pub(super) session: SessionId,
    /// The request that opened the consumer.
    subscribe: Box<Subscribe>,
    sources: BTreeMap<QueueKey, Source>,
    /// The queue of the latest delivery. Round-robin over the consumer's queues resumes after it.
    last_queue: QueueKey,
    /// The queues that are waiting for this consumer's demand to return. `None` for a consumer of a
    /// single queue, which always keeps that queue's dispatcher up to date.
    waiting: Option<BTreeSet<QueueKey>>,
    flow: Flow,
    /// Whether the prefetch comes from the destination policy rather than from the client.
    uses_default_prefetch: bool,
    /// Whether the consumer could accept new messages at the last call of `sync_dispatchers`.
    has_demand: bool,
    /// Whether the consumer was stalled at the last check, in which case a dispatcher may still
    /// list it as stalled. A stalled consumer has no credit, and the application has received all
    /// of its unacknowledged messages.
    was_stalled: bool,
    is_closed: bool,
    /// Whether a slow-consumer event has already been emitted for the current stall. Reset when the
    /// consumer regains credit.
    is_reported_slow: bool,
    /// The number of redelivery requests that this consumer has made. Each delivery is tagged with
    /// the current value, so that the client can discard messages that were dispatched before its
    /// latest request.
    epoch: u32,
    /// Messages to redeliver to this consumer before any new message.
    reserved: BTreeSet<EntryKey>,
    /// Whether the reserved messages become due when the consumer closes. An AMQP client reports
    /// its unfinished messages as failed just before it closes, and later messages must not
    /// overtake them.
    pub(crate) ends_delays_on_close: bool,
    /// Unsettled deliveries, keyed by delivery number.
    unacked: SequenceMap<u64, Unacked>,
    last_number: u64,
    delivered_through: u64,
    /// The number of `unacked` deliveries that reached the application.
    delivered_unacked: u64,
    /// The total size in bytes of the dispatched messages that have not yet been passed to the
    /// application or written to the network.
    buffered_bytes: u64,
    /// The size of the most recently dispatched message, used to estimate the size of future
    /// messages.
    last_size: u64,
    written_through: u64,
    /// The last delivery whose body may be paged out.
    released_through: u64,
    /// Counts `unacked` towards the limit of the connection, if it has one.
    pub(super) tally: Option<Tally>,
    /// Whether a message has been dispatched since the broker last released the bodies of all
    /// consumers.
    pub(crate) has_new_bodies: bool,
    /// The quota charge of a remote consumer, and the size in bytes on which it is based.
    pub(crate) charge: Option<(Charge, usize)>,
}

/// A consumer's state for one of the queues that it receives from.
#[derive(Debug)]
struct Source {
    policy: Arc<RedeliveryPolicy>,
    _usage: UsageToken,
}

#[derive(Debug)]
pub(crate) struct Unacked {
    id: StoredId,
    pub(crate) at: EntryKey,
    /// The uncommitted transaction that acknowledged the delivery.
    pub(crate) transaction: Option<Arc<TransactionId>>,
    was_reserved: bool,
    /// The number of bytes that this delivery contributes to `Consumer::buffered_bytes`.
    buffered_bytes: u64,
    /// Whether the client reported this particular message as delivered to the application. Unlike
    /// a cumulative report, this does not imply that earlier messages were delivered.
    is_delivered: bool,
}

#[derive(Debug)]
enum Flow {
    /// A window that allows `prefetch` unacknowledged messages. Each message that the application
    /// has received but not acknowledged extends the window by one, up to `extension` extra
    /// messages.
    Window {
        prefetch: u64,
        extension: u64,
    },
    Explicit(ExplicitCredit),
}

impl Flow {
    fn window(prefetch: u32, extension: Option<u32>) -> Self {
        Self::Window {
            prefetch: prefetch.max(1).into(),
            extension: extension.map_or(u64::MAX, u64::from),
        }
    }

    fn has_bounded_extension(&self) -> bool {
        matches!(self, Self::Window { extension, .. } if (1..u64::MAX).contains(extension))
    }
}

impl Consumer {
    /// Creates a consumer that is not attached to a queue yet.
    pub(crate) fn new(
        key: ConsumerKey,
        subscribe: &Subscribe,
        charge: Option<(Charge, usize)>,
    ) -> Self {
        let spans_queues =
            !subscribe.destination.is_physical() && !subscribe.destination.is_topic();
        Self {
            key,
            session: subscribe.session,
            subscribe: Box::new(subscribe.clone()),
            sources: BTreeMap::new(),
            last_queue: QueueKey(0),
            waiting: spans_queues.then(BTreeSet::new),
            flow: match subscribe.credit {
                Credit::Window {
                    prefetch,
                    extension,
                } => Flow::window(prefetch, extension),
                Credit::Explicit => Flow::Explicit(ExplicitCredit::default()),
            },
            uses_default_prefetch: subscribe.is_default_credit,
            has_demand: false,
            was_stalled: false,
            is_closed: false,
            is_reported_slow: false,
            epoch: 0,
            reserved: BTreeSet::new(),
            ends_delays_on_close: false,
            unacked: SequenceMap::default(),
            last_number: 0,
            delivered_through: 0,
            delivered_unacked: 0,
            buffered_bytes: 0,
            last_size: 1,
            written_through: 0,
            released_through: 0,
            tally: None,
            has_new_bodies: false,
            charge,
        }
    }

    pub(crate) fn key(&self) -> ConsumerKey {
        self.key
    }

    /// Returns the destination that the client specified, which can be a wildcard or composite.
    pub(crate) fn destination(&self) -> &Destination {
        &self.subscribe.destination
    }

    /// Adds `queue` to the queues from which the consumer receives. Returns `true` if the queue
    /// must be scheduled for dispatch.
    pub(crate) fn attach(&mut self, queue: &mut Queue) -> bool {
        if self.receives_from(queue.key()) {
            return false;
        }
        let (overrides, policy) = (
            self.subscribe.redelivery.as_ref(),
            &queue.policy().redelivery,
        );
        let policy =
            overrides.map_or_else(|| Arc::clone(policy), |it| Arc::new(it.apply_to(policy)));
        self.sources.insert(
            queue.key(),
            Source {
                policy,
                _usage: queue.usage().add_consumer(),
            },
        );
        queue.add_consumer(self.key, &self.subscribe);
        if self.has_demand {
            queue.dispatcher_mut().set_demand(self.key, true);
        } else {
            self.keep_waiting(queue);
        }
        self.has_demand || self.was_stalled
    }

    pub(crate) fn selector(&self) -> Option<&Selector> {
        self.subscribe.selector.as_ref()
    }

    pub(crate) fn has_demand(&self) -> bool {
        self.has_demand
    }

    /// Tells `queue` that the consumer has no demand, and gives the queue a turn when the demand
    /// returns.
    pub(crate) fn keep_waiting(&mut self, queue: &mut Queue) {
        queue.dispatcher_mut().set_demand(self.key, false);
        queue
            .dispatcher_mut()
            .set_stalled(self.key, self.was_stalled);
        if let Some(waiting) = &mut self.waiting {
            waiting.insert(queue.key());
        }
    }

    /// Returns whether the consumer has demand that a waiting queue does not know about.
    pub(crate) fn can_serve_waiting(&self) -> bool {
        self.has_demand
            && self
                .waiting
                .as_ref()
                .is_some_and(|waiting| !waiting.is_empty())
    }

    /// Tells the next waiting queue, in round-robin order, that the consumer has demand. Returns
    /// that queue.
    pub(crate) fn serve_waiting<'a>(
        &mut self,
        destinations: &'a mut Destinations,
    ) -> Option<&'a mut Queue> {
        if !self.has_demand {
            return None;
        }
        let waiting = self.waiting.as_mut()?;
        let key = *waiting
            .range(QueueKey(self.last_queue.0 + 1)..)
            .next()
            .or(waiting.first())?;
        waiting.remove(&key);
        let queue = destinations.queue_mut(key)?;
        queue.dispatcher_mut().set_demand(self.key, true);
        Some(queue)
    }

    pub(crate) fn queues(&self) -> impl Iterator<Item = QueueKey> {
        self.sources.keys().copied()
    }

    /// Returns whether the consumer is closed and has no unsettled deliveries or reserved messages.
    pub(crate) fn is_finished(&self) -> bool {
        self.is_closed && !self.has_unacked() && self.reserved.is_empty()
    }

    /// Returns the dead-letter queue that the consumer has named.
    pub(crate) fn dead_letter_queue(&self) -> Option<&Destination> {
        self.subscribe.dead_letter_queue()
    }

    pub(crate) fn receives_from(&self, queue: QueueKey) -> bool {
        self.sources.contains_key(&queue)
    }

    /// Returns the redelivery policy of `queue`, with the consumer's overrides applied.
    pub(crate) fn policy(&self, queue: QueueKey) -> Option<&Arc<RedeliveryPolicy>> {
        self.sources
            .get(&queue)
            .expected()
            .map(|source| &source.policy)
    }

    pub(crate) fn status(&self) -> ConsumerStatus {
        ConsumerStatus {
            connection: self.key.0.0,
            id: self.key.1.0,
            destination: self.destination().clone(),
            subscription_name: self.subscribe.kind.name().cloned(),
            selector: self.subscribe.selector.clone(),
            prefetch: if let Flow::Window { prefetch, .. } = self.flow {
                Some(prefetch)
            } else {
                None
            },
            credit: self.credit(),
            unacknowledged: self.unacked.len() as u64,
            dispatched: self.last_number,
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Closes the consumer. The caller must release the messages that are reserved for redelivery
    /// to it.
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
    }

    /// Returns the number of the latest delivery.
    pub(crate) fn last_number(&self) -> u64 {
        self.last_number
    }

    /// Returns the number of additional messages that may be dispatched.
    pub(crate) fn credit(&self) -> u64 {
        self.message_credit()
            .min(self.byte_credit().div_ceil(self.last_size))
    }

    fn has_credit(&self) -> bool {
        self.message_credit() > 0 && self.byte_credit() > 0
    }

    fn message_credit(&self) -> u64 {
        match self.flow {
            Flow::Window {
                prefetch,
                extension,
            } => {
                let window = prefetch.saturating_add(self.delivered_unacked.min(extension));
                window.saturating_sub(self.unacked.len() as u64)
            }
            Flow::Explicit(credit) => credit.available(),
        }
    }

    fn byte_credit(&self) -> u64 {
        match self.flow {
            Flow::Window { .. } => MAX_PREFETCH_BYTES.saturating_sub(self.buffered_bytes),
            Flow::Explicit(_) => u64::MAX,
        }
    }

    pub(crate) fn is_window_full(&self) -> bool {
        matches!(self.flow, Flow::Window { .. }) && !self.has_credit()
    }

    pub(crate) fn can_receive(&self) -> bool {
        !self.is_closed && self.has_credit()
    }

    /// Returns the consumer's actual demand, which [`Self::sync_dispatchers`] makes known.
    pub(crate) fn wants_new_messages(&self) -> bool {
        self.can_receive() && self.reserved.is_empty()
    }

    /// Calls `update` on the credit that the client has granted. Does nothing if the consumer uses
    /// a prefetch window instead.
    pub(super) fn update_credit(&mut self, update: impl FnOnce(&mut ExplicitCredit)) {
        if let Flow::Explicit(credit) = &mut self.flow {
            update(credit);
        }
    }

    /// Resizes the prefetch window. Messages that were already dispatched stay with the client.
    /// Does nothing if the consumer uses explicit credit instead of a window.
    pub(crate) fn set_window(&mut self, prefetch: u32, extension: Option<u32>) {
        if matches!(self.flow, Flow::Window { .. }) {
            self.flow = Flow::window(prefetch, extension);
            self.uses_default_prefetch = false;
        }
    }

    /// Sets the consumer's prefetch to the queue's default, unless the client chose its own
    /// prefetch. If the value changed, returns a `PrefetchChanged` event for the client.
    ///
    /// If the consumer has a bounded prefetch extension, the bound is reset to half of the new
    /// prefetch, rounded up.
    pub(crate) fn apply_default_prefetch(&mut self, default: u32) -> Option<Event> {
        let (default, is_bounded) = (default.max(1), self.flow.has_bounded_extension());
        let Flow::Window {
            prefetch,
            extension,
        } = &mut self.flow
        else {
            return None;
        };
        if self.is_closed || !self.uses_default_prefetch || *prefetch == u64::from(default) {
            return None;
        }
        *prefetch = default.into();
        if is_bounded {
            *extension = prefetch.div_ceil(2);
        }
        Some(Event::PrefetchChanged {
            subscription: self.key.1,
            prefetch: default,
        })
    }

    /// Determines whether the consumer can take new messages and whether it is stalled, and tells
    /// the dispatchers that must know. Calls `schedule` for each queue that now needs a dispatch
    /// pass.
    pub(crate) fn sync_dispatchers(
        &mut self,
        destinations: &mut Destinations,
        mut schedule: impl FnMut(&mut Queue),
    ) {
        let has_demand = self.wants_new_messages();
        let had_demand = std::mem::replace(&mut self.has_demand, has_demand);
        self.is_reported_slow &= !self.has_credit();
        let is_stalled = !self.is_closed && !self.is_reported_slow && self.is_stalled();
        let was_stalled = std::mem::replace(&mut self.was_stalled, is_stalled);
        if has_demand == had_demand && !is_stalled && !was_stalled {
            return;
        }

        if self.waiting.is_some() {
            if is_stalled {
                self.announce_stall(destinations, schedule);
            }
            return;
        }

        for key in self.sources.keys() {
            let Some(queue) = destinations.queue_mut(*key) else {
                continue;
            };
            if has_demand != had_demand {
                queue.dispatcher_mut().set_demand(self.key, has_demand);
            }
            let has_changed = queue.dispatcher_mut().set_stalled(self.key, is_stalled);
            if (has_demand && !had_demand && queue.backlog().has_available())
                || (is_stalled && (has_changed || !self.reserved.is_empty()))
            {
                schedule(queue);
            }
        }
    }

    /// Schedules a slow-consumer check in the queues that may have a message for this consumer of
    /// several queues. One queue that has such a message is enough, because a stall is reported
    /// only once.
    fn announce_stall(
        &self,
        destinations: &mut Destinations,
        mut schedule: impl FnMut(&mut Queue),
    ) {
        if let Some(queue) = self
            .first_reserved()
            .and_then(|at| destinations.queue_mut(at.queue))
        {
            queue.dispatcher_mut().set_stalled(self.key, true);
            return schedule(queue);
        }
        for key in self.waiting.iter().flatten() {
            let Some(queue) = destinations.queue_mut(*key) else {
                continue;
            };
            queue.dispatcher_mut().set_stalled(self.key, true);
            if queue.dispatcher().lacks_credit(self.key, queue.backlog()) {
                return schedule(queue);
            }
        }
    }

    fn is_stalled(&self) -> bool {
        self.flow.has_bounded_extension()
            && self.delivered_unacked == self.unacked.len() as u64
            && !self.has_credit()
    }

    /// Returns a slow-consumer event if the consumer is stalled and a message is waiting to be
    /// dispatched.
    pub(crate) fn report_if_slow(&mut self, queue: &mut Queue, now: Timestamp) -> Option<Event> {
        if self.is_reported_slow || !self.is_stalled() {
            return None;
        }
        self.is_reported_slow = match self.first_reserved() {
            Some(at) => entry_in(queue, at).is_some_and(|entry| entry.is_due(now)),
            None => queue.dispatcher().lacks_credit(self.key, queue.backlog()),
        };
        queue
            .dispatcher_mut()
            .set_stalled(self.key, !self.is_reported_slow);
        self.is_reported_slow.then(|| Event::SlowConsumer {
            subscription: self.key.1,
            destination: queue.destination().clone(),
            unacknowledged: self.delivered_unacked,
        })
    }

    /// Returns `true` if this consumer is waiting for a store read, a selector scan or a later step
    /// that may yield its next message. The broker delays its reply to a subscribe or drain request
    /// during this wait.
    ///
    /// A consumer with explicit credit waits for the whole scan, because an early reply to its
    /// drain request would wrongly tell the client that no message matches.
    ///
    /// A consumer with a prefetch window stops waiting once the scan has skipped `max_skips`
    /// messages, so that its subscribe request does not time out on a large backlog.
    pub(super) fn is_waiting_for_load(&self, queue: &Queue, max_skips: usize, now: Moment) -> bool {
        if queue.is_paused() {
            return false;
        }
        let max_skipped = match self.flow {
            Flow::Explicit(credit) if credit.is_drained() => return false,
            Flow::Explicit(_) => usize::MAX,
            Flow::Window { .. } => max_skips,
        };
        match self.first_reserved() {
            Some(at) => entry_in(queue, at)
                .is_some_and(|entry| entry.awaits_expiry(now.wall()) || entry.is_due(now.steady)),
            None => queue
                .dispatcher()
                .scan_progress(self.key, queue.backlog())
                .is_some_and(|it| it < max_skipped),
        }
    }

    pub(super) fn is_draining(&self) -> bool {
        matches!(self.flow, Flow::Explicit(credit) if !credit.is_drained())
    }

    pub(crate) fn first_reserved(&self) -> Option<EntryKey> {
        self.reserved.first().copied()
    }

    pub(crate) fn reserved(&self) -> impl Iterator<Item = EntryKey> {
        self.reserved.iter().copied()
    }

    pub(crate) fn reserve(&mut self, at: EntryKey, backlog: &mut Backlog) {
        backlog.reserve(at.position, self.key);
        self.reserved.insert(at);
    }

    pub(crate) fn unreserve(&mut self, at: EntryKey) {
        self.reserved.remove(&at);
    }

    /// Dispatches the message at `position` to this consumer. Returns `None` if the message does
    /// not exist or its body is not in memory.
    ///
    /// Redelivering a message to the same consumer does not advance the queue's round-robin order.
    pub(crate) fn dispatch(
        &mut self,
        queue: &mut Queue,
        position: Position,
        marks: &mut DispatchMarks,
    ) -> Option<Dispatch> {
        let at = queue.key().at(position);
        self.last_queue = at.queue;
        let was_reserved = self.reserved.remove(&at);
        let Outgoing {
            message,
            attempt,
            delivery_count,
            size,
            is_persistent,
            ..
        } = queue.begin_delivery(position, self.key)?;
        self.last_size = size.max(1);
        self.buffered_bytes += self.last_size;
        if is_persistent && queue.is_persistent() {
            if delivery_count == 1 {
                marks.set(attempt.stored, true);
            }
            // A redelivery waits too, because the mark of the first delivery may not be recorded
            // yet.
            marks.hold(self.key);
        }

        let unacked = Unacked {
            id: attempt.stored,
            at,
            transaction: None,
            was_reserved,
            buffered_bytes: self.last_size,
            is_delivered: false,
        };
        self.last_number += 1;
        self.unacked.insert(self.last_number, unacked);
        if let Some(tally) = &mut self.tally {
            tally.add(1);
        }

        self.is_reported_slow = false;
        self.update_credit(ExplicitCredit::consume);
        let is_last_attempt = self
            .sources
            .get(&at.queue)
            .is_some_and(|it| it.policy.is_exhausted(attempt.delivery));
        Some(Dispatch {
            subscription: self.key.1,
            number: self.last_number,
            epoch: self.epoch,
            message,
            delivery_count,
            is_last_attempt,
        })
    }

    /// Handles a client's redelivery request.
    ///
    /// The client and the broker each keep a counter of redelivery requests, called the epoch. To
    /// keep both counters equal, this method increments the epoch even if there is nothing to
    /// redeliver.
    pub(crate) fn begin_redelivery(&mut self) {
        self.epoch = self.epoch.wrapping_add(1);
    }

    /// Records that the application has received all deliveries up to and including sequence number
    /// `number`.
    pub(crate) fn mark_delivered_through(&mut self, number: u64) {
        let number = number.min(self.last_number);
        if number > self.delivered_through {
            self.unacked
                .update_range(self.delivered_through + 1, number, |_, unacked| {
                    self.delivered_unacked += u64::from(!unacked.is_delivered);
                    self.buffered_bytes -= std::mem::take(&mut unacked.buffered_bytes);
                });
            self.delivered_through = number;
        }
    }

    /// Records that all deliveries up to `number` were written to the network.
    pub(crate) fn mark_written(&mut self, number: u64) {
        let number = number.min(self.last_number);
        self.unacked
            .update_range(self.written_through + 1, number, |_, unacked| {
                self.buffered_bytes -= std::mem::take(&mut unacked.buffered_bytes);
            });
        self.written_through = self.written_through.max(number);
    }

    /// Calls `release` for each unsettled delivery up to `last` that no earlier call has covered.
    pub(crate) fn release_bodies(&mut self, last: u64, mut release: impl FnMut(EntryKey)) {
        for (number, unacked) in self
            .unacked
            .iter_from(self.released_through + 1)
            .take_while(|(it, _)| *it <= last)
        {
            self.released_through = number;
            release(unacked.at);
        }
    }

    /// Records that the application has received the deliveries numbered `first..=last`. Earlier
    /// deliveries are not affected.
    pub(crate) fn mark_delivered(&mut self, first: u64, last: u64) {
        let first = first.max(self.delivered_through + 1);
        self.unacked.update_range(first, last, |_, unacked| {
            self.delivered_unacked +=
                u64::from(!std::mem::replace(&mut unacked.is_delivered, true));
            self.buffered_bytes -= std::mem::take(&mut unacked.buffered_bytes);
        });
    }

    /// Returns the last delivery that the application received, or `None` if that delivery is
    /// already settled.
    pub(crate) fn latest_delivered(&self) -> Option<(u64, &Unacked)> {
        self.unacked
            .get(self.delivered_through)
            .map(|unacked| (self.delivered_through, unacked))
    }

    /// Returns the oldest unsettled delivery and its sequence number. Returns `None` if there is no
    /// such delivery or the application has not received it yet.
    pub(crate) fn oldest_delivered(&self) -> Option<(u64, &Unacked)> {
        let (number, unacked) = self.unacked.iter().next()?;
        (number <= self.delivered_through || unacked.is_delivered).then_some((number, unacked))
    }

    pub(crate) fn is_unacked(&self, number: u64) -> bool {
        self.unacked.contains_key(number)
    }

    pub(crate) fn has_unacked(&self) -> bool {
        !self.unacked.is_empty()
    }

    /// Returns whether the consumer's connection has reached its limit of unsettled deliveries.
    pub(crate) fn is_connection_full(&self) -> bool {
        self.tally.as_ref().is_some_and(Tally::is_full)
    }

    pub(crate) fn unacked_count(&self) -> u64 {
        self.unacked.len() as u64
    }

    /// Returns the numbers and message ids of the unsettled deliveries in `first..=last`.
    pub(crate) fn unacked_ids(
        &self,
        first: u64,
        last: u64,
    ) -> impl Iterator<Item = (u64, StoredId)> {
        let range = self
            .unacked
            .iter_from(first)
            .take_while(move |(number, _)| *number <= last);
        range.map(|(number, unacked)| (number, unacked.id))
    }

    pub(crate) fn unacked_positions(&self) -> impl Iterator<Item = Position> {
        self.unacked.values().map(|unacked| unacked.at.position)
    }

    /// Finds the first unsettled delivery in `first..=last`. Skips deliveries that have been
    /// acknowledged in a transaction.
    pub(crate) fn next_unacked(&self, first: u64, last: u64) -> Option<(u64, EntryKey)> {
        self.search(first, last, |unacked| unacked.transaction.is_none())
    }

    /// Finds the first delivery after `after` that is still in the client's prefetch buffer.
    pub(crate) fn next_prefetched(&self, after: u64) -> Option<(u64, EntryKey)> {
        let first = self.delivered_through.max(after) + 1;
        self.search(first, u64::MAX, |unacked| {
            unacked.transaction.is_none() && !unacked.is_delivered
        })
    }

    /// Returns the number and queue entry of the first wanted delivery in `first..=last`.
    fn search(
        &self,
        first: u64,
        last: u64,
        is_wanted: impl Fn(&Unacked) -> bool,
    ) -> Option<(u64, EntryKey)> {
        if first > last {
            return None;
        }
        let mut range = self
            .unacked
            .iter_from(first)
            .take_while(|(number, _)| *number <= last);
        range
            .find(|(_, unacked)| is_wanted(unacked))
            .map(|(number, unacked)| (number, unacked.at))
    }

    /// Removes delivery `number` from the unacknowledged deliveries. Returns `true` if the
    /// application had received the message.
    pub(crate) fn settle(&mut self, number: u64) -> bool {
        let Some(unacked) = self.unacked.remove(number).expected() else {
            return false;
        };
        let was_delivered = number <= self.delivered_through || unacked.is_delivered;
        self.delivered_unacked -= u64::from(was_delivered);
        self.buffered_bytes -= unacked.buffered_bytes;
        if let Some(tally) = &mut self.tally {
            tally.remove(1);
        }
        was_delivered
    }

    /// Like [`Self::settle`], for the deliveries in `first..=last` that no transaction has
    /// acknowledged. Returns their queue entries.
    pub(crate) fn settle_range(&mut self, first: u64, last: u64) -> Vec<EntryKey> {
        let mut settled =
            Vec::with_capacity(last.saturating_sub(first).min(self.unacked_count()) as usize + 1);
        self.unacked.retain_range(first, last, |number, unacked| {
            if unacked.transaction.is_some() {
                return true;
            }
            self.delivered_unacked -=
                u64::from(number <= self.delivered_through || unacked.is_delivered);
            self.buffered_bytes -= unacked.buffered_bytes;
            settled.push(unacked.at);
            false
        });
        if let Some(tally) = &mut self.tally {
            tally.remove(settled.len() as u64);
        }
        settled
    }

    /// Recalls the prefetched delivery `number`, which the application has not received, and
    /// refunds one credit to the consumer.
    ///
    /// Returns `true` if the message was reserved for redelivery to this consumer and the consumer
    /// is still open. The caller must then put the message back in the consumer's `reserved` set.
    pub(crate) fn recall(&mut self, number: u64) -> bool {
        let was_reserved = self
            .unacked
            .get(number)
            .is_some_and(|unacked| unacked.was_reserved);
        self.settle(number);
        self.update_credit(|credit| credit.grant(1));
        was_reserved && !self.is_closed
    }

    /// Records that transaction `id` has acknowledged the deliveries in `first..=last`, and calls
    /// `enlist` for each. Skips those that are in a transaction already.
    pub(crate) fn join_transaction(
        &mut self,
        first: u64,
        last: u64,
        id: &TransactionId,
        mut enlist: impl FnMut(u64, EntryKey),
    ) {
        let id = Arc::new(id.clone());
        self.unacked.update_range(first, last, |number, unacked| {
            if unacked.transaction.is_none() {
                unacked.transaction = Some(Arc::clone(&id));
                enlist(number, unacked.at);
            }
        });
    }

    /// Undoes [`Self::join_transaction`] for delivery `number`.
    pub(crate) fn leave_transaction(&mut self, number: u64) {
        if let Some(unacked) = self.unacked.get_mut(number).expected() {
            unacked.transaction = None;
        }
    }
}

/// Returns the entry `at` if it belongs to `queue`.
fn entry_in(queue: &Queue, at: EntryKey) -> Option<&Entry> {
    queue
        .backlog()
        .get(at.position)
        .filter(|_| at.queue == queue.key())
}
