//! Takes the fetched records of one partition from librdkafka, and decodes them.
//!
//! Decoding costs about as much as the rest of a delivery. While there is a backlog, a *helper* in
//! the runtime's blocking pool therefore decodes the next batch beside the handlers. The receiver
//! decodes whatever the helper has not, so a single record crosses no thread, and a busy pool
//! delays nothing.

use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use corriere_core::panic::catch_panic_sync;
use corriere_provider_kit::Incoming;
use parking_lot::Mutex;
use rdkafka::consumer::base_consumer::PartitionQueue;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use tokio::sync::Notify;

use super::client::Events;
use crate::record::{Decoder, Tag};

/// The number of records without a gap from which the partition counts as having a backlog.
const BACKLOG_RECORDS: usize = 64;
/// The size at which a batch ends. A partition holds at most two batches.
const BATCH_BYTES: usize = 512 * 1024;

/// A record, or an error or the notice of the partition's end in its place among the records.
type Fetched = KafkaResult<Incoming<Tag>>;

pub(super) struct Records {
    /// The rest of the current batch.
    batch: VecDeque<Fetched>,
    /// The helper holds this lock for a whole batch, so the receiver does not wait for it.
    source: Arc<Mutex<Source>>,
    wake: Arc<Notify>,
}

struct Source {
    /// `None` once the partition has been given up.
    queue: Option<PartitionQueue<Events>>,
    decoder: Decoder,
    next_batch: VecDeque<Fetched>,
    /// The number of records since the queue was last found empty.
    streak: usize,
    /// Whether a helper has been spawned that has not begun yet.
    awaits_helper: bool,
}

impl Records {
    /// `wake` is notified when the helper has finished a batch.
    pub(super) fn new(queue: PartitionQueue<Events>, decoder: Decoder, wake: Arc<Notify>) -> Self {
        let source = Source {
            queue: Some(queue),
            decoder,
            next_batch: VecDeque::new(),
            streak: 0,
            awaits_helper: false,
        };
        Self {
            batch: VecDeque::new(),
            source: Arc::new(Mutex::new(source)),
            wake,
        }
    }

    /// Returns the next record, or `None` if librdkafka has none. The result is pending while the
    /// helper decodes it.
    pub(super) fn poll(&mut self) -> Poll<Option<Fetched>> {
        if let Some(fetched) = self.batch.pop_front() {
            return Poll::Ready(Some(fetched));
        }
        let Some(mut source) = self.source.try_lock() else {
            return Poll::Pending;
        };
        self.batch = take(&mut source.next_batch);
        let fetched = self.batch.pop_front().or_else(|| source.decode_next());
        if source.streak >= BACKLOG_RECORDS && !source.awaits_helper {
            source.awaits_helper = true;
            drop(source);
            self.spawn_helper();
        }
        Poll::Ready(fetched)
    }

    /// Returns `true` if librdkafka's position may be past a record that [`Self::poll`] has not
    /// returned yet.
    pub(super) fn is_ahead(&self) -> bool {
        !self.batch.is_empty()
            || self
                .source
                .try_lock()
                .is_none_or(|source| !source.next_batch.is_empty())
    }

    /// Calls `seek`, and discards the records that were taken from librdkafka before then.
    pub(super) fn discard_after(
        &mut self,
        seek: impl FnOnce() -> KafkaResult<()>,
    ) -> KafkaResult<()> {
        // The lock keeps the helper from mixing records from before and after the seek.
        let mut source = self.source.lock();
        seek()?;
        source.next_batch.clear();
        self.batch.clear();
        Ok(())
    }

    fn spawn_helper(&self) {
        let source = Arc::clone(&self.source);
        let wake = Arc::clone(&self.wake);
        tokio::task::spawn_blocking(move || {
            source.lock().decode_batch();
            wake.notify_one();
        });
    }
}

impl Drop for Records {
    fn drop(&mut self) {
        // A late helper would otherwise take records from the partition's next assignment, which
        // has the same queue.
        self.source.lock().queue = None;
    }
}

impl Source {
    fn decode_next(&mut self) -> Option<Fetched> {
        let polled = self.queue.as_ref()?.poll(Duration::ZERO);
        self.streak = if matches!(polled, Some(Ok(_))) {
            self.streak.saturating_add(1)
        } else {
            0
        };
        Some(polled?.map(|record| self.decoder.decode(&record)))
    }

    fn decode_batch(&mut self) {
        self.awaits_helper = false;
        let filled = catch_panic_sync(|| {
            let mut bytes = 0;
            while bytes < BATCH_BYTES
                && self.streak > 0
                && let Some(fetched) = self.decode_next()
            {
                bytes += fetched
                    .as_ref()
                    .map_or(0, |incoming| incoming.message.size());
                self.next_batch.push_back(fetched);
            }
        });
        if let Err(panic) = filled {
            // Continuing would lose the record.
            tracing::error!(%panic, "cannot decode a record from Kafka");
            self.next_batch
                .push_back(Err(KafkaError::MessageConsumptionFatal(Code::Inconsistent)));
        }
    }
}
