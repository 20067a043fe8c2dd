//! Records how far the transfers to the other members have come.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::types::NodeId;

/// The number of election timeouts for which small work may show no progress.
const PATIENCE_TIMEOUTS: u32 = 5;
/// The lowest rate at which a member is expected to write or verify data, in bytes per second.
const MIN_BYTES_PER_SECOND: u64 = 2 << 20;
/// The longest time without progress. It lets a stuck leader fail its readiness check within 30
/// seconds.
const MAX_PATIENCE: Duration = Duration::from_secs(20);

/// Returns how long work on `bytes` of data may show no progress. A write to the disk shows none
/// until it ends.
pub(crate) fn patience(election_timeout: Duration, bytes: u64) -> Duration {
    MAX_PATIENCE.min(PATIENCE_TIMEOUTS * election_timeout + time_for(bytes))
}

pub(crate) fn time_for(bytes: u64) -> Duration {
    Duration::from_secs(bytes / MIN_BYTES_PER_SECOND)
}

/// The transfer of entries or of a snapshot to each member.
#[derive(Default)]
pub(crate) struct Progress(Mutex<HashMap<NodeId, Transfer>>);

#[derive(Default)]
struct Transfer {
    /// The offset that an attempt must pass to count as advancing.
    furthest: u64,
    advanced: Option<Instant>,
    has_failed: bool,
}

impl Progress {
    /// Records that the current attempt has reached `offset`.
    pub(super) fn advance(&self, id: NodeId, offset: u64) {
        let mut transfers = self.0.lock();
        let transfer = transfers.entry(id).or_default();
        if offset > transfer.furthest {
            (transfer.furthest, transfer.advanced) = (offset, Some(Instant::now()));
        }
    }

    /// Records that a whole snapshot has arrived. Its installation gets the longest patience,
    /// because even a small one creates a journal.
    pub(super) fn begin_installation(&self, id: NodeId) {
        self.advance(id, u64::MAX);
    }

    /// Records a failed attempt. The first retry starts afresh. Later ones must get further than
    /// their predecessors, because a transfer that always fails halfway would otherwise look
    /// healthy forever.
    pub(super) fn fail(&self, id: NodeId) {
        if let Some(transfer) = self.0.lock().get_mut(&id)
            && transfer.furthest > 0
            && !transfer.has_failed
        {
            (transfer.furthest, transfer.has_failed) = (0, true);
        }
    }

    pub(super) fn finish(&self, id: NodeId) {
        self.0.lock().insert(
            id,
            Transfer {
                advanced: Some(Instant::now()),
                ..Transfer::default()
            },
        );
    }

    pub(crate) fn is_advancing(&self, id: NodeId, election_timeout: Duration) -> bool {
        let transfers = self.0.lock();
        let Some(Transfer {
            furthest,
            advanced: Some(time),
            ..
        }) = transfers.get(&id)
        else {
            return false;
        };
        time.elapsed() < patience(election_timeout, *furthest)
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }
}
