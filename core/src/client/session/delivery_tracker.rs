//! Tracks and settles the messages that a session has delivered to the application.
//!
//! `receive` is cancel safe because there is no await point between taking a message from the
//! prefetch buffer and returning the message.
//!
//! Before the application sees a redelivered message, the client sends `MarkDelivered` so that the
//! provider records the delivery attempt. The client skips this step for a first delivery. If a
//! first delivery crashes the application, the broker flags the message as redelivered. Every later
//! attempt is then recorded, so a poison message still reaches the redelivery limit.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::super::buffer::{Buffer, CloseReason};
use super::ack_policy::{AckBatching, AckPolicy, FlushPoint};
use super::adaptive_prefetch::AdaptivePrefetch;
use super::flush_timer::FlushTimer;
use super::number_set::NumberSet;
use super::receiver::DispatchFilter;
use super::{SessionInner, SessionState};
use crate::id::{SubscriptionId, TransactionId};
use crate::internal::ClockInternals;
use crate::provider::{
    Ack, AckKind, Command, Dispatch, PREFETCH_REPORT_BYTES, ProviderError, Receipt,
};

/// The delivery and acknowledgement state of one consumer.
#[derive(Debug)]
pub(super) struct DeliveryTracker {
    pub(super) buffer: Arc<Buffer>,
    policy: AckPolicy,
    limits: Limits,
    pub(super) is_open: bool,
    /// Delivery number of the last message passed to the application, or 0 if there was none.
    last_delivered: u64,
    pub(super) unsettled: NumberSet,
    /// The delivery whose ack the session's owner holds back while the handler is running. It is
    /// not in `unsettled`, so that the handler cannot settle it again. No ack can cover it, because
    /// it is the latest delivery.
    pub(super) held_ack: Option<u64>,
    /// Number of messages passed to the application since the last `MarkDelivered` command.
    unreported: u64,
    /// Running total of the bytes passed to the application.
    ///
    /// When the total reaches `PREFETCH_REPORT_BYTES`, a `MarkDelivered` command is due and the
    /// total is reset. Acknowledging the latest delivery also resets the total.
    unreported_bytes: u64,
    /// The delivery numbers of the messages whose acks are batched and have not been sent to the
    /// broker yet.
    pub(super) batched: NumberSet,
    /// Whether the consumer has received a redelivered message. While this flag is set, acks are
    /// flushed immediately instead of being batched.
    pub(super) has_redelivered: bool,
    /// See [`OwnedSession::set_has_earlier`](super::OwnedSession::set_has_earlier).
    pub(super) has_earlier: bool,
    /// The deadline of the ack batch, if the batch has a timeout. An ack at or after this time
    /// flushes the batch.
    pub(super) flush_by: Option<Instant>,
    /// The time of the latest ack, if the listener has not suspended since then.
    ///
    /// The next receive reuses this time instead of reading the clock again.
    pub(super) acked_at: Option<Instant>,
    /// The timer that flushes batched acks, if `jms.optimizedAckScheduledAckInterval` applies.
    pub(super) timer: Option<FlushTimer>,
    /// The receipt of the `MarkDelivered` command for the latest redelivered message.
    attempt: Option<Receipt>,
    pub(super) adaptive_prefetch: Option<AdaptivePrefetch>,
}

/// The limits that result from a consumer's ack policy at a particular prefetch size.
#[derive(Clone, Copy, Debug)]
struct Limits {
    prefetch: u32,
    batching: AckBatching,
    report_threshold: Option<u64>,
}

impl Limits {
    fn new(policy: AckPolicy, prefetch: u32) -> Self {
        Self {
            prefetch,
            batching: policy.batching(prefetch),
            report_threshold: policy.report_threshold(prefetch),
        }
    }
}

impl DeliveryTracker {
    pub(super) fn new(buffer: Arc<Buffer>, policy: AckPolicy, now: Instant) -> Self {
        let limits = Limits::new(policy, buffer.prefetch());
        Self {
            limits,
            buffer,
            policy,
            is_open: true,
            last_delivered: 0,
            unsettled: NumberSet::default(),
            held_ack: None,
            unreported: 0,
            unreported_bytes: 0,
            batched: NumberSet::default(),
            has_redelivered: false,
            has_earlier: false,
            flush_by: limits.batching.deadline(now),
            acked_at: None,
            timer: None,
            attempt: None,
            adaptive_prefetch: None,
        }
    }

    #[inline]
    pub(super) fn batching(&self) -> &AckBatching {
        &self.limits.batching
    }

    /// Recomputes the limits if the prefetch size has changed. The provider can change the size at
    /// any time.
    #[inline]
    pub(super) fn update_limits(&mut self) {
        let prefetch = self.buffer.prefetch();
        if prefetch != self.limits.prefetch {
            self.limits = Limits::new(self.policy, prefetch);
        }
    }

    /// Returns whether `DupsOk` or `jms.optimizeAcknowledge` applies.
    pub(super) fn is_lazy(&self) -> bool {
        self.is_open && self.batching().flush_point != FlushPoint::Suspension
    }

    /// Returns `false` once the application or the broker has closed the consumer.
    pub(super) fn is_receiving(&self) -> bool {
        self.buffer.close_reason().is_none()
    }

    /// Returns `true` if the prefetch buffer is empty.
    pub(super) fn is_idle(&self) -> bool {
        self.buffer.len() == 0
    }

    /// Records that delivery `number` was acknowledged.
    ///
    /// An ack tells the provider that the application has also received all earlier messages.
    /// Acknowledging the latest delivery therefore resets the counters that trigger the next
    /// `MarkDelivered` command.
    pub(super) fn on_acknowledged(&mut self, number: u64) {
        if number == self.last_delivered {
            self.unreported = 0;
            self.unreported_bytes = 0;
        }
    }

    /// Makes a waiting receive look at the buffered messages again.
    pub(super) fn wake_receivers(&self) {
        if !self.is_idle() {
            self.buffer.wake_all();
        }
    }

    pub(super) fn stop_delivery(&self) {
        self.buffer.close(CloseReason::Closed);
    }

    /// Records that a message was passed to the application.
    ///
    /// Returns `true` if the caller must send `MarkDelivered` now, to persist the delivery count or
    /// extend the prefetch window.
    fn record_delivery(&mut self, dispatch: &Dispatch, bytes: usize) -> bool {
        self.last_delivered = dispatch.number;
        self.unreported += 1;
        self.unreported_bytes += bytes as u64;
        let is_redelivered = dispatch.delivery_count > 1;
        self.has_redelivered |= is_redelivered;

        let is_due = is_redelivered
            || self.is_report_due()
            || (self.unreported_bytes >= PREFETCH_REPORT_BYTES && !self.has_earlier);
        if is_due {
            self.unreported = 0;
        }
        is_due
    }

    fn is_report_due(&self) -> bool {
        self.limits
            .report_threshold
            .is_some_and(|threshold| self.unreported >= threshold)
            && !self.has_earlier
    }
}

impl SessionInner {
    /// Takes the next unexpired delivery from the buffer, acknowledging it if `auto_ack` is set.
    ///
    /// Also returns the number of expired and revoked messages skipped.
    pub(super) fn deliver_next(
        &self,
        subscription: SubscriptionId,
        buffer: &Buffer,
        auto_ack: bool,
        accepts: Option<&DispatchFilter<'_>>,
    ) -> Result<(Option<Dispatch>, usize), CloseReason> {
        // Hold the session lock so that a rollback finds the delivery in either the buffer or the
        // tracker.
        let mut state = self.state.lock();
        let SessionState {
            subscriptions,
            unsettled,
            ..
        } = &mut *state;
        let Some(tracker) = subscriptions.get_mut(&subscription) else {
            return Err(CloseReason::Closed);
        };
        if !self.is_open() {
            return Err(CloseReason::Closed);
        }

        self.replenish_credit(subscription, tracker);
        let mut skipped = 0;
        let dispatch = loop {
            let is_wanted = |next: &Dispatch| {
                (next.delivery_count <= 1 || !tracker.has_earlier)
                    && accepts.is_none_or(|accepts| accepts(next))
            };
            let Some(dispatch) = buffer.pop(is_wanted)? else {
                self.flush_on_idle(subscription, tracker);
                self.adapt_prefetch(subscription, tracker, None);
                return Ok((None, skipped));
            };

            let expiration = dispatch.message.headers().expiration;
            let kind = if buffer.is_revoked(dispatch.number) {
                AckKind::Unmatched
            } else if expiration
                .is_some_and(|expiration| expiration <= self.connection.clock().now())
            {
                AckKind::Expired
            } else {
                break dispatch;
            };

            skipped += 1;
            self.flush_batch(subscription, tracker);
            drop(self.acknowledge(subscription, dispatch.number, dispatch.number, kind, None));
        };

        let bytes = dispatch.message.size();
        self.adapt_prefetch(subscription, tracker, Some(bytes));
        let number = dispatch.number;
        let is_redelivered = dispatch.delivery_count > 1;
        if is_redelivered {
            // Flush first, because `MarkDelivered` is cumulative. Otherwise, a crash would also
            // count as a failed attempt for the messages whose acks are batched.
            self.flush_batch(subscription, tracker);
        }

        if auto_ack && !tracker.is_lazy() {
            // Request a response, although nobody awaits it. The broker may delay storing an ack
            // that needs no response.
            tracker.last_delivered = number;
            drop(self.acknowledge(subscription, number, number, AckKind::Standard, None));
            return Ok((Some(dispatch), skipped));
        }

        let is_due = tracker.record_delivery(&dispatch, bytes);
        if tracker.unreported_bytes >= PREFETCH_REPORT_BYTES {
            // The broker keeps a message until its ack arrives. Flush now, because large messages
            // with batched acks could otherwise fill the broker's memory.
            tracker.unreported_bytes = 0;
            self.flush_batch(subscription, tracker);
        }

        if auto_ack {
            tracker.batched.insert(number);
        } else {
            tracker.unsettled.insert(number);
            unsettled.insert(subscription.0);
        }

        let flushed = auto_ack && self.flush_if_due(subscription, tracker);
        if is_due && !flushed {
            let mark = Command::MarkDelivered {
                subscription,
                number,
            };
            if is_redelivered {
                tracker.attempt = Some(self.connection.submit(mark));
            } else {
                self.connection.submit_oneway(mark);
            }
        }

        Ok((Some(dispatch), skipped))
    }

    /// Takes the receipt of the `MarkDelivered` command for the consumer's latest redelivered
    /// message.
    ///
    /// The receipt completes when the provider has recorded the delivery attempt.
    pub(in crate::client) fn take_attempt(&self, subscription: SubscriptionId) -> Option<Receipt> {
        self.state
            .lock()
            .subscriptions
            .get_mut(&subscription)?
            .attempt
            .take()
    }

    #[inline]
    pub(super) fn adapt_prefetch(
        &self,
        subscription: SubscriptionId,
        tracker: &mut DeliveryTracker,
        bytes: Option<usize>,
    ) {
        let Some(adaptive) = &mut tracker.adaptive_prefetch else {
            return;
        };
        let now = tracker
            .acked_at
            .take()
            .unwrap_or_else(|| self.connection.clock().instant());
        if let Some(prefetch) = adaptive.on_request(now, bytes, tracker.buffer.prefetch()) {
            drop(self.resize_window(subscription, tracker, prefetch));
        }
    }

    /// Frees space in the prefetch window so that the provider can keep dispatching.
    ///
    /// Sends `MarkDelivered` if the application has received enough messages since the previous
    /// `MarkDelivered`. Flushes the ack batch if it is full.
    #[inline]
    pub(super) fn replenish_credit(
        &self,
        subscription: SubscriptionId,
        tracker: &mut DeliveryTracker,
    ) {
        tracker.update_limits();
        if tracker.is_report_due() {
            tracker.unreported = 0;
            self.connection.submit_oneway(Command::MarkDelivered {
                subscription,
                number: tracker.last_delivered,
            });
        }
        self.flush_if_full(subscription, tracker);
    }

    /// Returns `true` if the application has received delivery `number` but has not settled it yet.
    pub(in crate::client) fn is_unsettled(
        &self,
        subscription: SubscriptionId,
        number: u64,
    ) -> bool {
        self.state
            .lock()
            .subscriptions
            .get(&subscription)
            .is_some_and(|tracker| tracker.unsettled.contains(number))
    }

    /// Clears the prefetch buffer.
    ///
    /// Call this before releasing messages for redelivery, because a release also makes the
    /// provider requeue all prefetched messages. `last` is the highest delivery number being
    /// released.
    pub(super) fn recall(
        &self,
        subscription: SubscriptionId,
        tracker: &mut DeliveryTracker,
        last: u64,
    ) {
        tracker.buffer.recall();
        if let Some(adaptive) = &mut tracker.adaptive_prefetch {
            adaptive.on_release();
        }
        self.redelivery_requests.fetch_add(1, Ordering::Relaxed);
        if std::mem::take(&mut tracker.unreported) > 0
            && tracker.is_open
            && last < tracker.last_delivered
        {
            // The application has also received deliveries after `last`. Report them, or the
            // provider would mistake them for prefetched messages and requeue them too.
            let number = tracker.last_delivered;
            self.connection.submit_oneway(Command::MarkDelivered {
                subscription,
                number,
            });
        }
    }

    pub(super) fn acknowledge(
        &self,
        subscription: SubscriptionId,
        first: u64,
        last: u64,
        kind: AckKind,
        transaction: Option<TransactionId>,
    ) -> Receipt {
        self.connection.submit(Command::Acknowledge(Ack {
            subscription,
            first,
            last,
            kind,
            transaction,
        }))
    }

    /// Settles one delivery by sending an ack of the given kind. Returns `None` if the delivery is
    /// already settled.
    pub(in crate::client) fn settle_one(
        &self,
        subscription: SubscriptionId,
        number: u64,
        kind: AckKind,
    ) -> Option<Receipt> {
        self.settle_one_locked(&mut self.state.lock(), subscription, number, kind)
    }

    pub(super) fn settle_one_locked(
        &self,
        state: &mut SessionState,
        subscription: SubscriptionId,
        number: u64,
        kind: AckKind,
    ) -> Option<Receipt> {
        let tracker = state.subscriptions.get_mut(&subscription)?;
        if !tracker.unsettled.contains(number) {
            return None;
        }

        // Flush while the delivery still counts as unsettled. Otherwise, a range of batched acks
        // could cover it.
        self.flush_batch(subscription, tracker);
        tracker.unsettled.remove(number);
        tracker.has_redelivered &= !tracker.unsettled.is_empty();
        if kind.recalls_prefetch() {
            self.recall(subscription, tracker, number);
        } else if let AckKind::Redelivered { .. } = kind
            && let Some(adaptive) = &mut tracker.adaptive_prefetch
        {
            adaptive.on_release();
        }

        let receipt = self.acknowledge(subscription, number, number, kind, None);
        remove_if_settled(state, subscription);
        Some(receipt)
    }

    /// Settles all of the session's unsettled deliveries by sending acks of the given kind.
    pub(in crate::client) fn settle_all(
        &self,
        kind: &AckKind,
        transaction: Option<&TransactionId>,
    ) -> Vec<Receipt> {
        self.settle_ranges(&mut self.state.lock(), kind, transaction)
            .0
    }

    pub(super) fn settle_ranges(
        &self,
        state: &mut SessionState,
        kind: &AckKind,
        transaction: Option<&TransactionId>,
    ) -> (Vec<Receipt>, Vec<(SubscriptionId, u64, u64)>) {
        let subscriptions = std::mem::take(&mut state.unsettled);
        self.settle_ranges_of(
            state,
            subscriptions.ranges().flatten().map(SubscriptionId),
            kind,
            transaction,
        )
    }

    fn settle_ranges_of(
        &self,
        state: &mut SessionState,
        subscriptions: impl IntoIterator<Item = SubscriptionId>,
        kind: &AckKind,
        transaction: Option<&TransactionId>,
    ) -> (Vec<Receipt>, Vec<(SubscriptionId, u64, u64)>) {
        let mut receipts = Vec::new();
        let mut ranges = Vec::new();

        for subscription in subscriptions {
            let Some(tracker) = state.subscriptions.get_mut(&subscription) else {
                continue;
            };
            receipts.extend(self.flush_with_receipts(subscription, tracker));
            let numbers = std::mem::take(&mut tracker.unsettled);
            if let Some((first, last)) = numbers.bounds() {
                if matches!(kind, AckKind::Redelivered { .. }) {
                    self.recall(subscription, tracker, last);
                }
                // The ack implies that these messages were delivered.
                tracker.unreported = 0;
                receipts.push(self.acknowledge(
                    subscription,
                    first,
                    last,
                    kind.clone(),
                    transaction.cloned(),
                ));
                ranges.push((subscription, first, last));
            }

            // Keep the tracker during a commit. If the commit fails, the tracker is needed to
            // discard the prefetched messages.
            if transaction.is_none() {
                remove_if_settled(state, subscription);
            }
        }

        (receipts, ranges)
    }

    /// Acknowledges all unsettled deliveries of one consumer.
    pub(in crate::client) fn acknowledge_consumer(
        &self,
        subscription: SubscriptionId,
    ) -> Vec<Receipt> {
        let state = &mut *self.state.lock();
        self.settle_ranges_of(state, [subscription], &AckKind::Standard, None)
            .0
    }

    pub(in crate::client) fn set_prefetch(
        &self,
        subscription: SubscriptionId,
        prefetch: u32,
    ) -> Receipt {
        let state = &mut *self.state.lock();
        let Some(tracker) = state.subscriptions.get_mut(&subscription) else {
            return Receipt::ready(Err(ProviderError::NotFound {
                resource: format!("{subscription:?}"),
            }));
        };
        tracker.adaptive_prefetch = None;
        self.resize_window(subscription, tracker, prefetch)
    }

    fn resize_window(
        &self,
        subscription: SubscriptionId,
        tracker: &mut DeliveryTracker,
        prefetch: u32,
    ) -> Receipt {
        tracker.buffer.override_prefetch(prefetch);
        tracker.update_limits();

        // Flush first, because messages with batched acks might fill a reduced prefetch window.
        self.flush_batch(subscription, tracker);
        self.replenish_credit(subscription, tracker);

        let extension = tracker.policy.extension(prefetch);
        self.connection.submit(Command::SetPrefetch {
            subscription,
            prefetch,
            extension,
        })
    }

    /// Closes a consumer.
    ///
    /// Messages that the application has already received from the consumer can still be settled
    /// through the session. Returns `None` if the consumer is already closed.
    pub(in crate::client) fn close_subscription(
        &self,
        subscription: SubscriptionId,
    ) -> Option<Receipt> {
        let mut state = self.state.lock();
        let tracker = state.subscriptions.get_mut(&subscription)?;
        if !std::mem::take(&mut tracker.is_open) {
            return None;
        }

        tracker.timer = None;
        self.flush_batch(subscription, tracker);
        tracker.buffer.close(CloseReason::Closed);
        self.connection.sink().remove(subscription);

        let last_delivered = tracker.last_delivered;
        let receipt = self.connection.submit(Command::CloseSubscription {
            subscription,
            last_delivered,
        });
        remove_if_settled(&mut state, subscription);
        Some(receipt)
    }
}

/// Removes a subscription from `state.unsettled` if all its deliveries are settled.
///
/// If its consumer is also closed, removes its tracker too.
pub(super) fn remove_if_settled(state: &mut SessionState, subscription: SubscriptionId) {
    let Some(tracker) = state.subscriptions.get(&subscription) else {
        return;
    };
    if tracker.unsettled.is_empty() {
        state.unsettled.remove(subscription.0);
        if !tracker.is_open && tracker.held_ack.is_none() {
            state.subscriptions.remove(&subscription);
        }
    }
}
