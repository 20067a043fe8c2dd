//! The prefetch buffer of each consumer, and the delivery sink that fills the buffers.
//!
//! A provider hands messages to a consumer before the application asks for them. This is called
//! *prefetching*. The provider passes the messages to the connection's [`Sink`], which appends each
//! message to its consumer's [`Buffer`]. A receive call then takes the message from the buffer.
//!
//! Code that needs both a session's lock and a buffer's lock must take the session's lock first.
//! The sink never takes a session's lock. No lock is held across an await.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use super::exception_listener::ExceptionListener;
use super::slow_consumer::{SlowConsumer, SlowConsumerNotifier};
use crate::collections::LookupMap;
use crate::id::SubscriptionId;
use crate::provider::{ConsumerProblem, DeliverySink, Dispatch, Event, ProviderError};

/// Routes a connection's deliveries and events to its consumers.
///
/// The sink must not hold references to sessions. The provider owns the sink, so such references
/// would keep dropped sessions alive.
#[derive(Debug, Default)]
pub(super) struct Sink {
    started: AtomicBool,
    interrupted: AtomicBool,
    failure: OnceLock<ProviderError>,
    buffers: RwLock<LookupMap<SubscriptionId, Arc<Buffer>>>,
    /// The buffers of closed consumers.
    ///
    /// The buffer of a closed consumer lives until the consumer's messages are settled
    /// (acknowledged or released). Until then, the broker can still revoke these messages.
    closed: Mutex<Vec<(SubscriptionId, Weak<Buffer>)>>,
    /// The highest delivery number that was received before the latest [`Event::Interrupted`].
    last_stale_number: AtomicU64,
    /// Notified when the broker has taken messages back.
    losses: Notify,
    slow_consumers: SlowConsumerNotifier,
    exception_listener: ExceptionListener,
}

impl Sink {
    pub(super) fn new(exception_listener: ExceptionListener) -> Self {
        Self {
            exception_listener,
            ..Self::default()
        }
    }

    pub(super) fn is_started(&self) -> bool {
        self.started.load(Ordering::Acquire)
    }

    pub(super) fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Acquire)
    }

    pub(super) fn set_started(&self, started: bool) {
        self.started.store(started, Ordering::Release);
        if started {
            self.for_each_buffer(Buffer::wake_all);
        }
    }

    pub(super) fn slow_consumers(&self) -> &SlowConsumerNotifier {
        &self.slow_consumers
    }

    /// Returns the error that caused the connection to fail, if any.
    #[inline]
    pub(super) fn failure(&self) -> Option<&ProviderError> {
        self.failure.get()
    }

    pub(super) fn add(&self, subscription: SubscriptionId, buffer: Arc<Buffer>) {
        self.buffers.write().insert(subscription, buffer);
    }

    pub(super) fn remove(&self, subscription: SubscriptionId) {
        let mut buffers = self.buffers.write();
        let Some(buffer) = buffers.remove(&subscription) else {
            return;
        };

        let mut closed = self.closed.lock();
        if closed.len() == closed.capacity() {
            closed.retain(|(_, buffer)| buffer.strong_count() > 0);
        }
        closed.push((subscription, Arc::downgrade(&buffer)));
    }

    /// Returns whether the delivery `number` arrived over a broker connection that has since ended.
    pub(super) fn is_stale(&self, number: u64) -> bool {
        self.failure().is_some() || number <= self.last_stale_number.load(Ordering::Acquire)
    }

    pub(super) fn losses(&self) -> &Notify {
        &self.losses
    }

    fn open_or_closed_buffer(&self, subscription: SubscriptionId) -> Option<Arc<Buffer>> {
        if let Some(buffer) = self.buffers.read().get(&subscription) {
            return Some(Arc::clone(buffer));
        }
        self.closed
            .lock()
            .iter()
            .find(|(id, _)| *id == subscription)?
            .1
            .upgrade()
    }

    fn for_each_buffer(&self, action: impl Fn(&Buffer)) {
        for buffer in self.buffers.read().values() {
            action(buffer);
        }
    }
}

impl DeliverySink for Sink {
    fn deliver(&self, batch: Vec<Dispatch>) {
        let buffers = self.buffers.read();

        // Most batches fill only one buffer. Tracking the first buffer separately saves an
        // allocation in that case.
        let mut first_filled = None;
        let mut other_filled = Vec::new();

        let mut batch = batch.into_iter();
        while let Some(first) = batch.as_slice().first() {
            let subscription = first.subscription;
            let len = batch
                .as_slice()
                .iter()
                .take_while(|it| it.subscription == subscription)
                .count();
            let run = batch.by_ref().take(len);

            let Some(buffer) = buffers.get(&subscription) else {
                // The provider requeues the deliveries of a closed subscription.
                run.for_each(drop);
                continue;
            };

            if buffer.push(run) {
                if first_filled.is_none() {
                    first_filled = Some(buffer);
                } else {
                    other_filled.push(buffer);
                }
            }
        }

        // Wake the consumers only after the whole batch is buffered. A woken consumer often
        // preempts this thread, so waking it earlier would cost a context switch per message.
        for buffer in first_filled.into_iter().chain(other_filled) {
            buffer.changed.notify_one();
        }
    }

    fn notify(&self, event: Event) {
        match event {
            Event::ConnectionLost { error } => {
                let error = self.failure.get_or_init(|| error);
                self.for_each_buffer(|buffer| buffer.close(CloseReason::Failed(error.clone())));
                self.losses.notify_waiters();
            }
            Event::Interrupted {
                requeued,
                last_number,
            } => {
                let buffers = self.buffers.read();
                requeued
                    .iter()
                    .filter_map(|id| buffers.get(id))
                    .for_each(|buffer| buffer.clear());
                self.interrupted.store(true, Ordering::Release);
                self.last_stale_number.store(last_number, Ordering::Release);
                self.losses.notify_waiters();
            }
            Event::Revoked {
                subscription,
                numbers,
            } => {
                if let Some(buffer) = self.open_or_closed_buffer(subscription) {
                    buffer.state.lock().revoked = numbers.into_iter().collect();
                    buffer.has_revoked.store(true, Ordering::Release);
                    self.losses.notify_waiters();
                }
            }
            Event::Resumed => self.interrupted.store(false, Ordering::Release),
            Event::CommandFailed { error } => self.exception_listener.report(&error.into()),
            Event::SubscriptionEnded {
                subscription,
                error,
            } => {
                let buffers = self.buffers.read();
                if let Some(buffer) = buffers.get(&subscription) {
                    buffer.close(CloseReason::Failed(error));
                }
            }
            Event::BrowseEnded { subscription } => {
                let buffers = self.buffers.read();
                if let Some(buffer) = buffers.get(&subscription) {
                    buffer.complete();
                }
            }
            Event::PrefetchChanged {
                subscription,
                prefetch,
            } => {
                let buffers = self.buffers.read();
                if let Some(buffer) = buffers.get(&subscription) {
                    buffer.adopt_prefetch(prefetch);
                }
            }
            Event::RetryWindowChanged {
                subscription,
                is_full,
            } => {
                let buffers = self.buffers.read();
                if let Some(buffer) = buffers.get(&subscription) {
                    buffer.state.lock().is_full_of_retries = is_full;
                }
            }
            Event::IsolationChanged {
                subscription,
                is_isolating,
            } => {
                let buffers = self.buffers.read();
                if let Some(buffer) = buffers.get(&subscription) {
                    buffer.state.lock().is_isolating = is_isolating;
                }
            }
            Event::HealthChanged {
                subscription,
                problem,
            } => {
                if let Some(buffer) = self.open_or_closed_buffer(subscription) {
                    buffer.state.lock().problem = problem;
                    buffer.wake_all();
                }
            }
            Event::SlowConsumer {
                destination,
                unacknowledged,
                ..
            } => {
                tracing::warn!(
                    %destination, unacknowledged,
                    "slow consumer: prefetch window is full of unacknowledged messages"
                );
                self.slow_consumers.notify(SlowConsumer {
                    destination,
                    unacknowledged,
                });
            }
            Event::DestinationChanged { .. }
            | Event::BranchCompleted { .. }
            | Event::BrokersListed { .. } => {}
        }
    }

    fn withdraw(&self, subscription: SubscriptionId, numbers: &[u64]) -> Vec<u64> {
        self.buffers
            .read()
            .get(&subscription)
            .map_or_default(|buffer| buffer.withdraw(numbers))
    }
}

/// A consumer's prefetched messages that have not been delivered to the application yet.
#[derive(Debug, Default)]
pub(super) struct Buffer {
    /// The prefetch size (0 for a pull consumer) in the low 32 bits, plus the
    /// [`PREFETCH_OVERRIDDEN`] flag.
    prefetch: AtomicU64,
    state: Mutex<BufferState>,
    /// A copy of the length of the queue in `state` that can be read without locking. A listener
    /// checks the length several times per message.
    len: AtomicUsize,
    /// Whether the broker has ever revoked (taken back) a message of this consumer.
    ///
    /// While the flag is unset, a receive call does not need the lock to check for revoked
    /// messages.
    has_revoked: AtomicBool,
    changed: Notify,
}

/// Flag bit that is set once the application overrides the prefetch size at run time.
///
/// While the flag is set, prefetch updates from the provider are ignored.
const PREFETCH_OVERRIDDEN: u64 = 1 << 32;

#[derive(Debug, Default)]
struct BufferState {
    queue: VecDeque<Dispatch>,
    /// The number of times that the provider has taken back the prefetched messages. See
    /// [`Dispatch::epoch`].
    epoch: u32,
    /// Whether the provider has sent the last message to this queue browser.
    is_complete: bool,
    /// Whether messages that wait for a retry have filled the listener's prefetch window. See
    /// [`Event::RetryWindowChanged`].
    is_full_of_retries: bool,
    /// Whether the provider is holding messages back, so that a message that may have caused a
    /// crash can run alone. See [`Event::IsolationChanged`].
    is_isolating: bool,
    /// The problem that the provider reports for this consumer, if any. See
    /// [`Event::HealthChanged`].
    problem: Option<ConsumerProblem>,
    /// The delivery numbers of the revoked messages. See [`Event::Revoked`].
    revoked: BTreeSet<u64>,
    close_reason: Option<CloseReason>,
}

impl BufferState {
    #[inline]
    fn is_suspended(&self) -> bool {
        matches!(self.problem, Some(ConsumerProblem::Suspended(_)))
    }
}

/// The reason a buffer stopped accepting deliveries.
#[derive(Clone, Debug)]
pub(super) enum CloseReason {
    Closed,
    Failed(ProviderError),
}

impl Buffer {
    pub(super) fn new(prefetch: u32) -> Self {
        Self {
            prefetch: AtomicU64::new(prefetch.into()),
            ..Self::default()
        }
    }

    #[inline]
    pub(super) fn prefetch(&self) -> u32 {
        u32::try_from(self.prefetch.load(Ordering::Acquire) & !PREFETCH_OVERRIDDEN)
            .unwrap_or(u32::MAX)
    }

    /// Sets the prefetch size requested by the application.
    ///
    /// Wakes all pending `receive` calls, because a smaller prefetch window may require them to
    /// flush batched acks.
    pub(super) fn override_prefetch(&self, prefetch: u32) {
        self.prefetch
            .store(u64::from(prefetch) | PREFETCH_OVERRIDDEN, Ordering::Release);
        self.wake_all();
    }

    /// Changes the prefetch size at the provider's request.
    ///
    /// Does nothing if this is a pull consumer or the application has overridden the size.
    fn adopt_prefetch(&self, prefetch: u32) {
        let adopted = self
            .prefetch
            .try_update(Ordering::AcqRel, Ordering::Acquire, |current| {
                (current > 0 && current & PREFETCH_OVERRIDDEN == 0).then(|| prefetch.max(1).into())
            });
        if adopted.is_ok() {
            self.wake_all();
        }
    }

    /// Appends deliveries.
    ///
    /// Returns `true` if the buffer became non-empty, in which case the caller must wake one
    /// waiting receiver. That receiver wakes the next receiver in [`Buffer::pop`].
    #[must_use]
    fn push(&self, run: impl Iterator<Item = Dispatch>) -> bool {
        let mut state = self.state.lock();
        let was_empty = state.queue.is_empty();

        for dispatch in run {
            // A dispatch from an earlier epoch is stale: the provider has already requeued its
            // message.
            if dispatch.epoch == state.epoch && state.close_reason.is_none() {
                state.queue.push_back(dispatch);
            }
        }

        self.len.store(state.queue.len(), Ordering::Release);
        was_empty && !state.queue.is_empty()
    }

    /// Removes the next delivery.
    ///
    /// Returns `Ok(None)` if the buffer is empty or suspended, or if `accepts` refuses the next
    /// delivery. Returns `Err` if the buffer is closed.
    #[inline]
    pub(super) fn pop(
        &self,
        accepts: impl Fn(&Dispatch) -> bool,
    ) -> Result<Option<Dispatch>, CloseReason> {
        let mut state = self.state.lock();
        if let Some(reason) = &state.close_reason {
            return Err(reason.clone());
        }
        if state.is_suspended() {
            return Ok(None);
        }
        if state.queue.front().is_some_and(|next| !accepts(next)) {
            return Ok(None);
        }

        let dispatch = state.queue.pop_front();
        self.len.store(state.queue.len(), Ordering::Release);
        let more = !state.queue.is_empty();
        drop(state);

        if more {
            // The sink wakes only one receiver, so each receiver wakes the next.
            self.changed.notify_one();
        }
        Ok(dispatch)
    }

    /// Records that the provider has sent the queue browser its last message. The browser can still
    /// read the buffered messages.
    fn complete(&self) {
        self.state.lock().is_complete = true;
        self.wake_all();
    }

    pub(super) fn is_complete(&self) -> bool {
        self.state.lock().is_complete
    }

    pub(super) fn is_full_of_retries(&self) -> bool {
        let state = self.state.lock();
        state.is_full_of_retries && state.close_reason.is_none()
    }

    pub(super) fn is_isolating(&self) -> bool {
        let state = self.state.lock();
        state.is_isolating && state.close_reason.is_none()
    }

    /// Returns `true` if the buffer is not empty and `accepts` refuses the first delivery.
    pub(super) fn next_is_refused_by(&self, accepts: impl Fn(&Dispatch) -> bool) -> bool {
        self.state
            .lock()
            .queue
            .front()
            .is_some_and(|next| !accepts(next))
    }

    pub(super) fn has_group(&self) -> bool {
        self.state
            .lock()
            .queue
            .iter()
            .any(|dispatch| dispatch.message.group_id().is_some())
    }

    pub(super) fn problem(&self) -> Option<ConsumerProblem> {
        // The problem is still reported after the consumer has closed or failed, because the worker
        // may still be handling a message from this consumer.
        self.state.lock().problem.clone()
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.state.lock().is_suspended()
    }

    #[inline]
    pub(super) fn is_revoked(&self, number: u64) -> bool {
        self.has_revoked.load(Ordering::Acquire) && self.state.lock().revoked.contains(&number)
    }

    pub(super) fn close_reason(&self) -> Option<CloseReason> {
        self.state.lock().close_reason.clone()
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len.load(Ordering::Acquire)
    }

    fn clear(&self) {
        let mut state = self.state.lock();
        state.is_full_of_retries = false;
        state.is_isolating = false;
        state.problem = None;
        state.queue.clear();
        self.len.store(0, Ordering::Release);
    }

    /// Clears the buffer when the provider requeues the prefetched messages.
    ///
    /// Also increments the buffer's epoch, so that messages still in transit are recognized as
    /// stale and dropped on arrival.
    pub(super) fn recall(&self) {
        let mut state = self.state.lock();
        state.queue.clear();
        self.len.store(0, Ordering::Release);
        state.epoch = state.epoch.wrapping_add(1);
    }

    /// Removes the deliveries in `numbers` that are still buffered, and returns their numbers. See
    /// [`DeliverySink::withdraw`].
    fn withdraw(&self, numbers: &[u64]) -> Vec<u64> {
        let mut withdrawn = Vec::new();
        let mut state = self.state.lock();

        state.queue.retain(|dispatch| {
            let is_withdrawn = numbers.binary_search(&dispatch.number).is_ok();
            if is_withdrawn {
                withdrawn.push(dispatch.number);
            }
            !is_withdrawn
        });
        self.len.store(state.queue.len(), Ordering::Release);
        drop(state);

        // A receiver that has refused the first delivery may accept the delivery behind it.
        if !withdrawn.is_empty() {
            self.wake_all();
        }
        withdrawn
    }

    /// Closes and clears the buffer. If called twice, the first reason wins.
    pub(super) fn close(&self, reason: CloseReason) {
        let mut state = self.state.lock();
        state.queue.clear();
        self.len.store(0, Ordering::Release);
        state.close_reason.get_or_insert(reason);
        drop(state);
        self.wake_all();
    }

    pub(super) fn wake_all(&self) {
        self.changed.notify_waiters();
    }

    pub(super) fn changed(&self) -> &Notify {
        &self.changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_cannot_change_the_prefetch_of_a_pull_consumer() {
        let sink = Sink::default();
        let window = Arc::new(Buffer::new(100));
        let pull = Arc::new(Buffer::new(0));
        sink.add(SubscriptionId(1), Arc::clone(&window));
        sink.add(SubscriptionId(2), Arc::clone(&pull));
        for subscription in [1, 2, 3].map(SubscriptionId) {
            sink.notify(Event::PrefetchChanged {
                subscription,
                prefetch: 7,
            });
        }
        assert_eq!((window.prefetch(), pull.prefetch()), (7, 0));
        sink.notify(Event::PrefetchChanged {
            subscription: SubscriptionId(1),
            prefetch: 0,
        });
        assert_eq!(window.prefetch(), 1, "prefetch is clamped to at least 1");
    }
}
