//! Limits the relay's unconfirmed sends to one destination.
//!
//! A send cannot be taken back. If it times out while it only waits behind other sends, the broker
//! still gets the message, and the retry of the row becomes a duplicate. So the relay starts only
//! as many sends as the broker has shown that it can answer in time.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The number of sends that may start before the broker has answered any.
pub(super) const INITIAL_SENDS: usize = 10;
/// More sends than a batch has rows.
const MAX_SENDS: usize = 10_000;

pub(super) struct SendWindow {
    slots: Semaphore,
    progress: Mutex<Progress>,
}

struct Progress {
    answers: u32,
    /// The number of slots, whether they are free or not.
    size: usize,
}

impl Default for SendWindow {
    fn default() -> Self {
        Self {
            slots: Semaphore::new(INITIAL_SENDS),
            progress: Mutex::new(Progress {
                answers: 0,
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
    /// number of sends that the broker would answer in `period`, at its rate so far.
    pub(super) fn on_answer(&self, elapsed: Duration, period: Duration) {
        let mut progress = self.progress.lock();
        progress.answers += 1;
        let capacity = f64::from(progress.answers) * period.div_duration_f64(elapsed);
        let size = (capacity as usize).clamp(progress.size, MAX_SENDS);
        self.slots.add_permits(size - progress.size);
        progress.size = size;
    }
}
