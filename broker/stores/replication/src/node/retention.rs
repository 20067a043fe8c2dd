//! Purges old entries from the log.

use std::convert::Infallible;

use openraft::LogIdOptionExt;
use tokio::time::sleep;

use super::{Running, TICK};
use crate::Error;

/// The multiple of the retained size beyond which the log is purged even if a responding member
/// still needs it.
const MAX_GROWTH: u64 = 64;
/// The number of entries beyond which the same happens. Each entry takes 40 bytes of memory,
/// however small it is.
const MAX_ENTRIES: u64 = 500_000;
/// The number of entries that are purged at once. Their removal is one batch, which is built in
/// memory.
const MAX_PURGED_ENTRIES: u64 = 65_536;

/// Cuts the log to `retained_bytes` whenever it has grown to twice that size. Also notices if Raft
/// has stopped.
pub(super) async fn purge_log(running: &Running, retained_bytes: u64) -> Result<Infallible, Error> {
    let (raft, log) = (&running.raft, &running.storage.log);
    loop {
        sleep(4 * TICK).await;
        raft.is_initialized()
            .await
            .map_err(|error| Error::Io(format!("replication has failed: {error}")))?;
        if log.bytes() < 2 * retained_bytes {
            continue;
        }
        let view = running.view();
        let mut keep_from = log.first_index_within(retained_bytes).unwrap_or(0);
        keep_from = keep_from.min(view.metrics.last_applied.next_index());
        keep_from = keep_from.min(view.metrics.purged.next_index() + MAX_PURGED_ENTRIES);
        if view.metrics.replication.is_some()
            && may_grow(log.bytes(), log.entry_count(), retained_bytes)
        {
            // A member that is copying a snapshot would otherwise need another one when it has
            // finished.
            let responding = view
                .metrics
                .membership_config
                .nodes()
                .filter(|(id, _)| view.is_up(**id));
            keep_from = responding
                .map(|(id, _)| view.matched(*id))
                .fold(keep_from, u64::min);
        }
        if keep_from <= view.metrics.purged.next_index() {
            continue;
        }
        // Raft purges only what a snapshot covers, that is, what is durable in the message journal.
        if view.metrics.snapshot.next_index() < keep_from {
            raft.trigger().snapshot().await.map_err(Error::io)?;
            let waiting = raft.wait(Some(running.election_timeout));
            _ = waiting
                .metrics(
                    |metrics| metrics.snapshot.next_index() >= keep_from,
                    "snapshot",
                )
                .await;
        }
        let keep_from = keep_from.min(running.view().metrics.snapshot.next_index());
        if let Some(last) = keep_from.checked_sub(1) {
            raft.trigger().purge_log(last).await.map_err(Error::io)?;
        }
    }
}

/// Returns whether a log of this size may keep growing for a member that is catching up.
fn may_grow(bytes: u64, entries: u64, retained_bytes: u64) -> bool {
    bytes < MAX_GROWTH * retained_bytes && entries < MAX_ENTRIES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_stops_growing_at_either_limit() {
        let retained_bytes = 64 << 20;
        assert!(may_grow(1 << 30, 100_000, retained_bytes));
        assert!(!may_grow(4 << 30, 100_000, retained_bytes));
        assert!(!may_grow(1 << 30, 1_000_000, retained_bytes));
    }
}
