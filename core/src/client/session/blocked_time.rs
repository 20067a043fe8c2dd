//! Measures how long a handler's sends are blocked.
//!
//! The listener's status uses this time to show back pressure. The time does not count towards the
//! handler's timeout. The timeout also excludes waits for a database connection or a lock that
//! other handlers hold.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The shortest wait that counts as blocked.
///
/// A shorter wait is the normal cost of a send and counts towards the timeout, so a handler that
/// sends in an endless loop still times out.
const MIN_BLOCKED_WAIT: Duration = Duration::from_millis(100);

tokio::task_local! {
    static CURRENT: BlockedTime;
}

/// The time for which the sends of a future have waited for a full or unavailable broker.
#[derive(Clone, Debug, Default)]
pub struct BlockedTime(Arc<Mutex<Waits>>);

#[derive(Debug, Default)]
struct Waits {
    pending_sends: usize,
    /// The start of the current wait. A wait starts with the first pending send, and starts again
    /// whenever the broker answers a send.
    since: Option<Instant>,
    earlier: Duration,
    /// When the current call of [`BlockedTime::exclude`] began.
    excluded_since: Option<Instant>,
}

impl BlockedTime {
    /// Runs `future`, and measures the sends that it awaits.
    pub fn measure<F: Future>(&self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self.clone(), future)
    }

    /// Returns the `BlockedTime` that is measuring the calling future, if any.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// Runs `wait` without counting its duration towards the calling handler's timeout. Calls must
    /// not overlap.
    pub async fn exclude<F: Future>(wait: F) -> F::Output {
        let _excluded = Self::current().map(ExcludedWait::begin);
        wait.await
    }

    /// Returns how long the pending sends have waited for an answer, or zero if no send is pending.
    #[must_use]
    pub fn present_wait(&self) -> Duration {
        self.0
            .lock()
            .since
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns the total blocked time so far, including a wait that is still in progress.
    #[must_use]
    pub fn total(&self) -> Duration {
        let waits = self.0.lock();
        waits.total()
            + waits
                .excluded_since
                .map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Waits {
    fn total(&self) -> Duration {
        match self.since.map(|since| since.elapsed()) {
            Some(wait) if wait >= MIN_BLOCKED_WAIT => self.earlier + wait,
            _ => self.earlier,
        }
    }
}

/// A guard that measures a wait for something other than a send. Dropping the guard ends the wait.
struct ExcludedWait(BlockedTime);

impl ExcludedWait {
    fn begin(time: BlockedTime) -> Self {
        time.0.lock().excluded_since = Some(Instant::now());
        Self(time)
    }
}

impl Drop for ExcludedWait {
    fn drop(&mut self) {
        let mut waits = self.0.0.lock();
        if let Some(since) = waits.excluded_since.take() {
            waits.earlier += since.elapsed();
        }
    }
}

/// A guard that marks a send as waiting for the broker. Dropping the guard ends the wait.
pub(super) struct PendingSend(BlockedTime);

impl PendingSend {
    /// Starts measuring a send. Returns `None` if called outside [`BlockedTime::measure`].
    #[inline]
    pub(super) fn begin() -> Option<Self> {
        let time = BlockedTime::current()?;
        {
            let mut waits = time.0.lock();
            waits.pending_sends += 1;
            waits.since.get_or_insert_with(Instant::now);
        }
        Some(Self(time))
    }
}

impl Drop for PendingSend {
    fn drop(&mut self) {
        let mut waits = self.0.0.lock();
        waits.earlier = waits.total();
        waits.pending_sends -= 1;
        waits.since = if waits.pending_sends > 0 {
            Some(Instant::now())
        } else {
            None
        };
    }
}
