//! The deadline that all steps of a graceful shutdown share.
//!
//! ```text
//! signal                                          `shutdown_timeout`            deadline
//!   |-- the service and all listeners finish their work --|-- settle and flush --|
//! ```

use std::time::Duration;

use tokio::time::Instant;

/// The extra time after `shutdown_timeout` in which the application releases messages, closes beans
/// and flushes.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// The minimum time for a shutdown step, even if earlier steps have used up all the time. Skipping
/// a step would lose or repeat work.
const MIN_STEP_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    began: Instant,
    pub(super) shutdown_timeout: Duration,
}

impl Deadline {
    pub(super) fn starting_now(shutdown_timeout: Duration) -> Self {
        Self {
            began: Instant::now(),
            shutdown_timeout,
        }
    }

    /// Returns the time until the service and the running handlers are cancelled.
    pub(super) fn left_for_work(self) -> Duration {
        self.shutdown_timeout.saturating_sub(self.began.elapsed())
    }

    /// Returns how long the handlers of a shutdown `phase` may keep running, assuming that the
    /// phase begins to stop now.
    pub(super) fn left_for_phase(self) -> Duration {
        self.left_for_work().max(MIN_STEP_TIME)
    }

    /// Returns the timeout for a shutdown step that runs after the listeners have stopped.
    pub(super) fn left_for_closing(self) -> Duration {
        let total = self.shutdown_timeout.saturating_add(SETTLING_TIME);
        total
            .saturating_sub(self.began.elapsed())
            .max(MIN_STEP_TIME)
    }
}
