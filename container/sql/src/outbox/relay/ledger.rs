//! Keeps track of the rows that the relay has read and may still send.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;

use super::turns::Load;

#[derive(Clone, Default)]
pub(super) struct Ledger(Arc<Mutex<Totals>>);

#[derive(Default)]
struct Totals {
    load: Load,
    scheduled: BTreeSet<i64>,
}

/// A row in the [`Ledger`], until it is dropped.
pub(super) struct Entry {
    ledger: Ledger,
    id: i64,
    pub(super) bytes: usize,
}

impl Ledger {
    pub(super) fn enter(&self, id: i64, bytes: usize, is_scheduled: bool) -> Entry {
        let mut totals = self.0.lock();
        totals.load.rows += 1;
        totals.load.bytes += bytes;
        if is_scheduled {
            totals.scheduled.insert(id);
        }
        let ledger = self.clone();
        Entry { ledger, id, bytes }
    }

    pub(super) fn load(&self) -> Load {
        self.0.lock().load
    }

    /// Returns the ids that cover the rows on their way to the broker's scheduler.
    pub(super) fn scheduled_ids(&self) -> Option<RangeInclusive<i64>> {
        let scheduled = &self.0.lock().scheduled;
        Some(*scheduled.first()?..=*scheduled.last()?)
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut totals = self.ledger.0.lock();
        totals.load.rows -= 1;
        totals.load.bytes -= self.bytes;
        totals.scheduled.remove(&self.id);
    }
}
