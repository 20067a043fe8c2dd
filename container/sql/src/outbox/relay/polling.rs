//! Decides when the relay looks for rows again.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use crate::outbox::route::Route;

/// The time from a send of this process to the first look for its row. The relay does not see the
/// application's commit, so it keeps looking, with ever longer pauses.
const FIRST_PAUSE: Duration = Duration::from_millis(2);
/// The time without work after which the relay rests.
const TIME_UNTIL_REST: Duration = Duration::from_secs(5);

pub(super) struct Polling {
    interval: Duration,
    resting_interval: Duration,
    worked_at: Instant,
    /// The next pause, which grows back to the interval.
    pause: Duration,
}

impl Polling {
    pub(super) fn new(interval: Duration, resting_interval: Duration) -> Self {
        Self {
            interval,
            resting_interval: resting_interval.max(interval),
            worked_at: Instant::now(),
            pause: interval,
        }
    }

    pub(super) fn on_work(&mut self) {
        self.worked_at = Instant::now();
    }

    /// Waits until the next look is due. A send of this process shortens the wait, but not below
    /// `minimum`. The interval applies even if it is shorter than that. This method is cancel safe.
    pub(super) async fn wait(&mut self, route: &Route, minimum: Duration) {
        let start = Instant::now();
        let minimum = minimum.min(self.interval);
        let pause = if self.worked_at.elapsed() > TIME_UNTIL_REST {
            self.resting_interval
        } else {
            self.pause.max(minimum)
        };

        let wait = async {
            tokio::select! {
                () = sleep(pause) => {}
                () = route.sending.notified() => {
                    self.on_work();
                    // On a direct route, the send has almost certainly bypassed the outbox.
                    if !route.is_direct() {
                        self.pause = FIRST_PAUSE.min(self.interval);
                    }
                    let look_at = Instant::now() + self.pause;
                    sleep_until(look_at.max(start + minimum).min(start + pause)).await;
                }
            }
            self.pause = (self.pause.saturating_mul(3) / 2).min(self.interval);
        };
        tokio::select! {
            () = wait => {}
            () = route.wakeup.notified() => self.on_work(),
        }
    }
}
