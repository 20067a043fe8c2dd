//! Pipelines the automatic acknowledgements of listeners (`jms.sendAcksAsync`).
//!
//! A listener does not wait for its acks. While it processes buffered messages without suspending, its acks
//! are also combined into ranges. They are sent as soon as the listener's task suspends, so no timer is needed
//! and a handler that waits for I/O never holds back the acks of earlier messages.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use super::settlement::remove_if_settled;
use super::{Session, SessionInner};
use crate::id::SubscriptionId;

/// How long a listener that never suspends may combine acks before it sends them.
const MAX_ACK_DELAY: Duration = Duration::from_millis(1);

impl Session {
    /// Runs `future`, which receives messages and calls
    /// [`Delivery::acknowledge_pipelined`](crate::Delivery::acknowledge_pipelined). Sends the pending acks
    /// whenever `future` suspends or completes, so cancellation does not lose any.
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

    /// Acknowledges a delivery without waiting. Returns `true` if acks were sent while more messages are
    /// buffered. The caller should then yield, because the provider's task may be queued on the same thread.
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
