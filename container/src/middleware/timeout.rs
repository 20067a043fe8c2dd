//! Middleware that cancels a handler that runs for too long.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Once;
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::client::BlockedTime;
use tokio::time::{Instant, timeout_at};

use super::layer::{Middleware, Next};
use crate::listener::{Invocation, Outcome};

/// The error of a handler that exceeded its listener's `timeout`.
#[derive(Debug, thiserror::Error)]
#[error("the handler exceeded its `timeout` of {0:?}")]
pub struct HandlerTimeout(Duration);

/// Middleware that cancels a handler after a time limit. The limit is always measured in real time,
/// because a manual test clock does not affect how long a handler runs.
pub(crate) struct Timeout {
    limit: Duration,
    blocking_warning: Once,
}

impl Timeout {
    pub(crate) fn new(limit: Duration) -> Self {
        Self {
            limit,
            blocking_warning: Once::new(),
        }
    }

    /// Runs `handler`, and warns once if the handler blocks its thread for the whole time limit. A
    /// handler cannot be cancelled while it blocks.
    async fn watch_blocking(&self, handler: impl Future<Output = Outcome>) -> Outcome {
        let mut handler = pin!(handler);
        poll_fn(|context| {
            let start = Instant::now();
            let poll = handler.as_mut().poll(context);
            let blocked = start.elapsed();

            if blocked > self.limit {
                self.blocking_warning.call_once(|| {
                    tracing::warn!(
                        "the handler blocked its thread for {blocked:.1?}, so its `timeout` of {:?} could not cancel it; \
                         make the handler a plain `fn`, or move the blocking call into `tokio::task::spawn_blocking`",
                        self.limit
                    );
                });
            }

            poll
        })
        .await
    }
}

#[async_trait]
impl Middleware for Timeout {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        invocation.timeout = Some(self.limit);
        let blocked = BlockedTime::current().unwrap_or_default();
        let session = invocation.session().clone();
        let waited_before = blocked.total() + session.time_waited();

        let mut handler = pin!(self.watch_blocking(next.run(invocation)));
        let start = Instant::now();
        let Some(mut deadline) = start.checked_add(self.limit) else {
            return handler.await;
        };

        loop {
            if let Ok(outcome) = timeout_at(deadline, handler.as_mut()).await {
                return outcome;
            }

            // Certain waits do not count towards the timeout, because the message is not at fault.
            // The handler may have waited for its own blocked send, or for the blocked output of an
            // earlier message. It may also have waited for connections or a lock that other
            // handlers held.
            let waited = (blocked.total() + session.time_waited()).saturating_sub(waited_before);
            let used = start.elapsed().saturating_sub(waited);
            if used >= self.limit {
                return Outcome::Failed(HandlerTimeout(self.limit).into());
            }
            deadline = Instant::now() + (self.limit - used);
        }
    }
}
