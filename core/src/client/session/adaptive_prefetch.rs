//! Adapts a consumer's prefetch size to the speed of its application.
//!
//! A fast consumer needs a large prefetch to hide the round trip to the broker. A slow consumer
//! needs a small prefetch, so that messages do not wait in its buffer while other consumers are
//! idle.

use std::time::{Duration, Instant};

/// The target time for the application to process a full prefetch buffer.
const BUFFERED_WORK: Duration = Duration::from_millis(100);
/// The largest prefetch size, which is ActiveMQ's default for queues.
const MAX_MESSAGES: u32 = 1_000;
/// The maximum total size of a consumer's prefetched messages. ActiveMQ does not limit prefetch by
/// size.
const MAX_BYTES: usize = 16 * 1024 * 1024;
/// The maximum factor by which the prefetch size can grow or shrink in one adjustment.
///
/// This limits the effect of an unusually fast or slow message.
const MAX_STEP_FACTOR: u32 = 4;

/// Computes a consumer's prefetch size from the measured processing time, which is the time from
/// receiving one message to requesting the next.
#[derive(Debug)]
pub(super) struct AdaptivePrefetch {
    minimum: u32,
    maximum: u32,
    /// Whether only successfully processed messages may increase the prefetch.
    ///
    /// This is set if the broker counts how often a message is returned to it, and may drop the
    /// message because of that count. Even a message that was only prefetched is then at risk.
    is_cautious: bool,
    /// The current busy period, or `None` while the application waits for a message.
    busy: Option<Busy>,
    /// The processing time that the sample had accumulated before the current busy period.
    sample_time: Duration,
    sample_messages: u32,
    sample_bytes: usize,
}

/// A period in which the application processes messages without a break.
#[derive(Clone, Copy, Debug)]
struct Busy {
    since: Instant,
    /// The time at which the sample will have lasted [`BUFFERED_WORK`].
    sample_end: Instant,
}

impl AdaptivePrefetch {
    /// Creates the state for a new consumer. The prefetch size never exceeds `limit`, even if
    /// `minimum` is higher.
    pub(super) fn new(minimum: u32, limit: Option<u32>) -> Self {
        let maximum = limit.unwrap_or(MAX_MESSAGES).min(MAX_MESSAGES);
        Self {
            minimum: minimum.min(maximum),
            maximum,
            is_cautious: false,
            busy: None,
            sample_time: Duration::ZERO,
            sample_messages: 0,
            sample_bytes: 0,
        }
    }

    /// Creates the state for a broker that
    /// [limits returns](crate::provider::Profile::limits_returns).
    pub(super) fn cautious(limit: u32) -> Self {
        Self {
            is_cautious: true,
            ..Self::new(1, Some(limit))
        }
    }

    /// Records that the application has released a message.
    ///
    /// A cautious consumer then restarts its measurement. During an outage, handlers fail quickly,
    /// and that speed must not increase the prefetch.
    pub(super) fn on_release(&mut self) {
        if self.is_cautious {
            *self = Self::cautious(self.maximum);
        }
    }

    /// Returns the prefetch size to use until the processing time has been measured.
    pub(super) fn initial(&self) -> u32 {
        if self.is_cautious {
            self.minimum
        } else {
            self.minimum.max(2).min(self.maximum)
        }
    }

    /// Records that the application has called `receive`.
    ///
    /// `bytes` is the size of the message that it got, or `None` if no message was available.
    /// Returns the new prefetch size if it should change from `current`.
    #[inline]
    pub(super) fn on_request(
        &mut self,
        now: Instant,
        bytes: Option<usize>,
        current: u32,
    ) -> Option<u32> {
        self.sample_bytes += bytes.unwrap_or(0);
        let Some(Busy { since, sample_end }) = self.busy else {
            self.set_busy(now, bytes.is_some());
            return None;
        };

        self.sample_messages += 1;
        let is_complete =
            self.sample_messages >= current || now >= sample_end || self.sample_bytes >= MAX_BYTES;
        if !is_complete && bytes.is_some() {
            return None;
        }

        self.sample_time += now.saturating_duration_since(since);
        let target = if is_complete {
            self.end_sample(current)
        } else {
            None
        };
        self.set_busy(now, bytes.is_some());
        target
    }

    fn set_busy(&mut self, now: Instant, is_busy: bool) {
        let remaining = BUFFERED_WORK.saturating_sub(self.sample_time);
        self.busy = is_busy.then(|| Busy {
            since: now,
            sample_end: now + remaining,
        });
    }

    fn end_sample(&mut self, current: u32) -> Option<u32> {
        let average_bytes = std::mem::take(&mut self.sample_bytes) / self.sample_messages as usize;
        let per_message =
            std::mem::take(&mut self.sample_time) / std::mem::take(&mut self.sample_messages);
        let ideal = u32::try_from(BUFFERED_WORK.as_nanos() / per_message.as_nanos().max(1))
            .unwrap_or(u32::MAX);

        // The prefetch includes the message that is being processed. With a prefetch of 1, each
        // message would therefore wait for a round trip to the broker.
        let least = if per_message < 2 * BUFFERED_WORK {
            2
        } else {
            1
        };
        let target = ideal
            .max(least)
            .min(u32::try_from(MAX_BYTES / average_bytes.max(1)).unwrap_or(u32::MAX))
            .clamp(
                current / MAX_STEP_FACTOR,
                current.saturating_mul(MAX_STEP_FACTOR),
            )
            .clamp(self.minimum, self.maximum);

        // Each change is a command to the broker, so small changes are skipped.
        let is_significant =
            target <= current / 2 || target / 2 >= current || target == self.maximum;
        (is_significant && target != current).then_some(target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a consumer that waits one second for each message of size `bytes`, then processes
    /// it for the next of `durations_micros`.
    ///
    /// The prefetch size starts at `initial`. Returns each new prefetch size, in order.
    fn changes(
        initial: u32,
        bytes: usize,
        durations_micros: impl IntoIterator<Item = u64>,
    ) -> Vec<u32> {
        let mut adaptive = AdaptivePrefetch::new(1, None);
        let mut now = Instant::now();
        let mut changes = Vec::new();
        for micros in durations_micros {
            let current = changes.last().copied().unwrap_or(initial);
            now += Duration::from_secs(1);
            changes.extend(adaptive.on_request(now, Some(bytes), current));
            now += Duration::from_micros(micros);
            changes.extend(adaptive.on_request(now, None, current));
        }
        changes
    }

    #[test]
    fn prefetch_size_adapts_to_processing_time_and_ignores_idle_time() {
        assert_eq!(changes(2, 100, [5; 3_000]), [8, 32, 128, 512, 1_000]);
        assert_eq!(changes(2, 100, [5_000; 200]), [8, 20]);
        assert_eq!(changes(1_000, 100, [500_000; 10]), [250, 62, 15, 3, 1]);
    }

    #[test]
    fn prefetch_grows_only_to_the_configured_limit() {
        let mut adaptive = AdaptivePrefetch::new(1, Some(9));
        let mut current = 2;
        let now = Instant::now();
        for _ in 0..100 {
            current = adaptive
                .on_request(now, Some(100), current)
                .unwrap_or(current);
        }
        assert_eq!(current, 9);
    }

    #[test]
    fn cautious_prefetch_starts_at_one_and_does_not_grow_with_failures() {
        let mut adaptive = AdaptivePrefetch::cautious(250);
        let now = Instant::now();
        assert_eq!(adaptive.initial(), 1);
        for _ in 0..10 {
            adaptive.on_release();
            assert_eq!(adaptive.on_request(now, Some(100), 1), None);
        }
        assert_eq!(adaptive.on_request(now, Some(100), 1), Some(4));
    }

    #[test]
    fn prefetch_is_limited_by_the_size_of_the_messages() {
        assert_eq!(changes(2, 1 << 20, [5; 200]), [8, 16]);
    }

    #[test]
    fn prefetch_size_grows_back_after_a_single_slow_message() {
        assert_eq!(
            changes(1_000, 100, [9_000_000].into_iter().chain([5; 250])),
            [250, 1_000]
        );
    }
}
