//! Tracks whether a listener has processed the backlog that built up while it could not receive
//! messages.

use std::time::Duration;

use corriere_core::Timestamp;
use parking_lot::Mutex;

/// How often [`CatchUp::sample`] is called.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// The number of consecutive idle samples after which the destination is assumed to be empty.
///
/// The samples span 2 s, because a listener also looks idle during a redelivery delay, which is 1 s
/// by default.
const IDLE_SAMPLES: u32 = 40;

/// A listener's progress through its backlog. The value is `None` once the listener has caught up.
#[derive(Debug)]
pub(super) struct CatchUp(Mutex<Option<Behind>>);

#[derive(Debug)]
struct Behind {
    /// The last time at which the listener could not receive, according to `Clock::steady`.
    since: Timestamp,
    idle_samples: u32,
}

impl CatchUp {
    pub(super) fn new(now: Timestamp) -> Self {
        Self(Mutex::new(Some(Behind {
            since: now,
            idle_samples: 0,
        })))
    }

    pub(super) fn is_done(&self) -> bool {
        self.0.lock().is_none()
    }

    /// Records that the listener cannot process messages at the moment.
    pub(super) fn fall_behind(&self, now: Timestamp) {
        *self.0.lock() = Some(Behind {
            since: now,
            idle_samples: 0,
        });
    }

    /// Records that the listener has processed everything that was sent until `time`.
    pub(super) fn reach(&self, time: Timestamp) {
        self.0.lock().take_if(|behind| time > behind.since);
    }

    /// Records whether a listener that can receive is idle.
    pub(super) fn sample(&self, is_idle: bool) {
        let mut state = self.0.lock();
        let Some(behind) = &mut *state else { return };
        behind.idle_samples = if is_idle { behind.idle_samples + 1 } else { 0 };
        if behind.idle_samples >= IDLE_SAMPLES {
            *state = None;
        }
    }
}
