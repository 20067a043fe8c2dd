//! Collects messages into batches for a batch listener.

use std::time::Duration;

use corriere_core::client::OwnedSession;
use corriere_core::internal::DeliveryInternals;
use corriere_core::provider::Dispatch;
use corriere_core::{Consumer, Delivery};
use tokio::time::{Instant, timeout};

use crate::config::ListenerOptions;

/// The maximum wait for each further message once a batch contains a redelivered message.
///
/// A longer wait could be futile, because a provider may hold back all other messages until the
/// redelivered message is settled. For example, the provider may suspect that message of causing a
/// crash. This limit does not apply while `Batcher::expects_retries` is set.
const REDELIVERY_LINGER: Duration = Duration::from_millis(50);

/// Collects messages into batches for one worker.
///
/// The batcher also isolates a bad message in a batch of its own, where redelivery and
/// dead-lettering apply as usual:
///
/// - To find a message that makes its batch fail, the batcher halves the batch size after each
///   failure.
/// - To find a message that crashes the process, the batcher starts with small batches after each
///   restart. The messages ahead of the bad message are handled in growing batches, until the bad
///   message comes first.
pub(crate) struct Batcher {
    size: usize,
    linger: Duration,
    /// The maximum number of messages in the next batch. A failure halves the limit, and a success
    /// doubles it.
    limit: usize,
    /// The maximum size of a batch that has a redelivered message. The limit starts at 1, and only
    /// the success of such a batch raises it.
    redelivery_limit: usize,
    /// Whether more retries are expected, because messages have failed and will come due one by
    /// one. The flag is cleared when a batch has waited for further retries and none has arrived.
    expects_retries: bool,
}

impl Batcher {
    pub(crate) fn new(options: &ListenerOptions) -> Self {
        let size = options.batch.size as usize;
        Self {
            size,
            linger: options.batch.linger,
            limit: size,
            redelivery_limit: 1,
            expects_retries: false,
        }
    }

    /// Receives messages into `batch` until the batch is full or the linger time has elapsed.
    /// `batch` must already contain its first message. Cancel safe.
    pub(crate) async fn fill(
        &self,
        batch: &mut Vec<Delivery>,
        session: &OwnedSession,
        consumer: &Consumer,
    ) {
        let mut has_redelivered = batch[0].delivery_count() > 1;
        // A crash counts against every redelivered message of its batch. A message on its last
        // attempt therefore runs alone, so that another message's crash cannot dead-letter it.
        if has_redelivered && batch[0].is_last_attempt() {
            return;
        }

        // Use real time, so that a test does not need to advance its clock to receive a partial
        // batch.
        let start = Instant::now();
        while batch.len() < self.limit {
            let takes_redelivered = batch.len() < self.redelivery_limit;
            if has_redelivered && !takes_redelivered {
                return;
            }

            let fits = |next: &Dispatch| {
                next.delivery_count == 1 || (takes_redelivered && !next.is_last_attempt)
            };
            let mut wait = self.linger.saturating_sub(start.elapsed());
            if has_redelivered && !self.expects_retries {
                wait = wait.min(REDELIVERY_LINGER);
            }

            // Just end the batch if the consumer has closed or failed. The worker's next receive
            // reports the problem.
            let Ok(Some(delivery)) = timeout(wait, session.receive_if(consumer, &fits)).await
            else {
                return;
            };
            has_redelivered |= delivery.delivery_count() > 1;
            batch.push(delivery.with_pipelined_ack());
        }
    }

    /// Records that a handler call for `length` messages has ended, and that no retry is needed.
    pub(crate) fn on_success(&mut self, length: usize, has_redelivered: bool) {
        if has_redelivered {
            if length == 1 && self.limit.min(self.redelivery_limit) > 1 {
                self.expects_retries = false;
            }
            self.redelivery_limit = self.redelivery_limit.max(length.saturating_mul(2));
        }
        self.limit = self.size.min(self.limit.saturating_mul(2));
    }

    /// Records that a batch of `length` messages has failed.
    pub(crate) fn on_failure(&mut self, length: usize) {
        self.limit = (length / 2).max(1);
        self.expects_retries = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_size_returns_to_the_maximum_when_batches_succeed_after_a_failure() {
        let mut batcher = Batcher {
            size: 4,
            linger: Duration::ZERO,
            limit: 4,
            redelivery_limit: 1,
            expects_retries: false,
        };
        batcher.on_failure(1);
        batcher.on_success(1, false);
        batcher.on_success(2, false);
        assert_eq!(batcher.limit, 4);
    }
}
