//! Lets one suspect run at a time in the whole process, because a crash counts against every
//! running suspect.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The time after which a partition no longer holds back the others. It may have many suspects, or
/// one that is in a long backoff or waits for them.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);

/// The latest turn, and the time at which it began.
static LATEST: Mutex<Option<(Weak<()>, Instant)>> = Mutex::new(None);

/// A partition's permission to run a suspect. Dropping it ends the turn.
#[derive(Default)]
pub(super) struct Turn {
    token: Option<Arc<()>>,
    /// The start of the first turn since the partition last had to wait.
    since: Option<Instant>,
}

impl Turn {
    /// Begins or renews the turn. Returns `false` if another partition has it.
    pub(super) fn try_begin(&mut self, now: Instant) -> bool {
        let mut latest = LATEST.lock();
        self.end();
        if let Some((holder, since)) = &*latest
            && holder.strong_count() > 0
            && now.duration_since(*since) < TURN_TIMEOUT
        {
            self.since = None;
            return false;
        }
        // If the turn has just been taken from another partition, that one must wait, or both would
        // keep running.
        if latest
            .as_ref()
            .is_some_and(|(holder, _)| holder.strong_count() > 0)
        {
            self.since = None;
        }
        let since = *self.since.get_or_insert(now);
        *latest = Some((Arc::downgrade(self.token.insert(Arc::new(()))), since));
        true
    }

    pub(super) fn end(&mut self) {
        self.token = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_that_always_have_another_suspect_alternate() {
        let mut running = Turn::default();
        let mut waiting = Turn::default();
        let mut now = Instant::now();
        assert!(running.try_begin(now));
        for _ in 0..3 {
            now += TURN_TIMEOUT / 2;
            running.end();
            assert!(running.try_begin(now));
            assert!(!waiting.try_begin(now));

            now += TURN_TIMEOUT / 2;
            assert!(
                waiting.try_begin(now),
                "a further suspect has prolonged the turn"
            );
            assert!(!running.try_begin(now));
            std::mem::swap(&mut running, &mut waiting);
        }
    }
}
