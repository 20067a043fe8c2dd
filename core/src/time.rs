//! Timestamps and the clock abstraction.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::sync::watch;

/// Milliseconds since 1970-01-01T00:00:00Z, as in `JMSTimestamp` and `JMSExpiration`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Adds `duration`, saturating on overflow.
    #[must_use]
    pub fn saturating_add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(milliseconds(duration)))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

impl From<SystemTime> for Timestamp {
    /// Converts a system time. A time before 1970 becomes zero.
    fn from(time: SystemTime) -> Self {
        Self(milliseconds(time.duration_since(UNIX_EPOCH).unwrap_or_default()))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms", self.0)
    }
}

/// The time source for brokers, clients and listener containers. Clones share the same clock.
///
/// [`Clock::system`] follows the wall clock but never goes backwards. [`Clock::manual`] moves only on
/// [`Clock::advance`], so tests can skip redelivery delays without pausing tokio's clock.
#[derive(Clone, Debug)]
pub struct Clock(Source);

#[derive(Clone, Debug)]
enum Source {
    System,
    Manual(Arc<Manual>),
}

#[derive(Debug)]
struct Manual {
    now: Mutex<Timestamp>,
    changes: watch::Sender<Timestamp>,
}

impl Clock {
    /// Returns the system clock, which never goes backwards.
    ///
    /// If the wall clock jumps forwards, for example after the machine resumes from sleep, this clock jumps
    /// too. Backward jumps are ignored so that they cannot delay timers.
    #[must_use]
    pub fn system() -> Self {
        Self(Source::System)
    }

    /// Creates a clock that stays at `start` until it is advanced.
    #[must_use]
    pub fn manual(start: Timestamp) -> Self {
        Self(Source::Manual(Arc::new(Manual { now: Mutex::new(start), changes: watch::Sender::new(start) })))
    }

    /// Returns the current time.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        match &self.0 {
            Source::System => system_now(),
            Source::Manual(manual) => *manual.now.lock(),
        }
    }

    /// Returns the time since an arbitrary origin. For measuring intervals, this is cheaper and more precise
    /// than [`Clock::now`].
    #[doc(hidden)]
    #[must_use]
    pub fn monotonic(&self) -> Duration {
        match &self.0 {
            Source::System => system_monotonic(),
            Source::Manual(manual) => Duration::from_millis(manual.now.lock().0),
        }
    }

    /// Advances a manual clock and wakes the tasks whose sleep has elapsed.
    ///
    /// # Panics
    /// Panics if called on the system clock.
    pub fn advance(&self, by: Duration) {
        let Source::Manual(manual) = &self.0 else {
            panic!("only a manual clock can be advanced; this is the system clock");
        };
        let now = {
            let mut now = manual.now.lock();
            *now = now.saturating_add(by);
            *now
        };
        manual.changes.send_replace(now);
    }

    /// Waits until this clock reaches `until`. Cancel safe.
    pub async fn sleep_until(&self, until: Timestamp) {
        match &self.0 {
            Source::System => loop {
                let now = self.now();
                if now >= until {
                    return;
                }
                // Sleep at most a day at a time: tokio limits the duration, and the wall clock may jump.
                tokio::time::sleep(until.since(now).min(Duration::from_hours(24))).await;
            },
            Source::Manual(manual) => {
                let mut changes = manual.changes.subscribe();
                // Cannot fail: `self` keeps the sender alive.
                let _ = changes.wait_for(|now| *now >= until).await;
            }
        }
    }

    /// Waits until `duration` has elapsed on this clock. Cancel safe.
    pub async fn sleep(&self, duration: Duration) {
        self.sleep_until(self.now().saturating_add(duration)).await;
    }
}

fn system_monotonic() -> Duration {
    static START: OnceLock<Instant> = OnceLock::new();
    START.get_or_init(Instant::now).elapsed()
}

fn system_now() -> Timestamp {
    static CLOCK: MonotonicWallClock = MonotonicWallClock::new();
    CLOCK.read(system_monotonic(), || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// Wall-clock time that never goes backwards, computed as monotonic time plus an offset.
struct MonotonicWallClock {
    /// Largest observed offset of the wall clock from the monotonic clock, in nanoseconds.
    offset: AtomicU64,
    /// The monotonic time, in nanoseconds, at which to read the wall clock again and update `offset`.
    next_measurement: AtomicU64,
}

impl MonotonicWallClock {
    const fn new() -> Self {
        Self { offset: AtomicU64::new(0), next_measurement: AtomicU64::new(0) }
    }

    /// Returns the current time, computed as `monotonic` plus the wall clock's offset. The offset rarely
    /// changes, so `wall` is called to read the wall clock at most once per millisecond.
    fn read(&self, monotonic: Duration, wall: impl FnOnce() -> Duration) -> Timestamp {
        const MILLISECOND: u64 = 1_000_000;
        let monotonic = nanoseconds(monotonic);
        if monotonic >= self.next_measurement.load(Ordering::Acquire) {
            self.offset.fetch_max(nanoseconds(wall()).saturating_sub(monotonic), Ordering::Relaxed);
            self.next_measurement.store(monotonic.saturating_add(MILLISECOND), Ordering::Release);
        }
        Timestamp(monotonic.saturating_add(self.offset.load(Ordering::Relaxed)) / MILLISECOND)
    }
}

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Default for Clock {
    fn default() -> Self {
        Self::system()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn manual_clock_wakes_sleepers_only_when_advanced() {
        let clock = Clock::manual(Timestamp(1_000));
        let sleeper = tokio::spawn({
            let clock = clock.clone();
            async move { clock.sleep(Duration::from_secs(5)).await }
        });
        clock.advance(Duration::from_secs(4));
        tokio::task::yield_now().await;
        assert!(!sleeper.is_finished());
        clock.advance(Duration::from_secs(3_600));
        sleeper.await.unwrap();
    }

    #[test]
    fn system_clock_follows_wall_clock_forwards_but_never_backwards() {
        let clock = MonotonicWallClock::new();
        let read = |monotonic: u64, wall: u64| {
            clock.read(Duration::from_millis(monotonic), || Duration::from_millis(wall))
        };
        assert_eq!(read(0, 7_200_000), Timestamp(7_200_000));
        assert_eq!(read(10, 3_600_010), Timestamp(7_200_010), "an hour back");
        assert_eq!(read(20, 3_600_020), Timestamp(7_200_020), "at the same pace");
        assert_eq!(read(30, 9_000_030), Timestamp(9_000_030), "forward");
    }

    #[test]
    fn timestamp_addition_saturates() {
        assert_eq!(Timestamp(u64::MAX - 1).saturating_add(Duration::MAX), Timestamp(u64::MAX));
    }
}
