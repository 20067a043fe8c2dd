//! Purges old entries from the log.

use std::convert::Infallible;

use openraft::LogIdOptionExt;
use tokio::time::sleep;

use super::{Running, TICK};
use crate::Error;

/// The multiple of the retained size beyond which the log is purged even if a responding member still needs it.
const MAX_GROWTH: u64 = 64;

/// Cuts the log to `retained_bytes` whenever it has grown to twice that size. Also notices if Raft has stopped.
pub(super) async fn purge_log(running: &Running, retained_bytes: u64) -> Result<Infallible, Error> {
    let (raft, log) = (&running.raft, &running.storage.log);
    loop {
        sleep(4 * TICK).await;
        raft.is_initialized().await.map_err(|error| Error::Io(format!("replication has failed: {error}")))?;
        if log.bytes() < 2 * retained_bytes {
            continue;
        }
        let view = running.view();
        let mut keep_from = log.first_index_within(retained_bytes).unwrap_or(0);
        keep_from = keep_from.min(view.metrics.last_applied.next_index());
        if view.metrics.replication.is_some() && log.bytes() < MAX_GROWTH * retained_bytes {
            // A member that is copying a snapshot would otherwise need another one when it has finished.
            let responding = view.metrics.membership_config.nodes().filter(|(id, _)| view.is_up(**id));
            keep_from = responding.map(|(id, _)| view.matched(*id)).fold(keep_from, u64::min);
        }
        if keep_from <= view.metrics.purged.next_index() {
            continue;
        }
        // Raft purges only what a snapshot covers, that is, what is durable in the message journal.
        if view.metrics.snapshot.next_index() < keep_from {
            raft.trigger().snapshot().await.map_err(Error::io)?;
            let waiting = raft.wait(Some(running.election_timeout));
            _ = waiting.metrics(|metrics| metrics.snapshot.next_index() >= keep_from, "snapshot").await;
        }
        let keep_from = keep_from.min(running.view().metrics.snapshot.next_index());
        if let Some(last) = keep_from.checked_sub(1) {
            raft.trigger().purge_log(last).await.map_err(Error::io)?;
        }
    }
}
