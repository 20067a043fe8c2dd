//! Ends the redelivery delays that the fault has caused.
//!
//! The test does not know about these delays, so it would never advance the clock for them.
//!
//! A delay ends only after the application has done all its other work. This lets later messages
//! overtake the delayed message wherever they can. The delay of a late retry also lasts through
//! further stages of the test. It ends early if the test waits for something other than idle
//! listeners, such as a reply.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{CallId, TestRun};

/// The application counts as idle if it has called no handler for this long.
const QUIET_TIME: Duration = Duration::from_millis(25);
/// Replaces [`QUIET_TIME`] for a late retry, which must outlast the test's own queries and calls.
const LATE_QUIET_TIME: Duration = Duration::from_millis(200);
/// The longest time for which [`TestRun::keep_delays`] keeps a delay. The limit is needed because
/// the test may be waiting for a result that depends on the delayed message.
const MAX_HOLD_TIME: Duration = Duration::from_secs(5);

impl TestRun {
    /// Returns whether the message of `call`, which has failed because of the fault, waits for its
    /// retry. Otherwise the message is redelivered at once.
    pub(crate) fn delays_retry(&self, call: CallId) -> bool {
        self.state.lock().delays_retry(call)
    }

    /// Ends the test's stage now that the application is idle. Returns `false` if the stage goes
    /// on, because a delay has been skipped.
    pub(crate) fn end_stage(&self) -> bool {
        let outlasts_stage = self.state.lock().outlasts_stage();
        if !outlasts_stage && self.skip_delay() {
            return false;
        }
        self.state.lock().ended_stages += 1;
        true
    }

    /// Records that the test moves the clock. A late retry cannot wait beyond this point, because
    /// its handler's timers would start later than the test has planned.
    pub(crate) fn on_advance(&self) {
        self.state.lock().can_be_late = false;
    }

    /// Moves the clock towards the end of a delay that the fault has caused. Returns `false` if
    /// there is none.
    fn skip_delay(&self) -> bool {
        let Some((_, clock)) = self.application.lock().clone() else {
            return false;
        };
        let Some(time) = self.state.lock().time_to_skip() else {
            return false;
        };
        clock.advance(time);
        true
    }

    /// Suspends [`Self::skip_delays_when_quiet`] until the returned value is dropped.
    pub(crate) fn keep_delays(&self) -> Arc<()> {
        Arc::clone(&self.delay_holders)
    }

    /// Ends the fault's delays whenever the application is quiet.
    ///
    /// A test needs this if it waits for something other than idle listeners, such as a reply. Poll
    /// the future in the test's own task, so that it cannot end a delay between two consecutive
    /// sends.
    pub(crate) async fn skip_delays_when_quiet(&self) -> Infallible {
        let quiet_time = if self.state.lock().is_late() {
            LATE_QUIET_TIME
        } else {
            QUIET_TIME
        };
        let mut progress = self.progress();
        let mut quiet_since = Instant::now();

        loop {
            sleep(QUIET_TIME).await;
            let current = self.progress();
            if current != progress {
                progress = current;
                quiet_since = Instant::now();
            }

            let is_kept = Arc::strong_count(&self.delay_holders) > 1;
            let required = if is_kept { MAX_HOLD_TIME } else { quiet_time };
            if quiet_since.elapsed() >= required {
                self.skip_delay();
            }
        }
    }

    /// Returns the number of calls that have begun, and the number of the test's stages that have
    /// ended.
    fn progress(&self) -> (usize, u32) {
        let state = self.state.lock();
        (state.calls.len(), state.ended_stages)
    }
}
