//! Ends the redelivery delays that the fault has caused. The test knows nothing of them, so it would never move the clock.
//!
//! A delay ends only once the application has done everything else, so that later messages overtake where they can.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Run;

/// The application counts as idle if it has called no handler for this long.
const QUIET_TIME: Duration = Duration::from_millis(25);
/// How long [`Run::keep_delays`] works. What the test waits for may itself be waiting for the delayed message.
const MAX_HOLD_TIME: Duration = Duration::from_secs(5);

impl Run {
    /// Moves the clock towards the end of such a delay. Returns `false` if there is none.
    pub(crate) fn skip_delay(&self) -> bool {
        let Some((_, clock)) = self.application.lock().clone() else { return false };
        let Some(time) = self.state.lock().time_to_skip() else { return false };
        clock.advance(time);
        true
    }

    /// Suspends [`Self::skip_delays_when_quiet`] until the returned value is dropped.
    pub(crate) fn keep_delays(&self) -> Arc<()> {
        Arc::clone(&self.delay_holders)
    }

    /// Serves a test that waits for something other than idle listeners, such as a reply. Poll it in the test's own task,
    /// so that it cannot act between two consecutive sends.
    pub(crate) async fn skip_delays_when_quiet(&self) -> Infallible {
        let (mut calls, mut last_call) = (0, Instant::now());
        loop {
            sleep(QUIET_TIME).await;
            let current = self.state.lock().calls.len();
            if current != calls {
                (calls, last_call) = (current, Instant::now());
            } else if Arc::strong_count(&self.delay_holders) == 1 || last_call.elapsed() > MAX_HOLD_TIME {
                self.skip_delay();
            }
        }
    }
}
