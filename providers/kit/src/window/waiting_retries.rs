//! Lets an operator list the messages that await their redelivery in a window, and end their waits.

use std::sync::Arc;

use corriere_core::provider::{RetryChange, RetryRequest, WaitingRetry};
use tokio::time::Instant;

use super::Window;

impl<T> Window<T> {
    /// Returns the delayed messages that `request` selects, and applies its change to them.
    pub(crate) fn waiting_retries(
        &mut self,
        request: &RetryRequest,
        now: Instant,
    ) -> Vec<WaitingRetry> {
        let mut retries = Vec::new();
        let mut places = Vec::new();
        for (&(due, arrival), entry) in &self.backlog.delayed {
            // A message without `retry_at` has not failed. It is only waiting, for example because
            // its handler sends to a destination that is full.
            if entry.incoming.retry_at.is_some() && request.selects(&entry.incoming.message) {
                retries.push(WaitingRetry {
                    message: Arc::clone(&entry.incoming.message),
                    failures: entry.attempts.failures(),
                    last_error: entry.incoming.last_error.clone(),
                    delay: due.saturating_duration_since(now),
                });
                places.push((due, arrival));
            }
        }

        if let Some(change) = &request.change {
            for (due, arrival) in places {
                self.end_wait(due, arrival, change);
            }
            self.unblock_consumers();
        }

        retries
    }

    fn end_wait(&mut self, due: Instant, arrival: u64, change: &RetryChange) {
        let Some(mut entry) = self.backlog.delayed.remove(&(due, arrival)) else {
            return;
        };
        entry.incoming.retry_at = None;
        match change {
            RetryChange::RunNow => self.backlog.make_ready(entry),
            RetryChange::Delete => self.backlog.finish(entry),
            RetryChange::DeadLetter(cause) => self
                .backlog
                .reject(entry, self.first_policy.attribute(cause)),
        }
    }

    /// Shortens each consumer's wait after an operator has ended delays. A consumer waits no longer
    /// than the last blocking message that is still delayed.
    pub(super) fn unblock_consumers(&mut self) {
        let last_blocking = self
            .backlog
            .delayed
            .iter()
            .rfind(|(_, entry)| entry.is_blocking);
        let end = last_blocking.map(|((due, _), _)| *due);
        // If no blocking message is left, `end` is `None`. `None` compares as less than any time,
        // so `min` then clears the wait.
        self.ordered_retry_at = self.ordered_retry_at.min(end);
        for consumer in self.consumers.values_mut() {
            consumer.blocked_until = consumer.blocked_until.min(end);
        }
    }
}
