//! Records how far the transfers to the other members have come.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::types::NodeId;

/// The number of election timeouts for which small work may show no progress.
const PATIENCE_TIMEOUTS: u32 = 5;
/// The lowest rate at which a member is expected to write or verify data, in bytes per second.
const MIN_BYTES_PER_SECOND: u64 = 2 << 20;
/// The longest time without progress. It lets a stuck leader fail its readiness check within 30 seconds.
const MAX_PATIENCE: Duration = Duration::from_secs(20);

/// Returns how long work on `bytes` of data may show no progress. A write to the disk shows none until it ends.
pub(crate) fn patience(election_timeout: Duration, bytes: u64) -> Duration {
    MAX_PATIENCE.min(PATIENCE_TIMEOUTS * election_timeout + time_for(bytes))
}

pub(crate) fn time_for(bytes: u64) -> Duration {
    Duration::from_secs(bytes / MIN_BYTES_PER_SECOND)
}

/// The furthest offset that each member has reached in its current entries or snapshot, and when it did so.
#[derive(Default)]
pub(crate) struct Progress(Mutex<HashMap<NodeId, (u64, Instant)>>);

impl Progress {
    /// Records that a transfer has reached `offset`. A retry advances only when it gets further than the earlier
    /// attempts, because one that always fails halfway would otherwise look healthy forever.
    pub(super) fn advance(&self, id: NodeId, offset: u64) {
        let mut transfers = self.0.lock();
        if transfers.get(&id).is_none_or(|(furthest, _)| offset > *furthest) {
            transfers.insert(id, (offset, Instant::now()));
        }
    }

    pub(super) fn finish(&self, id: NodeId) {
        self.0.lock().insert(id, (0, Instant::now()));
    }

    pub(crate) fn is_advancing(&self, id: NodeId, election_timeout: Duration) -> bool {
        self.0
            .lock()
            .get(&id)
            .is_some_and(|(offset, time)| time.elapsed() < patience(election_timeout, *offset))
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }
}
