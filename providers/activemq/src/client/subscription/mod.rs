//! Client-side state of a subscription: unacknowledged messages, credit and local redelivery.
//!
//! ActiveMQ keeps a list of the messages it has dispatched to each consumer, and only accepts acks
//! for a contiguous range of that list. The client mirrors the list in `unacked` so that it can
//! compute valid ranges.
//!
//! Each message has an arrival number and a delivery number. The arrival number is assigned when
//! the message arrives from the broker and never changes. A new delivery number is assigned each
//! time the client delivers or redelivers the message.
//!
//! A postponed message keeps its arrival number, so many of them would starve all later messages.
//! Those that are due therefore become ready one at a time, the longest due first: after each other
//! message, and when there is no other.

mod entry;
mod retries;
mod returned;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use corriere_core::attempts::{Attempts, FailureOutcome};
use corriere_core::dead_letter::Subscriber;
use corriere_core::id::{SessionId, SubscriptionId};
use corriere_core::provider::{
    Cause, Confirmer, DeadLetterHook, Dispatch, RetryChange, RetryRequest, WaitingRetry,
};
use corriere_core::redelivery::RetryScope;
use corriere_core::{Message, RedeliveryPolicy};
use tokio::time::Instant;

use self::entry::UnackedMessage;
use self::retries::Retries;
pub(super) use self::returned::ReturnedMessages;
use super::pull::Pull;
use crate::codec::structures::{ConsumerId, Destination, MessageId};
use crate::number_map::NumberMap;

/// How far a listener's buffer may exceed its prefetch size when many retries are due. Each failure
/// recalls the whole buffer.
const MAX_EXCESS_DELIVERIES: usize = 1_000;

/// The client-side state of a consumer or queue browser.
#[derive(Debug)]
pub(super) struct Subscription {
    pub(super) id: SubscriptionId,
    pub(super) consumer: ConsumerId,
    pub(super) destination: Destination,
    pub(super) selector: Option<Arc<str>>,
    pub(super) session: SessionId,
    pub(super) flow: Flow,
    /// Whether the subscription has a prefetch window. `false` for browsers and zero-prefetch
    /// consumers.
    pub(super) has_window: bool,
    pub(super) subscriber: Subscriber,
    pub(super) dead_letter_hook: Option<DeadLetterHook>,
    redelivery: Redelivery,
    /// The messages that the broker considers unacknowledged, keyed by the order in which they
    /// arrived.
    unacked: NumberMap<UnackedMessage>,
    arrivals: u64,
    /// The arrival numbers of the buffered messages that are ready for delivery.
    ready: BTreeSet<u64>,
    retries: Retries,
    /// Whether the next turn goes to a postponed message, provided that one is due.
    is_postponed_next: bool,
    /// The arrival numbers of the messages for which the client has yet to send a dead letter.
    rejected: Vec<u64>,
    /// Maps the delivery number of each unsettled delivery to its arrival number.
    numbers: NumberMap<u64>,
    last_number: u64,
    /// The number of the last delivery that reached the application.
    delivered_up_to: u64,
    /// The number of unsettled deliveries after `delivered_up_to`.
    prefetched: usize,
    /// The delivery numbers of the postponed messages among the `prefetched` deliveries.
    prefetched_turns: BTreeSet<u64>,
    /// Number of messages that the application has received and the broker still considers
    /// unacknowledged.
    in_progress: usize,
    /// The number of messages that wait for the dead-letter hook.
    exhausted: usize,
    /// The number of messages by which DELIVERED acks have extended the prefetch window on the
    /// broker.
    extended: usize,
    /// Whether more messages have waited than the limits allow, which is logged once.
    has_overflowed: bool,
    /// Whether that is so at present.
    is_full: bool,
    epoch: u32,
    /// The number of redelivery requests sent to a Corriere broker. The broker stamps each dispatch
    /// with its own copy of this number, which lets the client detect stale dispatches.
    broker_epoch: u32,
    is_closed: bool,
    /// Whether the client has sent `RemoveInfo` to close this consumer on the broker.
    pub(super) is_removed: bool,
}

/// The flow control mode of a subscription.
#[derive(Debug)]
pub(super) enum Flow {
    /// A prefetch window, used when the broker is ActiveMQ. See
    /// [`Credit::Window`](corriere_core::provider::Credit::Window).
    Window {
        prefetch: u32,
        extension: Option<u32>,
    },
    /// A consumer that grants credit explicitly. ActiveMQ does not support this, so the client
    /// emulates it by pulling one message at a time.
    Pull(Pull),
    /// A queue browser on ActiveMQ. The client buffers prefetched messages until the application
    /// grants credit for them. `is_finished` is set once the broker has signalled the end of the
    /// browse, and `is_reported` once the client has emitted `Event::BrowseEnded`.
    Browser {
        credit: u32,
        is_finished: bool,
        is_reported: bool,
    },
    /// Flow control is left to a Corriere broker. `drains` holds the pending drain requests, which
    /// the broker completes in order.
    BrokerManaged {
        drains: VecDeque<Confirmer>,
        is_browser: bool,
    },
}

/// Selects whether the client or the broker applies the redelivery policy.
#[derive(Debug)]
pub(super) enum Redelivery {
    Client(RedeliveryPolicy),
    Broker,
}

/// A run of messages that the broker dispatched consecutively, so that one ack can cover them all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AckRange {
    pub(super) first: MessageId,
    pub(super) last: MessageId,
    pub(super) count: usize,
}

/// A message for which the client sends a dead letter.
#[derive(Debug)]
pub(super) struct Rejected {
    pub(super) arrival: u64,
    pub(super) message: Arc<Message>,
    pub(super) failures: u32,
}

/// The result of releasing unacknowledged messages for redelivery.
#[derive(Debug, Default)]
pub(super) struct ReleaseOutcome {
    /// Failed messages that the client keeps for local redelivery.
    pub(super) retained: Vec<AckRange>,
    /// Messages that exceeded the redelivery limit and need a POISON ack.
    pub(super) exhausted: Vec<AckRange>,
    /// The range of messages to release to a Corriere broker for redelivery.
    pub(super) returned: Option<AckRange>,
    /// The times at which the released messages are due for redelivery. The caller must schedule a
    /// timer for each.
    pub(super) due: Vec<Instant>,
}

impl Subscription {
    pub(super) fn new(
        id: SubscriptionId,
        session: SessionId,
        consumer: ConsumerId,
        destination: Destination,
        flow: Flow,
        redelivery: Redelivery,
    ) -> Self {
        Self {
            id,
            consumer,
            destination,
            selector: None,
            session,
            flow,
            has_window: false,
            subscriber: Subscriber::default(),
            dead_letter_hook: None,
            redelivery,
            unacked: NumberMap::default(),
            arrivals: 0,
            ready: BTreeSet::new(),
            retries: Retries::default(),
            is_postponed_next: false,
            rejected: Vec::new(),
            numbers: NumberMap::default(),
            last_number: 0,
            delivered_up_to: 0,
            prefetched: 0,
            prefetched_turns: BTreeSet::new(),
            in_progress: 0,
            exhausted: 0,
            extended: 0,
            has_overflowed: false,
            is_full: false,
            epoch: 0,
            broker_epoch: 0,
            is_closed: false,
            is_removed: false,
        }
    }

    /// Returns whether a dispatch that carries the redelivery counter `epoch` is stale. A dispatch
    /// is stale if a Corriere broker sent it before processing the client's latest redelivery
    /// request. The broker will then send the message again.
    pub(super) fn is_stale(&self, epoch: i32) -> bool {
        self.broker_redelivers() && self.broker_epoch.cast_signed() != epoch
    }

    pub(super) fn is_browser(&self) -> bool {
        matches!(
            self.flow,
            Flow::Browser { .. }
                | Flow::BrokerManaged {
                    is_browser: true,
                    ..
                }
        )
    }

    pub(super) fn broker_redelivers(&self) -> bool {
        matches!(self.redelivery, Redelivery::Broker)
    }

    /// Returns whether the failure count exceeds the client-side redelivery limit.
    pub(super) fn is_exhausted(&self, failures: u32) -> bool {
        matches!(&self.redelivery, Redelivery::Client(policy) if policy.is_exhausted(failures))
    }

    /// Buffers a message received from the broker. `broker_failures` is the broker's count, and
    /// `attempts` also has the failures that only this connection knows.
    /// `is_last_attempt` is ignored unless the broker applies the redelivery policy.
    pub(super) fn push(
        &mut self,
        id: MessageId,
        message: Message,
        broker_failures: u32,
        attempts: Attempts,
        is_last_attempt: bool,
    ) {
        self.arrivals += 1;
        let entry = UnackedMessage::new(id, message, broker_failures, attempts, is_last_attempt);
        self.unacked.insert(self.arrivals, entry);
        self.ready.insert(self.arrivals);
    }

    /// Returns the next delivery, if a message is due and the consumer has credit.
    pub(super) fn next(&mut self, now: impl Fn() -> Instant) -> Option<Dispatch> {
        if self.is_closed || !self.flow.has_credit() || self.is_buffer_full() {
            return None;
        }
        let arrival = self.take_ready(now)?;
        self.prefetched += 1;
        self.flow.use_credit();
        self.last_number += 1;
        let entry = self.unacked.get_mut(arrival)?;
        entry.number = self.last_number;
        entry.not_before = None;
        self.is_postponed_next = entry.postponed_until.is_none() && self.retries.has_turns();
        self.numbers.insert(entry.number, arrival);
        if entry.postponed_until.is_some() {
            self.prefetched_turns.insert(entry.number);
        }

        let is_last_attempt = match &self.redelivery {
            Redelivery::Client(policy) => {
                policy.is_exhausted(entry.attempts.failures().saturating_add(1))
            }
            Redelivery::Broker => entry.is_last_attempt,
        };
        Some(Dispatch {
            subscription: self.id,
            number: entry.number,
            epoch: self.epoch,
            message: Arc::clone(&entry.message),
            delivery_count: entry.attempts.delivery_count(),
            is_last_attempt,
        })
    }

    fn is_buffer_full(&self) -> bool {
        let Flow::Window { prefetch, .. } = self.flow else {
            return false;
        };
        self.is_listener() && self.prefetched >= prefetch as usize + MAX_EXCESS_DELIVERIES
    }

    /// Removes the oldest message that may be delivered, and moves those that it passes to
    /// `retries`.
    fn take_ready(&mut self, now: impl Fn() -> Instant) -> Option<u64> {
        self.retries.end_delays(&now, &mut self.ready);
        if std::mem::take(&mut self.is_postponed_next) {
            self.retries.give_turn(&mut self.ready);
        }
        loop {
            if self.ready.is_empty() && self.has_spare_turn() {
                self.retries.give_turn(&mut self.ready);
            }
            let arrival = *self.ready.first()?;
            let entry = self.unacked.get(arrival)?;
            let delayed_until = entry.not_before.filter(|due| *due > now());
            if delayed_until.is_some() && entry.blocks_consumer {
                return None;
            }
            self.ready.pop_first();
            if let Some(due) = delayed_until {
                let group = if self.is_listener() {
                    entry.message.group_id()
                } else {
                    None
                };
                self.retries.delay(arrival, entry, group, due);
            } else if !self.retries.hold_back(arrival, &entry.message) {
                return Some(arrival);
            }
        }
    }

    /// Returns whether a postponed message may run because no other one is ready.
    fn has_spare_turn(&self) -> bool {
        match &self.flow {
            // The broker may have a message that only a pull would bring.
            Flow::Pull(pull) => pull.has_found_nothing() || self.is_blocked(),
            Flow::Window { prefetch, .. } => self.prefetched < *prefetch as usize,
            Flow::Browser { .. } | Flow::BrokerManaged { .. } => true,
        }
    }

    /// Makes a released or recalled message ready. A postponed one waits for its delay and its turn
    /// instead.
    fn requeue(&mut self, arrival: u64) {
        let Some(entry) = self.unacked.get(arrival) else {
            return;
        };
        match entry.postponed_until {
            Some(due) => {
                let group = if self.is_listener() {
                    entry.message.group_id()
                } else {
                    None
                };
                self.retries.delay(arrival, entry, group, due);
            }
            None => {
                self.retries
                    .end_postponement(arrival, &entry.message, &mut self.ready);
                self.ready.insert(arrival);
            }
        }
    }

    pub(super) fn is_listener(&self) -> bool {
        matches!(&self.redelivery, Redelivery::Client(policy) if policy.scope != RetryScope::Consumer)
    }

    /// Returns whether this is a listener that may return messages whose order matters.
    pub(super) fn needs_handover(&self) -> bool {
        let Redelivery::Client(policy) = &self.redelivery else {
            return false;
        };
        if !self.is_listener() {
            return false;
        }

        match &self.flow {
            // ActiveMQ dispatches synchronously to a consumer that pulls, so a needless handover
            // would make the close wait for a part of the backlog.
            Flow::Pull(pull) if !pull.expects_dispatch() => {
                self.unacked.iter().any(|(_, entry)| {
                    policy.scope != RetryScope::Group || entry.message.group_id().is_some()
                })
            }
            // The listener's first grouped message may be in transit.
            _ => true,
        }
    }

    /// Returns the number of messages that wait for a retry, and must not use up a listener's
    /// window. That includes the postponed ones in the prefetch buffer, which could otherwise fill
    /// the window for as long as they keep coming due.
    pub(super) fn waiting(&self) -> usize {
        let waiting = self.retries.count() + self.prefetched_turns.len();
        if self.is_listener() && !self.retries.is_full() {
            waiting
        } else {
            0
        }
    }

    /// Returns whether a listener's retries have used up their memory, if that has changed since
    /// the last call.
    pub(super) fn take_overflow_change(&mut self) -> Option<bool> {
        let is_full = self.retries.is_full() && self.is_listener();
        if is_full && !std::mem::replace(&mut self.has_overflowed, true) {
            tracing::warn!(
                destination = ?self.destination,
                waiting = self.retries.count(),
                "too many messages wait for retries in this process; the others now wait behind them"
            );
        }
        (std::mem::replace(&mut self.is_full, is_full) != is_full).then_some(is_full)
    }

    fn is_non_blocking(&self) -> bool {
        matches!(&self.redelivery, Redelivery::Client(policy) if policy.non_blocking)
    }

    pub(super) fn has_delivered_all(&self) -> bool {
        self.ready.is_empty()
    }

    /// Returns whether new messages must wait behind an undelivered message to preserve order, or
    /// because too many wait already.
    pub(super) fn is_blocked(&self) -> bool {
        if self.is_listener() {
            return !self.ready.is_empty() || self.retries.is_full();
        }
        !self.is_non_blocking() && !self.ready.is_empty()
    }

    /// Marks all deliveries up to `number` as received by the application. Returns the number of
    /// newly marked deliveries.
    pub(super) fn mark_delivered(&mut self, number: u64) -> usize {
        let number = number.min(self.last_number);
        if number <= self.delivered_up_to {
            return 0;
        }
        let mut count = 0;
        for (_, arrival) in self.numbers.range(self.delivered_up_to + 1..=number) {
            if let Some(entry) = self.unacked.get_mut(*arrival) {
                entry.was_delivered = true;
                entry.is_spared = false;
            }
            count += 1;
        }

        self.delivered_up_to = number;
        self.in_progress += count;
        self.prefetched = self.prefetched.saturating_sub(count);
        while self
            .prefetched_turns
            .first()
            .is_some_and(|first| *first <= number)
        {
            self.prefetched_turns.pop_first();
        }
        count
    }

    /// Extends the prefetch window if needed. Returns the message id and message count to send in a
    /// DELIVERED ack, or `None` if the window is unchanged.
    pub(super) fn extend_window(&mut self) -> Option<(MessageId, usize)> {
        let Flow::Window {
            prefetch,
            extension,
        } = self.flow
        else {
            return None;
        };

        let bound = extension.map_or(usize::MAX, |bound| {
            usize::try_from(bound).unwrap_or(usize::MAX)
        });
        let needed = self.in_progress.min(bound) + self.waiting() + self.exhausted;
        let missing = needed.saturating_sub(self.extended);
        // Extend the window only by at least half the prefetch at a time, as ActiveMQ's client
        // does.
        let is_due = missing > 0
            && missing.saturating_mul(2) >= usize::try_from(prefetch).unwrap_or(usize::MAX);
        if !is_due {
            return None;
        }

        let oldest = || {
            self.unacked
                .iter()
                .next()
                .map(|(_, entry)| entry.id.clone())
        };
        let last = self.last_in_progress().or_else(oldest)?;
        self.extended += missing;
        Some((last, missing))
    }

    /// Returns the last unsettled message that reached the application.
    pub(super) fn last_in_progress(&self) -> Option<MessageId> {
        let (_, arrival) = self.numbers.range(0..=self.delivered_up_to).next_back()?;
        self.unacked.get(*arrival).map(|entry| entry.id.clone())
    }

    /// Stops tracking the deliveries `first..=last`, which the application has acknowledged outside
    /// a transaction. Returns the ack ranges to send to the broker.
    pub(super) fn settle(&mut self, first: u64, last: u64) -> Vec<AckRange> {
        let arrivals = self.take_numbers(first, last);
        self.untrack(&arrivals)
    }

    /// Gives up on the deliveries `first..=last`. Returns the ranges for the broker to dead-letter.
    pub(super) fn poison(&mut self, first: u64, last: u64, cause: &Cause) -> Vec<AckRange> {
        let arrivals = self.take_numbers(first, last);
        for arrival in &arrivals {
            if let Some(entry) = self.unacked.get_mut(*arrival) {
                entry.attempts.count_failure();
            }
        }
        self.give_up(arrivals, cause)
    }

    /// Returns the ranges for the broker to dead-letter. The other messages wait for
    /// [`Self::take_rejected`].
    fn give_up(&mut self, arrivals: Vec<u64>, cause: &Cause) -> Vec<AckRange> {
        // A Corriere broker logs its dead letters itself.
        if !cause.is_logged && !self.broker_redelivers() {
            for entry in arrivals
                .iter()
                .filter_map(|arrival| self.unacked.get(*arrival))
            {
                self.log_dead_letter(&entry.message, &cause.text);
            }
        }

        let is_own = |arrival: &u64| {
            self.unacked
                .get(*arrival)
                .is_some_and(|it| self.sends_letter_of(&it.message))
        };
        let (own, others): (Vec<_>, Vec<_>) = arrivals.into_iter().partition(is_own);
        self.in_progress += own.len();
        self.rejected.extend(own);
        self.untrack(&others)
    }

    fn log_dead_letter(&self, message: &Message, cause: &str) {
        let action = if message.headers().is_persistent() {
            "dead-lettering a message"
        } else {
            "rejecting a message; the broker may drop it, because it is non-persistent"
        };
        tracing::warn!(
            listener = self.listener(),
            destination = &*self.destination.physical_name,
            message_id = message.headers().jms_message_id(),
            cause,
            "{action}"
        );
    }

    /// Returns whether the client would send the dead letter of `message` itself, to the consumer's
    /// own queue.
    fn sends_letter_of(&self, message: &Message) -> bool {
        matches!(&self.redelivery, Redelivery::Client(policy) if policy.dead_letter_queue.is_some())
            && message.headers().is_persistent()
    }

    /// Keeps a message that has arrived without attempts left, and returns its arrival number.
    pub(super) fn push_exhausted(&mut self, id: MessageId, message: Message, failures: u32) -> u64 {
        self.push(id, message, failures, Attempts::new(failures), false);
        self.ready.remove(&self.arrivals);
        self.exhausted += 1;
        self.arrivals
    }

    /// Like [`Self::give_up`], for a message from [`Self::push_exhausted`].
    pub(super) fn give_up_exhausted(&mut self, arrival: u64, cause: &Cause) -> Vec<AckRange> {
        self.exhausted = self.exhausted.saturating_sub(1);
        self.give_up(vec![arrival], cause)
    }

    /// Returns the completed `cause`, and the messages that need a letter. They stay unacknowledged
    /// until [`Self::finish_rejected`].
    pub(super) fn take_rejected(&mut self, cause: &Cause) -> Option<(Cause, Vec<Rejected>)> {
        let Redelivery::Client(policy) = &self.redelivery else {
            return None;
        };
        let describe = |arrival| {
            let entry = self.unacked.get(arrival)?;
            Some(Rejected {
                arrival,
                message: Arc::clone(&entry.message),
                failures: entry.attempts.failures(),
            })
        };
        let rejected: Vec<_> = self.rejected.drain(..).filter_map(describe).collect();
        (!rejected.is_empty()).then(|| (policy.attribute(cause), rejected))
    }

    /// Returns the listener that the consumer belongs to, unless the broker knows it itself.
    pub(super) fn listener(&self) -> Option<&str> {
        let Redelivery::Client(policy) = &self.redelivery else {
            return None;
        };
        policy.listener.as_deref()
    }

    /// Returns the service of [`Self::listener`], if its dead letters must name the service.
    pub(super) fn service(&self) -> Option<&str> {
        let Redelivery::Client(policy) = &self.redelivery else {
            return None;
        };
        policy.service.as_deref()
    }

    /// Stops tracking a message whose letter has an outcome, and returns its ack range.
    pub(super) fn finish_rejected(&mut self, arrival: u64) -> Vec<AckRange> {
        self.in_progress = self.in_progress.saturating_sub(1);
        self.untrack(&[arrival])
    }

    /// Stops tracking the deliveries `first..=last`, which never reached the application. Returns
    /// the ack ranges to send to the broker. Unlike `settle`, this does not mark earlier deliveries
    /// as received by the application.
    pub(super) fn skip(&mut self, first: u64, last: u64) -> Vec<AckRange> {
        let arrivals = self.remove_numbers(first, last);
        self.untrack(&arrivals)
    }

    /// Records that the deliveries `first..=last` were acknowledged in a transaction. Returns the
    /// ack ranges to send to the broker, and the messages' arrival numbers (their keys in
    /// `unacked`). When the transaction ends, pass the arrival numbers to
    /// [`Subscription::on_commit`] or [`Subscription::on_rollback`].
    pub(super) fn settle_in_transaction(
        &mut self,
        first: u64,
        last: u64,
    ) -> (Vec<AckRange>, Vec<u64>) {
        let arrivals = self.take_numbers(first, last);
        // The messages occupy the broker's window until the transaction ends.
        self.in_progress += arrivals.len();
        (self.ranges(&arrivals), arrivals)
    }

    pub(super) fn on_commit(&mut self, arrivals: &[u64]) {
        self.in_progress = self.in_progress.saturating_sub(arrivals.len());
        self.untrack(arrivals);
    }

    pub(super) fn on_rollback(&mut self, arrivals: &[u64]) {
        self.extended = self.extended.saturating_sub(arrivals.len());
        let restored = arrivals
            .iter()
            .filter_map(|arrival| Some((self.unacked.get(*arrival)?.number, *arrival)));
        self.numbers.insert_all(restored);
    }

    /// Releases failed deliveries for redelivery. Prefetched deliveries that have not reached the
    /// application are requeued too, unless the consumer has kept them.
    pub(super) fn release(
        &mut self,
        first: u64,
        last: u64,
        delay: Option<Duration>,
        cause: &Cause,
        now: Instant,
    ) -> ReleaseOutcome {
        if cause.keeps_prefetch {
            let failed = self.take_numbers(first, last);
            return ReleaseOutcome {
                returned: self.return_to_broker(&failed),
                ..ReleaseOutcome::default()
            };
        }

        // Advance the epoch even if the range is empty, because the caller has already advanced its
        // own.
        self.epoch = self.epoch.wrapping_add(1);
        let failed = self.take_numbers(first, last);
        let unseen = self.remove_numbers(self.delivered_up_to + 1, u64::MAX);
        let mut released = ReleaseOutcome::default();
        if !self.is_closed {
            for arrival in unseen {
                self.requeue(arrival);
            }
        }

        // The recalled messages have not run, so their turns do not count.
        self.retries.end_delays(|| now, &mut self.ready);
        let first = failed
            .first()
            .and_then(|arrival| self.unacked.get(*arrival));
        self.is_postponed_next =
            first.is_some_and(|entry| entry.postponed_until.is_none()) && self.retries.has_turns();
        let Redelivery::Client(policy) = &self.redelivery else {
            released.returned = self.release_to_broker(&failed);
            return released;
        };

        let mut retained = Vec::new();
        let mut exhausted = Vec::new();
        for &arrival in &failed {
            let Some(entry) = self.unacked.get_mut(arrival) else {
                continue;
            };
            match entry.fail(policy, delay, cause, now) {
                FailureOutcome::Exhausted => exhausted.push(arrival),
                FailureOutcome::Counted(_) => retained.push(arrival),
                FailureOutcome::NotCounted(_) => {}
            }
            released.due.extend(entry.not_before);
        }

        if !self.is_closed {
            for arrival in failed {
                self.requeue(arrival);
            }
        }

        for arrival in &exhausted {
            self.ready.remove(arrival);
        }
        released.retained = self.ranges(&retained);
        released.exhausted = self.give_up(exhausted, cause);
        released
    }

    /// Discards the local copies of the `failed` messages and of all buffered messages, because the
    /// broker will dispatch them again. Returns the range of message ids that covers the failed
    /// messages, for use in an ack.
    fn release_to_broker(&mut self, failed: &[u64]) -> Option<AckRange> {
        let range = self.return_to_broker(failed)?;
        self.broker_epoch = self.broker_epoch.wrapping_add(1);
        let ready: Vec<u64> = std::mem::take(&mut self.ready).into_iter().collect();
        self.untrack(&ready);
        Some(range)
    }

    /// Discards the local copies of the `failed` messages, and returns their range.
    fn return_to_broker(&mut self, failed: &[u64]) -> Option<AckRange> {
        let id_of = |arrival: &u64| self.unacked.get(*arrival).map(|entry| entry.id.clone());
        let first = failed.first().and_then(id_of)?;
        let last = failed.last().and_then(id_of)?;
        self.untrack(failed);
        Some(AckRange {
            first,
            last,
            count: failed.len(),
        })
    }

    /// Returns the delayed messages that `request` selects, and applies its change to them. Also
    /// returns the ranges to acknowledge, or for the broker to dead-letter.
    pub(super) fn waiting_retries(
        &mut self,
        request: &RetryRequest,
        now: Instant,
    ) -> (Vec<WaitingRetry>, Vec<AckRange>) {
        let mut retries = Vec::new();
        let mut arrivals = Vec::new();
        for (arrival, entry) in self.unacked.iter() {
            if let Some(due) = entry.not_before
                && due > now
                && entry.last_error.is_some()
                && request.selects(&entry.message)
            {
                retries.push(WaitingRetry {
                    message: Arc::clone(&entry.message),
                    failures: entry.attempts.failures(),
                    last_error: entry.last_error.clone(),
                    delay: due - now,
                });
                arrivals.push(arrival);
            }
        }
        let Some(change) = &request.change else {
            return (retries, Vec::new());
        };

        for &arrival in &arrivals {
            self.end_delay(arrival, now);
            if !matches!(change, RetryChange::RunNow) {
                self.ready.remove(&arrival);
            }
        }

        let ranges = match change {
            RetryChange::RunNow => Vec::new(),
            RetryChange::Delete => self.untrack(&arrivals),
            RetryChange::DeadLetter(cause) => self.give_up(arrivals, cause),
        };
        (retries, ranges)
    }

    /// Makes a delayed message ready.
    fn end_delay(&mut self, arrival: u64, now: Instant) {
        let Some(entry) = self.unacked.get_mut(arrival) else {
            return;
        };
        let Some(due) = entry.not_before.take() else {
            return;
        };
        if let Some(postponed_until) = &mut entry.postponed_until {
            *postponed_until = now;
        }
        self.retries.end_delay(due, arrival, &mut self.ready);
    }

    /// Closes the subscription and discards prefetched messages that have not reached the
    /// application.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
        self.ready.clear();
        self.retries = Retries::default();
        self.remove_numbers(self.delivered_up_to + 1, u64::MAX);
    }

    pub(super) fn is_open(&self) -> bool {
        !self.is_closed
    }

    /// Returns whether the subscription is closed and has no deliveries left to settle.
    pub(super) fn is_done(&self) -> bool {
        self.is_closed && self.in_progress == 0 && self.exhausted == 0
    }

    /// Returns the broker sequence id of the last message that the application has received but not
    /// acknowledged. Returns -1 if there is no such message.
    pub(super) fn last_delivered(&self) -> i64 {
        let last = if self.is_listener() {
            // ActiveMQ counts an attempt for every message up to this one. So the report ends
            // before the first message that has used none, even if a later message has failed.
            self.unacked
                .iter()
                .take_while(|(_, entry)| entry.was_delivered && !entry.is_spared)
                .last()
        } else {
            self.unacked.iter().rfind(|(_, entry)| entry.was_delivered)
        };
        last.map_or(-1, |(_, entry)| entry.id.broker_sequence_id)
    }

    /// Removes and returns all pending drain requests, so that the caller can complete them with an
    /// error.
    pub(super) fn take_drains(&mut self) -> Vec<Confirmer> {
        match &mut self.flow {
            Flow::Pull(pull) => pull.close(),
            Flow::BrokerManaged { drains, .. } => std::mem::take(drains).into(),
            Flow::Window { .. } | Flow::Browser { .. } => Vec::new(),
        }
    }

    fn take_numbers(&mut self, first: u64, last: u64) -> Vec<u64> {
        self.mark_delivered(last);
        self.remove_numbers(first, last)
    }

    fn remove_numbers(&mut self, first: u64, last: u64) -> Vec<u64> {
        let mut arrivals = Vec::new();
        self.numbers.remove_where(first..=last, |number, arrival| {
            arrivals.push(*arrival);
            if number <= self.delivered_up_to {
                self.in_progress = self.in_progress.saturating_sub(1);
            } else {
                self.prefetched = self.prefetched.saturating_sub(1);
                self.prefetched_turns.remove(&number);
            }
            true
        });
        arrivals.sort_unstable();
        arrivals
    }

    /// Stops tracking the messages with the given arrival numbers, and returns the ack ranges that
    /// cover them.
    fn untrack(&mut self, arrivals: &[u64]) -> Vec<AckRange> {
        let ranges = self.ranges(arrivals);
        if self.retries.holds_groups() {
            for &arrival in arrivals {
                if let Some(entry) = self.unacked.get(arrival) {
                    self.retries
                        .end_postponement(arrival, &entry.message, &mut self.ready);
                }
            }
        }
        for run in arrivals.chunk_by(|a, b| a + 1 == *b) {
            self.unacked
                .remove_where(run[0]..=run[run.len() - 1], |_, _| true);
        }
        self.extended = self.extended.saturating_sub(arrivals.len());
        ranges
    }

    /// Groups the messages with the given arrival numbers into ack ranges. A range never spans an
    /// unacknowledged message that is not in `arrivals`.
    fn ranges(&self, arrivals: &[u64]) -> Vec<AckRange> {
        let is_next = |a: &u64, b: &u64| {
            a + 1 == *b || (a < b && self.unacked.range(a + 1..=b - 1).next().is_none())
        };
        let id_of = |arrival: Option<&u64>| Some(self.unacked.get(*arrival?)?.id.clone());
        let to_range = |run: &[u64]| {
            Some(AckRange {
                first: id_of(run.first())?,
                last: id_of(run.last())?,
                count: run.len(),
            })
        };
        arrivals.chunk_by(is_next).filter_map(to_range).collect()
    }
}

impl Flow {
    fn has_credit(&self) -> bool {
        match self {
            Self::Window { .. } | Self::BrokerManaged { .. } => true,
            Self::Pull(pull) => pull.has_credit(),
            Self::Browser { credit, .. } => *credit > 0,
        }
    }

    fn use_credit(&mut self) {
        match self {
            Self::Window { .. } | Self::BrokerManaged { .. } => {}
            Self::Pull(pull) => pull.use_credit(),
            Self::Browser { credit, .. } => *credit = credit.saturating_sub(1),
        }
    }
}

#[cfg(test)]
mod tests;
