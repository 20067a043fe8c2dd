//! Measures how long the process waits for its disks.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The upper bounds of the buckets, in seconds.
const BOUNDS: [f64; 9] = [0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, f64::INFINITY];

/// The durations of all fsyncs of files on the real file system.
pub static FSYNC_LATENCY: Latency = Latency {
    counts: [const { AtomicU64::new(0) }; BOUNDS.len()],
    micros: AtomicU64::new(0),
};

/// A histogram of durations.
#[derive(Debug)]
pub struct Latency {
    counts: [AtomicU64; BOUNDS.len()],
    micros: AtomicU64,
}

impl Latency {
    pub(super) fn record(&self, duration: Duration) {
        let bucket = BOUNDS.partition_point(|bound| *bound < duration.as_secs_f64());
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        self.micros
            .fetch_add(duration.as_micros() as u64, Ordering::Relaxed);
    }

    /// Returns each bucket's upper bound in seconds, and the number of durations between the
    /// previous bound and it.
    pub fn buckets(&self) -> impl Iterator<Item = (f64, u64)> {
        BOUNDS.into_iter().zip(
            self.counts
                .iter()
                .map(|count| count.load(Ordering::Relaxed)),
        )
    }

    /// Returns the sum of all durations.
    pub fn sum(&self) -> Duration {
        Duration::from_micros(self.micros.load(Ordering::Relaxed))
    }
}
