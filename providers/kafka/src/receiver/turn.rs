//! Lets one suspect run at a time in the whole process, because a crash counts against every running suspect.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The time after which a suspect no longer holds back the others. It may be in a long backoff, or wait for them.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);

/// The latest turn, and the time at which it began.
static LATEST: Mutex<Option<(Weak<()>, Instant)>> = Mutex::new(None);

/// A partition's permission to run a suspect. Dropping it ends the turn.
#[derive(Default)]
pub(super) struct Turn(Option<Arc<()>>);

impl Turn {
    /// Begins or renews the turn. Returns `false` if another partition has it.
    pub(super) fn try_begin(&mut self) -> bool {
        let mut latest = LATEST.lock();
        self.end();
        if let Some((holder, since)) = &*latest
            && holder.strong_count() > 0
            && since.elapsed() < TURN_TIMEOUT
        {
            return false;
        }
        *latest = Some((Arc::downgrade(self.0.insert(Arc::new(()))), Instant::now()));
        true
    }

    pub(super) fn end(&mut self) {
        self.0 = None;
    }
}
