//! Pipelines the automatic acknowledgements of listeners (`jms.sendAcksAsync`).
//!
//! A listener does not wait for the broker to respond to an ack. The session batches acks into ranges while
//! the listener's task keeps running, and sends the batch as soon as the task suspends. As a result, no flush
//! timer is needed, and a handler that waits for I/O never delays the acks of earlier messages.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use super::settlement::remove_if_settled;
use super::{Session, SessionInner};
use crate::id::SubscriptionId;

/// The maximum time that an ack waits in the batch while the listener processes messages without yielding.
const MAX_ACK_DELAY: Duration = Duration::from_millis(1);

impl Session {
    /// Runs `future`, which is a receive loop, and flushes the acks that it queues with
    /// [`Delivery::acknowledge_pipelined`](crate::Delivery::acknowledge_pipelined).
    ///
    /// The acks are flushed whenever `future` suspends or completes, so cancelling it loses no acks.
    pub fn pipeline_acks<F: Future>(&self, mut future: Pin<&mut F>) -> impl Future<Output = F::Output> {
        poll_fn(move |context| {
            let poll = future.as_mut().poll(context);
            self.inner.flush_pipelined_acks();
            poll
        })
    }
}

impl SessionInner {
    fn flush_pipelined_acks(&self) {
        for (subscription, tracker) in &mut self.state.lock().subscriptions {
            if tracker.batching().is_none() {
                self.flush_batch(*subscription, tracker);
            }
        }
    }

    /// Acknowledges a delivery without waiting for the broker.
    ///
    /// Returns `true` if this call flushed the ack batch and the prefetch buffer is not empty. The caller
    /// should then yield to the runtime, so that the provider's task can run and transmit the acks.
    pub(in crate::client) fn pipeline_ack(&self, subscription: SubscriptionId, number: u64) -> bool {
        let state = &mut *self.state.lock();
        let is_batched = self.try_batch_ack(state, subscription, number);
        let Some(tracker) = state.subscriptions.get_mut(&subscription) else { return false };
        if !is_batched && tracker.unsettled.remove(&number) {
            tracker.batched.push(number);
            if (tracker.unsettled.is_empty() && tracker.is_idle())
                || tracker.is_half_window_batched()
                || self.time_since_flush(tracker) >= MAX_ACK_DELAY
            {
                self.flush_batch(subscription, tracker);
            }
        }
        let should_yield = tracker.batched.is_empty() && !tracker.is_idle();
        remove_if_settled(state, subscription);
        should_yield
    }
}
