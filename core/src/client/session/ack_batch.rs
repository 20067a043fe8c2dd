//! Batches acknowledgements into ranges.
//!
//! By default, a batch lasts only while a listener's task keeps running, and is sent as soon as the
//! task suspends. A handler that waits for I/O therefore never delays the acks of earlier messages.
//! `DupsOk` and `jms.optimizeAcknowledge` only change when a batch is flushed (see
//! [`super::ack_policy::AckBatching`]).
//!
//! The application sees a message as settled once its ack is in the batch. The message is
//! redelivered only if a crash or connection loss prevents the batch from reaching the broker.
//!
//! Invariants:
//!
//! - A consumer flushes its batch before it sends any other ack and before it closes.
//! - A range never includes an unsettled delivery.
//! - The batch is flushed before the prefetch window fills up.
//! - The ack for a redelivered message is sent immediately. If the ack were batched, repeated
//!   crashes could lose it every time, and the broker would eventually dead-letter a successfully
//!   processed message.

use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::sync::atomic::Ordering;

use super::ack_policy::{AckBatching, FlushPoint};
use super::delivery_tracker::{DeliveryTracker, remove_if_settled};
use super::{Session, SessionInner};
use crate::id::SubscriptionId;
use crate::internal::ClockInternals;
use crate::provider::{Ack, AckKind, Command, Receipt};

/// Runs `future`, which is a receive loop, and batches the acks that it makes with
/// `Delivery::acknowledge_pipelined`.
///
/// The acks are flushed whenever `future` suspends or completes, so cancelling it loses no acks.
pub fn pipeline_acks<F: Future>(
    session: &Session,
    mut future: Pin<&mut F>,
) -> impl Future<Output = F::Output> {
    poll_fn(move |context| {
        // The session lock orders these updates with the acks of other threads.
        session
            .inner
            .is_listener_running
            .store(true, Ordering::Relaxed);
        let poll = future.as_mut().poll(context);
        session
            .inner
            .is_listener_running
            .store(false, Ordering::Relaxed);

        for (subscription, tracker) in &mut session.inner.state.lock().subscriptions {
            tracker.acked_at = None;
            if tracker.batching().flush_point == FlushPoint::Suspension {
                session.inner.flush_batch(*subscription, tracker);
            }
        }

        poll
    })
}

impl SessionInner {
    /// Flushes the batched acks of all consumers.
    pub(in crate::client) fn flush_acks(&self) -> Vec<Receipt> {
        let state = &mut *self.state.lock();
        let subscriptions = state.subscriptions.iter_mut();
        subscriptions
            .flat_map(|(id, tracker)| self.flush_with_receipts(*id, tracker))
            .collect()
    }

    /// Flushes the batched acks of one consumer.
    pub(in crate::client) fn flush_consumer_acks(
        &self,
        subscription: SubscriptionId,
    ) -> Vec<Receipt> {
        let state = &mut *self.state.lock();
        let Some(tracker) = state.subscriptions.get_mut(&subscription) else {
            return Vec::new();
        };
        self.flush_with_receipts(subscription, tracker)
    }

    /// Sends any `MarkDelivered` commands and batched acks that are due. Called before a consumer
    /// waits for messages.
    pub(in crate::client) fn before_wait(&self, subscription: SubscriptionId) {
        let state = &mut *self.state.lock();
        if let Some(tracker) = state.subscriptions.get_mut(&subscription) {
            self.replenish_credit(subscription, tracker);
            self.flush_on_idle(subscription, tracker);
        }
    }

    /// Acknowledges deliveries without waiting for the broker. Skips those that are already
    /// settled.
    ///
    /// Returns `true` if the batch has been flushed and the prefetch buffer is not empty. A
    /// listener should then yield to the runtime, so that the provider's task can run and transmit
    /// the acks.
    pub(in crate::client) fn acknowledge_batched(
        &self,
        subscription: SubscriptionId,
        numbers: Range<u64>,
    ) -> bool {
        let state = &mut *self.state.lock();
        let Some(tracker) = state.subscriptions.get_mut(&subscription) else {
            return false;
        };

        let mut has_acks = false;
        // Delivery numbers can jump after a reconnect, so the range may be far larger than the set
        // of unsettled deliveries. Iterate over the set instead of the range.
        while let Some(number) = tracker.unsettled.pop_first_in(numbers.clone()) {
            tracker.batched.insert(number);
            has_acks = true;
        }
        if !has_acks {
            return false;
        }

        self.flush_if_due(subscription, tracker);
        // A receive flushes the batch only before it starts waiting, so a receive that is already
        // waiting will not flush this ack.
        if tracker.unsettled.is_empty() && tracker.is_idle() {
            self.flush_on_idle(subscription, tracker);
        }

        let should_yield = tracker.batched.is_empty() && !tracker.is_idle();
        if !tracker.is_open {
            remove_if_settled(state, subscription);
        } else if tracker.unsettled.is_empty() {
            state.unsettled.remove(subscription.0);
        }

        should_yield
    }

    /// Acknowledges all unsettled deliveries of one consumer, without asking the broker for a
    /// response.
    pub(super) fn acknowledge_consumer_oneway(&self, subscription: SubscriptionId) {
        let state = &mut *self.state.lock();
        let Some(tracker) = state.subscriptions.get_mut(&subscription) else {
            return;
        };
        for number in tracker.unsettled.ranges().flatten() {
            tracker.batched.insert(number);
        }
        tracker.unsettled.clear();
        self.flush_batch(subscription, tracker);
        remove_if_settled(state, subscription);
    }

    /// Returns whether the consumer also batches the acks that are made outside a listener.
    pub(in crate::client) fn acknowledges_lazily(&self, subscription: SubscriptionId) -> bool {
        let state = self.state.lock();
        state
            .subscriptions
            .get(&subscription)
            .is_some_and(|it| it.is_lazy() && !it.has_redelivered)
    }

    /// Flushes a batch that has just grown, if it is due. Returns `true` if the batch was flushed.
    #[inline]
    pub(super) fn flush_if_due(
        &self,
        subscription: SubscriptionId,
        tracker: &mut DeliveryTracker,
    ) -> bool {
        tracker.update_limits();
        let AckBatching {
            batch_size,
            flush_point,
            ..
        } = *tracker.batching();
        let is_listener_running = self.is_listener_running.load(Ordering::Relaxed);
        // A listener flushes the batch when its task suspends. If the task is already suspended,
        // the listener will not flush this ack.
        let is_suspended = flush_point == FlushPoint::Suspension && !is_listener_running;

        let mut is_due = tracker.has_redelivered
            || !tracker.is_open
            || is_suspended
            || tracker.batched.len() >= batch_size;
        if !is_due && let Some(flush_by) = tracker.flush_by {
            let now = self.connection.clock().instant();
            tracker.acked_at = is_listener_running.then_some(now);
            is_due = now >= flush_by;
        }

        if is_due {
            self.flush_batch(subscription, tracker);
        }

        is_due
    }

    /// Flushes the batch if the number of batched acks plus unsettled deliveries has reached the
    /// batch size.
    ///
    /// Unsettled deliveries are included because they also occupy the prefetch window.
    #[inline]
    pub(super) fn flush_if_full(
        &self,
        subscription: SubscriptionId,
        tracker: &mut DeliveryTracker,
    ) {
        let outstanding = tracker.batched.len() + tracker.unsettled.len();
        if outstanding >= tracker.batching().batch_size {
            self.flush_batch(subscription, tracker);
        }
    }

    /// Flushes an idle consumer's batched acks, so that processed messages are not redelivered
    /// after a crash.
    pub(super) fn flush_on_idle(
        &self,
        subscription: SubscriptionId,
        tracker: &mut DeliveryTracker,
    ) {
        if tracker.batching().flush_point != FlushPoint::Never {
            self.flush_batch(subscription, tracker);
        }
    }

    /// Sends the batched acks as one-way commands. Requesting a response would make ActiveMQ fsync
    /// once per acknowledged message.
    pub(super) fn flush_batch(&self, subscription: SubscriptionId, tracker: &mut DeliveryTracker) {
        self.drain_batch(subscription, tracker, |ack| {
            self.connection.submit_oneway(ack);
        });
    }

    pub(super) fn flush_with_receipts(
        &self,
        subscription: SubscriptionId,
        tracker: &mut DeliveryTracker,
    ) -> Vec<Receipt> {
        let mut receipts = Vec::new();
        self.drain_batch(subscription, tracker, |ack| {
            receipts.push(self.connection.submit(ack));
        });
        receipts
    }

    /// Passes the batched acks to `submit` as ranges of delivery numbers.
    ///
    /// Ranges are split where necessary, so that no unsettled delivery is acknowledged.
    fn drain_batch(
        &self,
        subscription: SubscriptionId,
        tracker: &mut DeliveryTracker,
        mut submit: impl FnMut(Command),
    ) {
        // Keep the flag while unsettled deliveries remain, since one of them may be a redelivery.
        tracker.has_redelivered &= !tracker.unsettled.is_empty();
        if tracker.batched.is_empty() {
            return;
        }

        let mut last = 0;
        {
            let mut ranges = tracker.batched.ranges().peekable();
            while let Some(Range {
                start: first,
                mut end,
            }) = ranges.next()
            {
                // A range can span deliveries that are already settled.
                while let Some(next) =
                    ranges.next_if(|next| !tracker.unsettled.has_any_in(end..next.start))
                {
                    end = next.end;
                }
                last = end - 1;
                let ack = Ack {
                    subscription,
                    first,
                    last,
                    kind: AckKind::Standard,
                    transaction: None,
                };
                submit(Command::Acknowledge(ack));
            }
        }

        tracker.batched.clear();
        tracker.flush_by = tracker
            .batching()
            .deadline(self.connection.clock().instant());
        tracker.on_acknowledged(last);
    }
}
