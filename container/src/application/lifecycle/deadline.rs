//! The one deadline of a graceful shutdown.
//!
//! ```text
//! signal                                          `shutdown_timeout`            deadline
//!   |-- the service and all listeners finish their work --|-- settle and flush --|
//! ```

use std::time::Duration;

use tokio::time::Instant;

/// The time after `shutdown_timeout` for releasing messages, closing beans and flushing.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// The time that a step gets even if earlier ones have used up all of it. Skipping it would lose or repeat work.
const MIN_STEP_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    began: Instant,
    pub(super) shutdown_timeout: Duration,
}

impl Deadline {
    pub(super) fn starting_now(shutdown_timeout: Duration) -> Self {
        Self { began: Instant::now(), shutdown_timeout }
    }

    /// Returns the time until the service and the running handlers are cancelled.
    pub(super) fn left_for_work(self) -> Duration {
        self.shutdown_timeout.saturating_sub(self.began.elapsed())
    }

    /// Returns the time for the handlers of a phase that begins to stop now.
    pub(super) fn left_for_phase(self) -> Duration {
        self.left_for_work().max(MIN_STEP_TIME)
    }

    /// Returns the time for a step that follows the listeners.
    pub(super) fn left_for_closing(self) -> Duration {
        let total = self.shutdown_timeout.saturating_add(SETTLING_TIME);
        total.saturating_sub(self.began.elapsed()).max(MIN_STEP_TIME)
    }
}
