//! Keeps a record of each attempt of the listeners that have the setting `history`.
//!
//! The history only observes. A worker encodes a [`Record`] and adds it to its listener's `Ring`,
//! and never waits for anything else. Without a data source, the ring is the whole history. With a
//! data source, the `writer` moves the records from the rings to a [`HistoryTable`].
//!
//! `service/history` reads the records.

mod record;
mod ring;
mod table;
#[cfg(test)]
mod tests;
mod writer;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::record::{Details, Output, hash};
pub use self::record::{Gap, Record};
pub use self::ring::Ring;
pub use self::table::{Candidates, HistoryTable, Scan};
use self::writer::Writer;

/// How long a stopping application writes its last records.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The histories of an application's listeners.
#[derive(Debug, Default)]
pub(crate) struct Histories {
    table: Option<Arc<dyn HistoryTable>>,
    /// The writer and its task, which start with the first listener that keeps a history.
    writer: Mutex<Option<(Arc<Writer>, AbortOnDropHandle<()>)>>,
}

impl Histories {
    pub(crate) fn new(table: Option<Arc<dyn HistoryTable>>) -> Self {
        Self {
            table,
            writer: Mutex::default(),
        }
    }

    /// Connects the ring of a listener to the table, if there is one.
    pub(crate) fn add(&self, ring: Ring) -> Arc<Ring> {
        let Some(table) = &self.table else {
            return Arc::new(ring);
        };

        let mut running = self.writer.lock();
        let (writer, _) = running.get_or_insert_with(|| {
            let writer = Arc::new(Writer::new(Arc::clone(table), ring.clock.clone()));
            let task = tokio::spawn(Arc::clone(&writer).run());
            (writer, AbortOnDropHandle::new(task))
        });
        writer.add(ring)
    }

    /// Writes the remaining records, for at most `limit`. Call it when the listeners have stopped.
    pub(crate) async fn flush(&self, limit: Duration) {
        let Some((writer, task)) = self.writer.lock().take() else {
            return;
        };
        let limit = limit.min(FLUSH_TIMEOUT);
        // The last quarter is left for recording the records that did not fit as a gap.
        writer.stop_within(limit * 3 / 4);
        if timeout(limit, task).await.is_err() {
            tracing::warn!("the history's last records were not written within {limit:?}");
        }
    }
}
