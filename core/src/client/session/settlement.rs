//! Tracks and settles the messages that a session has delivered to the application.
//!
//! `receive` is cancel safe because there is no await point between taking a message from the prefetch buffer
//! and returning the message.
//!
//! Before the application sees a message, the client sends `MarkDelivered` so that the provider records the
//! delivery attempt. The command is omitted if the message is acknowledged immediately.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::super::buffer::{Buffer, CloseReason};
use super::ack_batch::FlushTimer;
use super::ack_policy::{AckBatching, AckPolicy};
use super::{SessionInner, SessionState};
use crate::id::{SubscriptionId, TransactionId};
use crate::provider::{Ack, AckKind, Command, Dispatch, PREFETCH_REPORT_BYTES, ProviderError, Receipt};
use crate::time::Timestamp;

/// The delivery and acknowledgement state of one consumer.
#[derive(Debug)]
pub(super) struct DeliveryTracker {
    buffer: Arc<Buffer>,
    policy: AckPolicy,
    is_open: bool,
    /// Delivery number of the last message passed to the application, or 0 if there was none.
    last_delivered: u64,
    pub(super) unsettled: BTreeSet<u64>,
    /// Number of messages passed to the application since the last `MarkDelivered` command.
    unreported: u64,
    /// Bytes delivered since the last report that was due to their size.
    unreported_bytes: u64,
    /// Deliveries whose acks are batched and have not yet been sent to the broker.
    pub(super) batched: BTreeSet<u64>,
    /// Whether the consumer has received a redelivered message that has no [`Dispatch::token`]. While this
    /// flag is set, acks are flushed immediately instead of being batched.
    pub(super) has_redelivered: bool,
    pub(super) last_flush: Timestamp,
    /// The timer that flushes batched acks, if `jms.optimizedAckScheduledAckInterval` applies.
    pub(super) timer: Option<FlushTimer>,
}

impl DeliveryTracker {
    pub(super) fn new(buffer: Arc<Buffer>, policy: AckPolicy, now: Timestamp) -> Self {
        Self {
            buffer,
            policy,
            is_open: true,
            last_delivered: 0,
            unsettled: BTreeSet::new(),
            unreported: 0,
            unreported_bytes: 0,
            batched: BTreeSet::new(),
            has_redelivered: false,
            last_flush: now,
            timer: None,
        }
    }

    /// Returns the ack batching settings, or `None` if batching is off or the consumer is closed.
    pub(super) fn batching(&self) -> Option<AckBatching> {
        self.policy.batching(self.buffer.prefetch()).filter(|_| self.is_open)
    }

    /// Returns `true` if the prefetch buffer is empty.
    pub(super) fn is_idle(&self) -> bool {
        self.buffer.len() == 0
    }

    pub(super) fn stop_delivery(&self) {
        self.buffer.close(CloseReason::Closed);
    }

    /// Records that a message was passed to the application. Returns `true` if the caller must send
    /// `MarkDelivered` now, to persist the delivery count or extend the prefetch window.
    fn record_delivery(&mut self, dispatch: &Dispatch) -> bool {
        self.last_delivered = dispatch.number;
        self.unreported += 1;
        self.unreported_bytes += dispatch.message.size() as u64;
        let is_due = self.must_record_attempt(dispatch)
            || self.is_report_due()
            || self.unreported_bytes >= PREFETCH_REPORT_BYTES;
        if is_due {
            self.unreported = 0;
        }
        is_due
    }

    /// Returns whether the provider must record this delivery attempt before the application receives the
    /// message.
    ///
    /// Normally, every attempt to deliver a persistent message is recorded. As an optimization, some first
    /// deliveries are not recorded when the consumer batches its acks and `dispatch` has no attempt token.
    /// Such a consumer records only:
    ///
    /// - the first message of each ack batch
    /// - redelivered messages
    ///
    /// Because redeliveries are always recorded, a message that keeps crashing the application still reaches
    /// the redelivery limit.
    fn must_record_attempt(&mut self, dispatch: &Dispatch) -> bool {
        if dispatch.token.is_some() || self.batching().is_none() {
            return dispatch.message.headers().is_persistent();
        }
        let is_redelivered = dispatch.delivery_count > 1;
        self.has_redelivered |= is_redelivered;
        is_redelivered || (self.batched.is_empty() && self.unsettled.is_empty())
    }

    fn is_report_due(&self) -> bool {
        let threshold = self.policy.report_threshold(self.buffer.prefetch());
        threshold.is_some_and(|threshold| self.unreported >= threshold)
    }
}

impl SessionInner {
    /// Takes the next unexpired delivery from the buffer, acknowledging it if `auto_ack` is set. Also returns
    /// the number of expired messages skipped.
    pub(in crate::client) fn deliver_next(
        &self,
        subscription: SubscriptionId,
        buffer: &Buffer,
        auto_ack: bool,
    ) -> Result<(Option<Dispatch>, usize), CloseReason> {
        // Hold the session lock so that a rollback finds the delivery in either the buffer or the tracker.
        let mut state = self.state.lock();
        let SessionState { subscriptions, unsettled, .. } = &mut *state;
        let Some(tracker) = subscriptions.get_mut(&subscription).filter(|_| self.is_open()) else {
            return Err(CloseReason::Closed);
        };
        self.replenish_credit(subscription, tracker);
        let mut expired = 0;
        let dispatch = loop {
            let Some(dispatch) = buffer.pop()? else {
                self.flush_on_idle(subscription, tracker);
                return Ok((None, expired));
            };
            let expiration = dispatch.message.headers().expiration;
            if expiration.is_none_or(|expiration| self.connection.clock().now() < expiration) {
                break dispatch;
            }
            expired += 1;
            drop(self.flush_batch(subscription, tracker));
            drop(self.acknowledge(subscription, dispatch.number, dispatch.number, AckKind::Expired, None));
        };
        let number = dispatch.number;
        let batching = tracker.batching();
        if auto_ack && batching.is_none() {
            tracker.last_delivered = number;
            drop(self.acknowledge(subscription, number, number, AckKind::Standard, None));
            return Ok((Some(dispatch), expired));
        }
        let is_due = tracker.record_delivery(&dispatch);
        if tracker.unreported_bytes >= PREFETCH_REPORT_BYTES {
            // A batch of large messages could otherwise hold all of the broker's memory.
            tracker.unreported_bytes = 0;
            drop(self.flush_batch(subscription, tracker));
        }
        if !auto_ack {
            tracker.unsettled.insert(number);
            unsettled.insert(subscription);
        }
        let flushed = auto_ack && self.batch_ack(subscription, tracker, number);
        if is_due && !flushed {
            self.connection.submit_oneway(Command::MarkDelivered {
                subscription,
                number,
                token: dispatch.token,
            });
        }
        Ok((Some(dispatch), expired))
    }

    /// Frees space in the prefetch window so that the provider can keep dispatching. Sends `MarkDelivered` if
    /// enough deliveries are unreported, and flushes the ack batch if it is full.
    pub(super) fn replenish_credit(&self, subscription: SubscriptionId, tracker: &mut DeliveryTracker) {
        if tracker.is_report_due() {
            tracker.unreported = 0;
            self.connection.submit_oneway(Command::MarkDelivered {
                subscription,
                number: tracker.last_delivered,
                token: None,
            });
        }
        self.flush_if_full(subscription, tracker);
    }

    /// Returns `true` if the application has received the delivery and not settled it.
    pub(in crate::client) fn is_unsettled(&self, subscription: SubscriptionId, number: u64) -> bool {
        self.state
            .lock()
            .subscriptions
            .get(&subscription)
            .is_some_and(|tracker| tracker.unsettled.contains(&number))
    }

    /// Clears the prefetch buffer. Call this before releasing messages for redelivery, because the provider
    /// then requeues the prefetched messages too. `last` is the highest delivery number being released.
    pub(super) fn recall(&self, subscription: SubscriptionId, tracker: &mut DeliveryTracker, last: u64) {
        tracker.buffer.recall();
        self.redelivery_requests.fetch_add(1, Ordering::Relaxed);
        if std::mem::take(&mut tracker.unreported) > 0 && tracker.is_open && last < tracker.last_delivered {
            // Report the later deliveries that the application holds, or the provider would recall them too.
            let number = tracker.last_delivered;
            self.connection.submit_oneway(Command::MarkDelivered { subscription, number, token: None });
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
        self.connection.submit(Command::Acknowledge(Ack { subscription, first, last, kind, transaction }))
    }

    /// Settles one delivery by sending an ack of the given kind. Returns `None` if the delivery is already
    /// settled.
    pub(in crate::client) fn settle_one(
        &self,
        subscription: SubscriptionId,
        number: u64,
        kind: AckKind,
    ) -> Option<Receipt> {
        self.settle_one_locked(&mut self.state.lock(), subscription, number, kind)
    }

    /// Acknowledges one delivery in `Auto` or `DupsOk` mode. Returns `None` if the ack was batched or the
    /// delivery is already settled.
    pub(in crate::client) fn auto_acknowledge(
        &self,
        subscription: SubscriptionId,
        number: u64,
    ) -> Option<Receipt> {
        let state = &mut *self.state.lock();
        if self.try_batch_ack(state, subscription, number) {
            return None;
        }
        self.settle_one_locked(state, subscription, number, AckKind::Standard)
    }

    /// Acknowledges like [`SessionInner::auto_acknowledge`], but without requesting a receipt.
    pub(in crate::client) fn auto_acknowledge_oneway(&self, subscription: SubscriptionId, number: u64) {
        let state = &mut *self.state.lock();
        if self.try_batch_ack(state, subscription, number) {
            return;
        }
        let Some(tracker) = state.subscriptions.get_mut(&subscription) else { return };
        if tracker.unsettled.remove(&number) {
            let (kind, transaction) = (AckKind::Standard, None);
            let ack = Ack { subscription, first: number, last: number, kind, transaction };
            self.connection.submit_oneway(Command::Acknowledge(ack));
            remove_if_settled(state, subscription);
        }
    }

    pub(super) fn settle_one_locked(
        &self,
        state: &mut SessionState,
        subscription: SubscriptionId,
        number: u64,
        kind: AckKind,
    ) -> Option<Receipt> {
        let tracker = state.subscriptions.get_mut(&subscription)?;
        if !tracker.unsettled.remove(&number) {
            return None;
        }
        drop(self.flush_batch(subscription, tracker));
        if matches!(kind, AckKind::Redelivered { .. }) {
            self.recall(subscription, tracker, number);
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
        self.settle_ranges(&mut self.state.lock(), kind, transaction).0
    }

    pub(super) fn settle_ranges(
        &self,
        state: &mut SessionState,
        kind: &AckKind,
        transaction: Option<&TransactionId>,
    ) -> (Vec<Receipt>, Vec<(SubscriptionId, u64, u64)>) {
        let subscriptions = std::mem::take(&mut state.unsettled);
        self.settle_ranges_of(state, subscriptions, kind, transaction)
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
            let Some(tracker) = state.subscriptions.get_mut(&subscription) else { continue };
            receipts.extend(self.flush_batch(subscription, tracker));
            let numbers = std::mem::take(&mut tracker.unsettled);
            if let (Some(first), Some(last)) = (numbers.first().copied(), numbers.last().copied()) {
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
            // Keep the tracker during a commit. If the commit fails, the tracker is needed to discard the
            // prefetched messages.
            if transaction.is_none() {
                remove_if_settled(state, subscription);
            }
        }
        (receipts, ranges)
    }

    /// Acknowledges all unsettled deliveries of one consumer.
    pub(in crate::client) fn acknowledge_consumer(&self, subscription: SubscriptionId) -> Vec<Receipt> {
        let state = &mut *self.state.lock();
        self.settle_ranges_of(state, [subscription], &AckKind::Standard, None).0
    }

    pub(in crate::client) fn set_prefetch(&self, subscription: SubscriptionId, prefetch: u32) -> Receipt {
        let state = &mut *self.state.lock();
        let Some(tracker) = state.subscriptions.get_mut(&subscription) else {
            return Receipt::ready(Err(ProviderError::NotFound { resource: format!("{subscription:?}") }));
        };
        tracker.buffer.override_prefetch(prefetch);
        // Flush first, because messages with batched acks might fill a reduced prefetch window.
        drop(self.flush_batch(subscription, tracker));
        self.replenish_credit(subscription, tracker);
        let extension = tracker.policy.extension(prefetch);
        self.connection.submit(Command::SetPrefetch { subscription, prefetch, extension })
    }

    /// Closes a consumer. Messages that the application has already received from the consumer can still be
    /// settled through the session.
    pub(in crate::client) fn close_subscription(&self, subscription: SubscriptionId) -> Option<Receipt> {
        let mut state = self.state.lock();
        let tracker = state.subscriptions.get_mut(&subscription)?;
        if !std::mem::take(&mut tracker.is_open) {
            return None;
        }
        tracker.timer = None;
        drop(self.flush_batch(subscription, tracker));
        tracker.buffer.close(CloseReason::Closed);
        self.connection.sink().remove(subscription);
        let last_delivered = tracker.last_delivered;
        let receipt = self.connection.submit(Command::CloseSubscription { subscription, last_delivered });
        remove_if_settled(&mut state, subscription);
        Some(receipt)
    }
}

/// Removes a subscription from `state.unsettled` if all its deliveries are settled. If its consumer is also
/// closed, removes its tracker too.
pub(super) fn remove_if_settled(state: &mut SessionState, subscription: SubscriptionId) {
    let Some(tracker) = state.subscriptions.get(&subscription) else { return };
    if tracker.unsettled.is_empty() {
        state.unsettled.remove(&subscription);
        if !tracker.is_open {
            state.subscriptions.remove(&subscription);
        }
    }
}
