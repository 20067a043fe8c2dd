//! Limits the relay's unconfirmed sends to one destination.
//!
//! A send cannot be taken back. If it times out while it only waits behind other sends, the broker
//! still gets the message, and the retry of the row becomes a duplicate. So the relay starts only
//! as many sends as the broker has shown that it can answer in time.

use std::ops::RangeInclusive;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The number of sends that may start before the broker has answered any.
pub(super) const INITIAL_SENDS: usize = 10;
/// More sends than a batch has rows.
const MAX_SENDS: usize = 10_000;
/// The number of round trips that a window should cover, so that it grows quickly although the
/// answers are late.
const ROUND_TRIPS: u32 = 8;

pub(super) struct SendWindow {
    slots: Semaphore,
    progress: Mutex<Progress>,
}

struct Progress {
    answers: u32,
    /// How long the batch has waited for its first answer.
    first_wait: Option<Duration>,
    /// The number of slots, whether they are free or not.
    size: usize,
}

impl Default for SendWindow {
    fn default() -> Self {
        Self {
            slots: Semaphore::new(INITIAL_SENDS),
            progress: Mutex::new(Progress {
                answers: 0,
                first_wait: None,
                size: INITIAL_SENDS,
            }),
        }
    }
}

impl SendWindow {
    /// Waits until another send may start. The send must keep the result until it is answered.
    pub(super) async fn slot(&self) -> SemaphorePermit<'_> {
        let slot = self.slots.acquire().await;
        slot.expect("the semaphore is never closed")
    }

    /// Counts an answer that arrives when the batch has run for `elapsed`. The window grows to the
    /// number of sends that the broker would answer in one period, at its rate so far.
    ///
    /// The period is [`ROUND_TRIPS`] times the wait for the first answer, within `periods`. A
    /// longer period leaves less time for sends that turn out to be slower than the first ones.
    pub(super) fn on_answer(&self, elapsed: Duration, periods: RangeInclusive<Duration>) {
        let mut progress = self.progress.lock();
        let first_wait = *progress.first_wait.get_or_insert(elapsed);
        let period = (first_wait * ROUND_TRIPS).clamp(*periods.start(), *periods.end());

        progress.answers += 1;
        let capacity = f64::from(progress.answers) * period.div_duration_f64(elapsed);
        let size = (capacity as usize).clamp(progress.size, MAX_SENDS);
        self.slots.add_permits(size - progress.size);
        progress.size = size;
    }
}
