//! Slow consumer notifications.

use std::fmt;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{Sender, channel};

use crate::destination::Destination;
use crate::panic::catch_panic_sync;

/// A stalled consumer. Messages are waiting for the consumer, but its prefetch window is full of
/// messages that it has not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SlowConsumer {
    /// The consumer's destination.
    pub destination: Destination,
    /// The number of unacknowledged messages.
    pub unacknowledged: u64,
}

/// Maximum number of events queued for the slow-consumer hook. While the queue is full, new events
/// are logged but not passed to the hook.
const MAX_QUEUED_EVENTS: usize = 64;

/// Forwards slow consumer events to the application's hook.
#[derive(Default)]
pub(super) struct SlowConsumerNotifier(Mutex<Option<Sender<SlowConsumer>>>);

impl SlowConsumerNotifier {
    /// Runs `hook` on a dedicated task, because the notifying thread may hold locks that the hook
    /// needs.
    ///
    /// The task ends when `self` is dropped or the hook is replaced.
    pub(super) fn set(
        &self,
        runtime: &Handle,
        hook: impl Fn(&SlowConsumer) + Send + Sync + 'static,
    ) {
        let (sender, mut events) = channel(MAX_QUEUED_EVENTS);
        runtime.spawn(async move {
            while let Some(consumer) = events.recv().await {
                if let Err(panic) = catch_panic_sync(|| hook(&consumer)) {
                    tracing::error!(panic, "slow consumer hook panicked");
                }
            }
        });
        *self.0.lock() = Some(sender);
    }

    pub(super) fn notify(&self, consumer: SlowConsumer) {
        if let Some(hook) = &*self.0.lock() {
            // Drop the event if the queue is full or the hook's runtime has shut down.
            drop(hook.try_send(consumer));
        }
    }
}

impl fmt::Debug for SlowConsumerNotifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SlowConsumers").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::super::buffer::Sink;
    use super::*;
    use crate::id::SubscriptionId;
    use crate::provider::{DeliverySink, Event};

    #[tokio::test]
    async fn slow_consumer_hook_runs_on_a_separate_task_and_is_not_disabled_by_a_panic() {
        let sink = Sink::default();
        let destination = Destination::queue("q").unwrap();
        let slow = |unacknowledged| Event::SlowConsumer {
            subscription: SubscriptionId(1),
            destination: destination.clone(),
            unacknowledged,
        };
        sink.notify(slow(1));
        let (hook, mut events) = channel(MAX_QUEUED_EVENTS);
        sink.slow_consumers()
            .set(&Handle::current(), move |consumer| {
                hook.try_send(consumer.clone()).unwrap();
                assert!(consumer.unacknowledged < 3, "the hook panics");
            });
        for unacknowledged in 2..=4 {
            sink.notify(slow(unacknowledged));
        }

        assert!(
            events.try_recv().is_err(),
            "the hook must run on a separate task"
        );
        for unacknowledged in 2..=4 {
            let expected = SlowConsumer {
                destination: destination.clone(),
                unacknowledged,
            };
            assert_eq!(events.recv().await, Some(expected));
        }

        drop(sink);
        assert_eq!(
            events.recv().await,
            None,
            "the task ends with the connection"
        );
    }
}
