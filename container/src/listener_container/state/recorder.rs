//! Remembers a listener's latest failures, and samples its latency, for the console.
//!
//! Recording a message that succeeds at its first attempt costs one comparison, unless the message
//! is chosen as a sample. Sampling begins only when someone collects the samples.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use corriere_core::{Clock, Delivery, Headers, MessageId, Timestamp};
use hashlink::LinkedHashMap;
use parking_lot::Mutex;

use crate::settlement::DeliveryOutcome;

const MAX_FAILURES: usize = 50;
const MAX_RETRIES: usize = 200;
const MAX_ERROR_BYTES: usize = 2_000;
/// The number of latency samples to aim for in each [`SAMPLING_INTERVAL`]. Up to twice as many are
/// taken if the message rate rises.
const SAMPLES: usize = 128;
const SAMPLING_INTERVAL: Duration = Duration::from_millis(900);
const MAX_KEPT_SAMPLES: usize = 512;
/// How long a retry stays listed after its due time. Another process may have received it.
pub(crate) const DUE_RETRY_LIFETIME: Duration = Duration::from_secs(10);
/// How long a retry stays listed if only the broker knows its due time.
pub(crate) const UNDATED_RETRY_LIFETIME: Duration = Duration::from_mins(15);

/// A failed call of a handler.
#[derive(Clone, Debug)]
pub struct RecentFailure {
    /// The time of the failure.
    pub at: Timestamp,
    /// The `JMSMessageID`.
    pub message_id: Option<String>,
    /// The delivery count, starting at 1.
    pub attempt: u32,
    /// What happened to the message.
    pub outcome: DeliveryOutcome,
    /// The beginning of the error, with its causes.
    pub error: String,
    /// The time spent on the message.
    pub elapsed: Duration,
}

/// A message that this process has returned to the broker for another attempt, and has not seen
/// since.
#[derive(Clone, Debug)]
pub struct ScheduledRetry {
    /// The time of the failure.
    pub failed_at: Timestamp,
    /// The `JMSMessageID`.
    pub message_id: Option<String>,
    /// The delivery count of the attempt that failed, starting at 1.
    pub attempt: u32,
    /// The beginning of the error, with its causes.
    pub error: String,
    /// The time of the next attempt, without jitter, or `None` if the broker's own policy decides.
    pub due_at: Option<Timestamp>,
    /// The message's group, whose later messages wait for it.
    pub group: Option<String>,
}

/// A listener's counters and its latest latencies.
#[derive(Clone, Debug, Default)]
pub struct Measurement {
    /// The number of messages that have succeeded since the start.
    pub handled: u64,
    /// The number of attempts that have failed since the start.
    pub failed: u64,
    /// The end time and the duration of each sampled call, oldest first. The samples are spread
    /// evenly over the successful calls.
    latencies: Vec<(Instant, Duration)>,
}

impl Measurement {
    /// Returns the median and the 99th percentile of the time to handle and settle a message. The
    /// percentiles describe the latest 512 samples. If `since` is given, samples from before that
    /// time are left out.
    #[must_use]
    pub fn percentiles(&self, since: Option<Instant>) -> Option<[Duration; 2]> {
        let recent = self
            .latencies
            .iter()
            .filter(|(ended_at, _)| Some(*ended_at) >= since);
        let mut latencies = Vec::from_iter(recent.map(|(_, latency)| *latency));
        latencies.sort_unstable();
        let at = |percent: usize| latencies.get(latencies.len() * percent / 100).copied();
        Some([at(50)?, at(99)?])
    }
}

#[derive(Debug)]
pub(crate) struct Recorder {
    /// The number of handled messages at which to take the next sample.
    next_sample: AtomicU64,
    samples: Mutex<Samples>,
    failures: Mutex<Failures>,
    clock: Clock,
}

#[derive(Debug, Default)]
struct Samples {
    latencies: VecDeque<(Instant, Duration)>,
    /// The number of messages from one sample to the next.
    stride: u64,
    /// The time at which `stride` was set, and the number of handled messages at that time.
    spaced_at: Option<(Instant, u64)>,
    /// The number of samples taken since `spaced_at`.
    taken: usize,
}

#[derive(Debug, Default)]
struct Failures {
    /// The latest failures, oldest first.
    recent: VecDeque<RecentFailure>,
    /// The waiting retries, ordered by the time of their latest failure.
    retries: LinkedHashMap<MessageId, ScheduledRetry>,
}

impl Recorder {
    pub(crate) fn new(clock: Clock) -> Self {
        let samples = Mutex::default();
        let failures = Mutex::default();
        Self {
            next_sample: AtomicU64::new(u64::MAX),
            samples,
            failures,
            clock,
        }
    }

    /// Records a successful call for `deliveries`. `handled` is the number of messages that were
    /// handled before this call.
    #[inline]
    pub(crate) fn on_handled(&self, deliveries: &[Delivery], started_at: Instant, handled: u64) {
        if handled >= self.next_sample.load(Ordering::Relaxed) {
            self.sample(started_at, handled);
        }
        for delivery in deliveries {
            if delivery.headers().redelivered() {
                self.forget_retry(delivery.headers());
            }
        }
    }

    #[cold]
    fn sample(&self, started_at: Instant, handled: u64) {
        let elapsed = started_at.elapsed();
        let mut samples = self.samples.lock();
        samples.latencies.push_back((started_at + elapsed, elapsed));
        if samples.latencies.len() > MAX_KEPT_SAMPLES {
            samples.latencies.pop_front();
        }

        samples.taken += 1;
        let is_full = samples.taken >= 2 * SAMPLES;
        self.next_sample.store(
            if is_full {
                u64::MAX
            } else {
                handled + samples.stride
            },
            Ordering::Relaxed,
        );
    }

    #[cold]
    pub(crate) fn forget_retry(&self, headers: &Headers) {
        if let Some(id) = &headers.message_id {
            self.failures.lock().retries.remove(id);
        }
    }

    /// Returns the samples, and adapts the sampling interval to the recent message rate.
    pub(crate) fn collect(&self, handled: u64, failed: u64) -> Measurement {
        let mut samples = self.samples.lock();
        if samples
            .spaced_at
            .is_none_or(|(time, _)| time.elapsed() >= SAMPLING_INTERVAL)
        {
            samples.stride = samples.spaced_at.map_or(0, |(time, earlier)| {
                handled.saturating_sub(earlier) / time.elapsed().as_secs().max(1) / SAMPLES as u64
            });
            samples.spaced_at = Some((Instant::now(), handled));
            samples.taken = 0;
            self.next_sample.store(0, Ordering::Relaxed);
        }

        let latencies = samples.latencies.iter().copied().collect();
        Measurement {
            handled,
            failed,
            latencies,
        }
    }

    /// Records that `delivery` is returned for another attempt, after `delay` if that is known.
    pub(crate) fn on_retry(&self, delivery: &Delivery, error: &str, delay: Option<Duration>) {
        let Some(id) = delivery.headers().message_id.clone() else {
            return;
        };
        let failed_at = self.clock.now();
        let retry = ScheduledRetry {
            failed_at,
            message_id: delivery.headers().jms_message_id(),
            attempt: delivery.delivery_count(),
            error: shorten(error),
            due_at: delay.map(|delay| failed_at.saturating_add(delay)),
            group: delivery.group_id().map(shorten),
        };

        let retries = &mut self.failures.lock().retries;
        retries.insert(id, retry);
        if retries.len() > MAX_RETRIES {
            retries.pop_front();
        }
    }

    /// Records a failed call.
    pub(crate) fn on_failed(
        &self,
        delivery: &Delivery,
        started_at: Instant,
        outcome: DeliveryOutcome,
        error: &str,
    ) {
        let mut failures = self.failures.lock();
        failures.recent.push_back(RecentFailure {
            at: self.clock.now(),
            message_id: delivery.headers().jms_message_id(),
            attempt: delivery.delivery_count(),
            outcome,
            error: shorten(error),
            elapsed: started_at.elapsed(),
        });

        if failures.recent.len() > MAX_FAILURES {
            failures.recent.pop_front();
        }
    }

    /// Returns the latest failures, newest first.
    pub(crate) fn failures(&self) -> Vec<RecentFailure> {
        self.failures.lock().recent.iter().rev().cloned().collect()
    }

    /// Returns the retries that are probably still waiting, in the order of their failures.
    pub(crate) fn retries(&self) -> Vec<ScheduledRetry> {
        let now = self.clock.now();
        let is_current = |retry: &&ScheduledRetry| match retry.due_at {
            Some(due_at) => now.since(due_at) < DUE_RETRY_LIFETIME,
            None => now.since(retry.failed_at) < UNDATED_RETRY_LIFETIME,
        };
        self.failures
            .lock()
            .retries
            .values()
            .filter(is_current)
            .cloned()
            .collect()
    }
}

fn shorten(error: &str) -> String {
    error[..error.floor_char_boundary(MAX_ERROR_BYTES)].to_owned()
}
