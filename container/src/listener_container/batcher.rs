//! Collects messages into batches for a batch listener.

use std::time::Duration;

use corriere_core::{Consumer, Delivery};

use crate::config::ListenerOptions;

/// Collects messages into batches for one worker.
///
/// The batch size is halved after a failed batch. Otherwise it is doubled, up to the configured size. A
/// poison message is therefore eventually isolated in a batch of one, where normal redelivery and
/// dead-lettering apply.
pub(super) struct Batcher {
    size: usize,
    linger: Duration,
    limit: usize,
}

impl Batcher {
    pub(super) fn new(options: &ListenerOptions) -> Self {
        let size = options.batch.size as usize;
        Self { size, linger: options.batch.linger, limit: size }
    }

    /// Receives messages into `batch` until the batch is full or the linger time has elapsed. `batch` must
    /// already contain its first message. Cancel safe.
    pub(super) async fn fill(&self, batch: &mut Vec<Delivery>, consumer: &Consumer) {
        let receive = async {
            // A redelivered message is likely to fail again or to crash the process, so it ends the batch.
            while batch.len() < self.limit && batch.last().is_some_and(|last| last.delivery_count() == 1) {
                // The worker's next receive reports a closed or failed consumer.
                let Ok(Some(delivery)) = consumer.receive_unacked().await else { break };
                batch.push(delivery.with_pipelined_ack());
            }
        };
        // Use real time, so that a test does not need to advance its clock to receive a partial batch.
        let _ = tokio::time::timeout(self.linger, receive).await;
    }

    /// Adjusts the batch size limit after the handler has processed `length` messages. A failure sets the
    /// limit to half of `length`. A success doubles the limit, up to the configured batch size.
    pub(super) fn record(&mut self, length: usize, has_failed: bool) {
        self.limit =
            if has_failed { (length / 2).max(1) } else { self.size.min(self.limit.saturating_mul(2)) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_size_returns_to_the_maximum_when_batches_succeed_after_a_failure() {
        let mut batcher = Batcher { size: 4, linger: Duration::ZERO, limit: 4 };
        batcher.record(1, true);
        batcher.record(1, false);
        batcher.record(2, false);
        assert_eq!(batcher.limit, 4);
    }
}
