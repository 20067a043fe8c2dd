//! What the console can see of a container beyond its status.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use easy_ext::ext;

use super::ListenerContainer;
pub use super::state::recorder::{Measurement, RecentFailure, ScheduledRetry};
pub use crate::listener::current::ContainerId;

/// A worker that has a session.
#[derive(Clone, Debug)]
pub struct WorkerActivity {
    /// The worker's number, which is not reused.
    pub worker: u64,
    /// The newest message that the worker has not settled, or `None` if the worker is idle.
    pub message: Option<ActiveMessage>,
}

/// A message that a worker is handling or settling.
#[derive(Clone, Debug)]
pub struct ActiveMessage {
    /// The `JMSMessageID`.
    pub id: Option<String>,
    /// The message group.
    pub group: Option<Arc<str>>,
    /// The delivery count, starting at 1.
    pub attempt: u32,
    /// The time since the worker received the message.
    pub elapsed: Duration,
    /// Whether the handler has succeeded, so that the message only waits for its outputs or its
    /// commit.
    pub is_settling: bool,
}

/// The methods of [`ListenerContainer`] that only Corriere's own crates call.
#[ext(ListenerContainerInspectionInternals)]
#[doc(hidden)]
pub impl ListenerContainer {
    /// Returns the id that [`ContainerId::current`] has in this container's handlers.
    fn container_id(&self) -> ContainerId {
        self.shared().id
    }

    /// Returns the listener's counters and sampled latencies. Latencies are sampled only while this
    /// method is called about every second.
    fn measure(&self) -> Measurement {
        let shared = self.shared();
        let handled = shared.statistics.counters.handled.load(Ordering::Relaxed);
        shared.statistics.recorder.collect(
            handled,
            shared.statistics.counters.failed.load(Ordering::Relaxed),
        )
    }

    /// Returns the latest 50 failures, newest first.
    fn recent_failures(&self) -> Vec<RecentFailure> {
        self.shared().statistics.recorder.failures()
    }

    /// Returns the latest 200 messages that wait for a retry.
    fn scheduled_retries(&self) -> Vec<ScheduledRetry> {
        self.shared().statistics.recorder.retries()
    }

    /// Returns what each worker is doing.
    fn worker_activities(&self) -> Vec<WorkerActivity> {
        let windows = self.shared().workers.pool().windows();

        let mut workers = Vec::new();
        for (worker, window) in windows {
            let message = window.activities().pop().map(|activity| ActiveMessage {
                id: activity.delivery.headers().jms_message_id(),
                group: activity.delivery.group_id().map(Arc::from),
                attempt: activity.delivery.delivery_count(),
                elapsed: activity.started_at.elapsed(),
                is_settling: activity.has_succeeded,
            });
            workers.push(WorkerActivity { worker, message });
        }

        workers
    }
}
