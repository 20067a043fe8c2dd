//! Compact summaries of queue entries that were *unloaded* (evicted from memory).
//!
//! An entry is unloaded only if it can be rebuilt from the store. Its message must be persisted and
//! ready for its first delivery, and the body must already be paged out. A *page* records the queue
//! positions of unloaded entries, using two bits per message. The entries are later rebuilt by
//! scanning the store.
//!
//! Every message has a queue position, but only stored messages have a store sequence number. Both
//! increase in arrival order, so a page's n-th position corresponds to its n-th store sequence
//! number.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use corriere_broker_store::{PageSummary, RecoveredMessage, StoreError, StoredId};
use corriere_core::Timestamp;

use crate::machine::ids::{Position, QueueKey};
use crate::machine::timers::{Timer, Timers};

/// The maximum number of consecutive sequence numbers that a page covers.
pub(crate) const MAX_PAGE_SPAN: u64 = 1_024;

/// A bit set of sequence numbers that all lie within a window of [`MAX_PAGE_SPAN`] consecutive
/// values.
#[derive(Debug)]
struct SequenceSet {
    bounds: RangeInclusive<u64>,
    /// A bitmap indexed by the sequence number modulo [`MAX_PAGE_SPAN`].
    bits: [u64; MAX_PAGE_SPAN as usize / 64],
}

impl SequenceSet {
    fn new(bounds: RangeInclusive<u64>, is_full: bool) -> Self {
        Self {
            bounds,
            bits: std::array::from_fn(|_| if is_full { u64::MAX } else { 0 }),
        }
    }

    fn locate(number: u64) -> (usize, u64) {
        ((number % MAX_PAGE_SPAN / 64) as usize, 1 << (number % 64))
    }

    fn contains(&self, number: u64) -> bool {
        let (word, bit) = Self::locate(number);
        self.bounds.contains(&number) && self.bits[word] & bit != 0
    }

    fn insert(&mut self, number: u64) {
        let (word, bit) = Self::locate(number);
        self.bits[word] |= bit;
        self.bounds = number.min(*self.bounds.start())..=number.max(*self.bounds.end());
    }

    fn remove(&mut self, number: u64) {
        let (word, bit) = Self::locate(number);
        self.bits[word] &= !bit;
    }

    fn iter_from(&self, from: u64) -> impl Iterator<Item = u64> {
        (from.max(*self.bounds.start())..=*self.bounds.end())
            .filter(|number| self.contains(*number))
    }
}

#[derive(Debug)]
struct Page {
    /// The exclusive end of the range of positions that the page covers.
    end: Position,
    /// The queue sequence numbers of the page's messages. A page recovered at startup may also
    /// include numbers that belong to no message.
    positions: SequenceSet,
    stored: SequenceSet,
    count: u64,
    /// The XOR of the message ids, used to verify the result of a store scan. `None` for a page
    /// recovered at startup.
    checksum: Option<u64>,
    /// No message in the page expires before this time.
    expiration: Option<Timestamp>,
}

impl Page {
    /// Selects this page's messages from `scanned` and pairs each message with its queue sequence
    /// number.
    fn resolve(
        &self,
        scanned: Vec<RecoveredMessage>,
    ) -> Result<Vec<(u64, RecoveredMessage)>, StoreError> {
        let mut members = self.positions.iter_from(0).zip(self.stored.iter_from(0));
        let found: Vec<_> = scanned
            .into_iter()
            .filter(|message| self.stored.contains(message.sequence))
            .filter_map(|message| {
                Some((
                    members.find(|(_, stored)| *stored == message.sequence)?.0,
                    message,
                ))
            })
            .collect();
        let checksum = found
            .iter()
            .fold(0, |checksum, (_, message)| checksum ^ message.stored.0);
        if found.len() as u64 != self.count
            || self.checksum.is_some_and(|expected| expected != checksum)
        {
            let reason = format!(
                "page does not match its summary (expected {} messages, found {})",
                self.count,
                found.len()
            );
            return Err(StoreError::Corrupt {
                location: "message index".to_owned(),
                reason,
            });
        }
        Ok(found)
    }
}

/// The non-overlapping index pages of one queue, keyed by each page's first position.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    pages: BTreeMap<Position, Box<Page>>,
    by_expiration: BTreeSet<(Timestamp, Position)>,
    /// The deadline of the queue's expiry timer, which is set for the earliest message expiration
    /// in any page.
    timer: Option<Timestamp>,
    /// The keys of the pages that are currently being read from the store.
    scanning: BTreeSet<Position>,
    /// The number of messages whose queue entries were evicted from memory. Includes messages in
    /// pages that were quarantined after a read error.
    count: u64,
    /// The number of messages that were quarantined because their page could not be read from the
    /// store.
    quarantined: u64,
}

impl Pages {
    pub(crate) fn quarantined(&self) -> u64 {
        self.quarantined
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn keys(&self) -> impl ExactSizeIterator<Item = Position> {
        self.pages.keys().copied()
    }

    /// Frees the collections if there is no page.
    pub(super) fn shrink(&mut self) {
        if self.pages.is_empty() {
            self.pages.clear();
            self.by_expiration.clear();
            self.scanning.clear();
        }
    }

    /// Returns the store sequence number of the unloaded message at `position`.
    pub(crate) fn store_sequence(&self, position: Position) -> Option<u64> {
        let page = self.pages.get(&self.key_of(position)?)?;
        let mut members = page.positions.iter_from(0).zip(page.stored.iter_from(0));
        members
            .find(|(sequence, _)| *sequence == position.sequence())
            .map(|(_, stored)| stored)
    }

    /// Returns the key of the page that covers `position`.
    pub(crate) fn key_of(&self, position: Position) -> Option<Position> {
        self.pages
            .range(..=position)
            .next_back()
            .filter(|(_, page)| position < page.end)
            .map(|(key, _)| *key)
    }

    pub(crate) fn contains(&self, position: Position) -> bool {
        self.key_of(position)
            .is_some_and(|key| self.pages[&key].positions.contains(position.sequence()))
    }

    /// Returns the next queue position to examine, starting at `from`. This is either `resident`
    /// (the position of the next in-memory entry) or the first position that may hold an evicted
    /// entry, whichever comes first.
    #[inline]
    pub(super) fn first_before(
        &self,
        from: Position,
        resident: Option<Position>,
    ) -> Option<Position> {
        if self.pages.is_empty() {
            return resident;
        }
        self.search(from, resident)
    }

    #[inline(never)]
    fn search(&self, from: Position, resident: Option<Position>) -> Option<Position> {
        let pages = self.pages.range(self.key_of(from).unwrap_or(from)..);
        let unloaded = pages
            .take_while(|(key, _)| resident.is_none_or(|it| **key < it))
            .find_map(|(key, page)| {
                Some(key.with_sequence(page.positions.iter_from(from.max(*key).sequence()).next()?))
            });
        unloaded.into_iter().chain(resident).min()
    }

    /// Returns the earliest time at which a message whose queue entry was evicted from memory may
    /// expire. Also returns the key of the page that holds the entry.
    pub(crate) fn next_expiry(&self) -> Option<(Timestamp, Position)> {
        self.by_expiration.first().copied()
    }

    /// Reschedules the queue's expiry timer for the earliest expiration time of any page. No timer
    /// is needed for a time that has already passed, because the next dispatch loads pages with
    /// expired messages.
    pub(crate) fn update_timer(&mut self, queue: QueueKey, timers: &mut Timers, now: Timestamp) {
        let due = self
            .next_expiry()
            .map(|(due, _)| due)
            .filter(|due| *due > now);
        if due != self.timer {
            self.cancel_timer(queue, timers);
            self.timer = due.inspect(|due| timers.insert(*due, Timer::PageExpiry(queue)));
        }
    }

    /// Like [`Self::update_timer`], but also sets a timer again that has already fired.
    pub(crate) fn restart_timer(&mut self, queue: QueueKey, timers: &mut Timers, now: Timestamp) {
        if self.next_expiry().is_some_and(|(due, _)| due > now) {
            self.cancel_timer(queue, timers);
            self.timer = None;
            self.update_timer(queue, timers, now);
        }
    }

    pub(crate) fn cancel_timer(&self, queue: QueueKey, timers: &mut Timers) {
        if let Some(due) = self.timer {
            timers.remove(due, Timer::PageExpiry(queue));
        }
    }

    /// Adds the recovered messages described by `summary` to the page at `key`. Their store
    /// sequence numbers are used as their queue sequence numbers.
    pub(super) fn recover(&mut self, key: Position, summary: &PageSummary, last_sequence: u64) {
        let last = last_sequence.min(*summary.sequences.end());
        let [positions, stored] = [(); 2].map(|()| SequenceSet::new(key.sequence()..=last, true));
        let page = Page {
            end: key.with_sequence(last + 1),
            positions,
            stored,
            count: 0,
            checksum: None,
            expiration: None,
        };
        self.pages.entry(key).or_insert_with(|| Box::new(page));
        self.add(key, summary.count.into(), summary.earliest_expiration);
    }

    /// Adds a queue entry that is being evicted from memory to the page that covers `position`. If
    /// there is no such page, creates one that covers at most `span` positions.
    ///
    /// Does nothing and returns `false` if the page is being read from the store.
    pub(crate) fn insert(
        &mut self,
        position: Position,
        id: StoredId,
        store_sequence: u64,
        expiration: Option<Timestamp>,
        span: u64,
    ) -> bool {
        let key = self
            .key_of(position)
            .unwrap_or_else(|| self.create(position, store_sequence, span));
        if self.scanning.contains(&key) {
            return false;
        }
        let Some(page) = self.add(key, 1, expiration) else {
            return false;
        };
        page.positions.insert(position.sequence());
        page.stored.insert(store_sequence);
        page.checksum = page.checksum.map(|checksum| checksum ^ id.0);
        true
    }

    fn create(&mut self, position: Position, store_sequence: u64, span: u64) -> Position {
        let aligned = position.sequence() / span * span;
        let [start, end] =
            [aligned, aligned + span].map(|sequence| position.with_sequence(sequence));
        let key = self
            .pages
            .range(..position)
            .next_back()
            .map_or(start, |(_, previous)| start.max(previous.end));
        let end = self
            .pages
            .range(position..)
            .next()
            .map_or(end, |(next, _)| end.min(*next));
        let [positions, stored] =
            [position.sequence(), store_sequence].map(|it| SequenceSet::new(it..=it, false));
        self.pages.insert(
            key,
            Box::new(Page {
                end,
                positions,
                stored,
                count: 0,
                checksum: Some(0),
                expiration: None,
            }),
        );
        key
    }

    fn add(
        &mut self,
        key: Position,
        count: u64,
        expiration: Option<Timestamp>,
    ) -> Option<&mut Page> {
        let page = self.pages.get_mut(&key)?;
        page.count += count;
        self.count += count;
        if let Some(expiration) =
            expiration.filter(|new| page.expiration.is_none_or(|old| *new < old))
        {
            if let Some(old) = page.expiration.replace(expiration) {
                self.by_expiration.remove(&(old, key));
            }
            self.by_expiration.insert((expiration, key));
        }
        Some(page)
    }

    /// Removes `position` from the index page that covers it. If the message is still paged out,
    /// and so included in the page's count, pass its id as `unloaded`. Otherwise, pass `None`.
    pub(super) fn exclude(
        &mut self,
        position: Position,
        store_sequence: u64,
        unloaded: Option<StoredId>,
    ) {
        let Some(key) = self.key_of(position) else {
            return;
        };
        let Some(page) = self.pages.get_mut(&key) else {
            return;
        };
        page.positions.remove(position.sequence());
        page.stored.remove(store_sequence);
        let Some(id) = unloaded else { return };
        page.checksum = page.checksum.map(|checksum| checksum ^ id.0);
        page.count -= 1;
        self.count -= 1;
        if page.count == 0 && !self.scanning.contains(&key) {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: Position) -> Option<Box<Page>> {
        let page = self.pages.remove(&key)?;
        if let Some(expiration) = page.expiration {
            self.by_expiration.remove(&(expiration, key));
        }
        Some(page)
    }

    pub(crate) fn scans_in_flight(&self) -> usize {
        self.scanning.len()
    }

    /// Marks a page as being read from the store, and returns the range of store sequence numbers
    /// to read. Returns `None` if the page is already being read.
    pub(super) fn begin_scan(&mut self, key: Position) -> Option<RangeInclusive<u64>> {
        self.pages
            .get(&key)
            .filter(|_| self.scanning.insert(key))
            .map(|page| page.stored.bounds.clone())
    }

    pub(crate) fn cancel_scan(&mut self, key: Position) {
        self.scanning.remove(&key);
    }

    /// Finishes reading a page from the store. Removes the page and returns its messages, each with
    /// the sequence number of its queue position.
    ///
    /// If the read failed, the messages are quarantined: they cannot be delivered, but still count
    /// towards the queue's size.
    pub(crate) fn end_scan(
        &mut self,
        key: Position,
        result: Result<Vec<RecoveredMessage>, StoreError>,
    ) -> Result<Vec<(u64, RecoveredMessage)>, StoreError> {
        self.scanning.remove(&key);
        let Some(page) = self.remove(key) else {
            return Ok(Vec::new());
        };
        let messages = result.and_then(|scanned| page.resolve(scanned));
        messages
            .inspect(|_| self.count -= page.count)
            .inspect_err(|_| self.quarantined += page.count)
    }
}
