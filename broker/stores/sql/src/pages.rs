//! Counts the messages of each queue by page, so that startup reads one row per page instead of one
//! per message.
//!
//! The counts change in the same revision as the messages, so they are exact after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::ops::RangeInclusive;

use bytes::Bytes;
use corriere_broker_store::DeliveryState;

use super::changes::{Change, ChangeBuffer};
use super::rows::Entry;
use super::tables::{Row, Table};

/// The number of sequence numbers that a page covers.
const PAGE_SPAN: u64 = 1_024;
/// The SQL form of [`is_paged`].
pub(super) const IS_PAGED: &str =
    "seq > 0 AND failures = 0 AND flags = 0 AND delayed_at = 0 AND not_before IS NULL";

/// Returns whether the broker loads a message on demand instead of at startup. Such a message is
/// committed and has no delivery state, such as a failure count or a delay.
fn is_paged(entry: &Entry) -> bool {
    entry.message.sequence > 0 && entry.message.state == DeliveryState::default()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PageKey {
    pub(super) queue: u64,
    /// The first sequence number, or 0 for the page of the queue's uncommitted messages.
    pub(super) first: u64,
    pub(super) priority: u64,
}

impl PageKey {
    fn of(entry: &Entry) -> Self {
        let sequence = entry.message.sequence;
        let first = sequence - sequence.saturating_sub(1) % PAGE_SPAN;
        Self {
            queue: entry.queue,
            first,
            priority: entry.message.priority.level().into(),
        }
    }

    pub(super) fn sequences(self) -> RangeInclusive<u64> {
        if self.first == 0 {
            0..=0
        } else {
            self.first..=self.first + PAGE_SPAN - 1
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Page {
    /// The key of the page's row, once it has been written.
    row: Option<u64>,
    /// The number of messages for which [`is_paged`] holds.
    pub(super) paged: u64,
    /// The number of other messages.
    pub(super) listed: u64,
    /// A lower bound on the expiration times of the paged messages.
    pub(super) expiration: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Pages {
    pages: BTreeMap<PageKey, Page>,
    changed: BTreeSet<PageKey>,
    last_row: u64,
}

impl Pages {
    pub(super) fn from_rows(rows: &BTreeMap<u64, Row>) -> Self {
        let pages = rows.iter().map(|(id, row)| {
            let ([queue, first, priority, paged, listed], [expiration]) =
                (row.required(), row.nullable());
            (
                PageKey {
                    queue,
                    first,
                    priority,
                },
                Page {
                    row: Some(*id),
                    paged,
                    listed,
                    expiration,
                },
            )
        });
        let last_row = rows.keys().next_back().copied().unwrap_or(0);
        Self {
            pages: pages.collect(),
            changed: BTreeSet::new(),
            last_row,
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PageKey, Page)> {
        self.pages.iter().map(|(key, page)| (*key, *page))
    }

    pub(super) fn add(&mut self, entry: &Entry) {
        let page = self.change(PageKey::of(entry));
        if is_paged(entry) {
            page.paged += 1;
            page.expiration = page
                .expiration
                .into_iter()
                .chain(entry.message.expiration.map(|it| it.0))
                .min();
        } else {
            page.listed += 1;
        }
    }

    pub(super) fn remove(&mut self, entry: &Entry) {
        let page = self.change(PageKey::of(entry));
        let count = if is_paged(entry) {
            &mut page.paged
        } else {
            &mut page.listed
        };
        *count = count.saturating_sub(1);
        if page.paged == 0 {
            page.expiration = None;
        }
    }

    /// Empties the pages of a deleted queue's committed messages. Returns `false` if there are
    /// none.
    pub(super) fn clear(&mut self, queue: u64) -> bool {
        let key = |queue, first| PageKey {
            queue,
            first,
            priority: 0,
        };
        let mut is_changed = false;
        for (key, page) in self.pages.range_mut(key(queue, 1)..key(queue + 1, 0)) {
            (page.paged, page.listed, is_changed) = (0, 0, true);
            self.changed.insert(*key);
        }
        is_changed
    }

    fn change(&mut self, key: PageKey) -> &mut Page {
        self.changed.insert(key);
        self.pages.entry(key).or_default()
    }

    pub(super) fn write_changes(&mut self, buffer: &mut ChangeBuffer) {
        for key in take(&mut self.changed) {
            let Some(page) = self.pages.get_mut(&key) else {
                continue;
            };
            if page.paged + page.listed == 0 {
                if let Some(id) = page.row {
                    buffer.push(Table::Pages, id, Change::Delete);
                }
                self.pages.remove(&key);
                continue;
            }
            let values = [key.queue, key.first, key.priority, page.paged, page.listed];
            let row = Row::new(&values, &[page.expiration], Bytes::new());
            if let Some(id) = page.row {
                buffer.push(Table::Pages, id, Change::Replace(row));
            } else {
                self.last_row += 1;
                page.row = Some(self.last_row);
                buffer.push(Table::Pages, self.last_row, Change::Insert(row));
            }
        }
    }
}
