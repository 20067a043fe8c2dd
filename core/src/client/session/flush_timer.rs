//! The timer of `jms.optimizedAckScheduledAckInterval`.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use super::SessionInner;
use crate::id::SubscriptionId;

/// Handle to a task that periodically flushes a consumer's batched acks. Dropping the handle aborts
/// the task.
#[derive(Debug)]
pub(super) struct FlushTimer(AbortHandle);

impl FlushTimer {
    /// Starts the timer, which does not keep the session alive. Returns `None` outside a tokio
    /// runtime.
    pub(super) fn start(
        interval: Duration,
        session: &Arc<SessionInner>,
        subscription: SubscriptionId,
    ) -> Option<Self> {
        let clock = session.connection.clock().clone();
        let session = Arc::downgrade(session);

        let Ok(runtime) = Handle::try_current() else {
            tracing::warn!(
                "consumer created outside a tokio runtime; ignoring \
                 `jms.optimizedAckScheduledAckInterval`"
            );
            return None;
        };

        let task = runtime.spawn(async move {
            loop {
                clock.sleep(interval).await;
                let Some(session) = session.upgrade() else {
                    return;
                };
                drop(session.flush_consumer_acks(subscription));
            }
        });
        Some(Self(task.abort_handle()))
    }
}

impl Drop for FlushTimer {
    fn drop(&mut self) {
        self.0.abort();
    }
}
