//! The messages of one queue, ordered by position and indexed by state.
//!
//! A message gets its position when it is enqueued and keeps that position across redeliveries. To
//! save memory, the entry of a ready message can be evicted (*unloaded*). [`Pages`] then tracks the
//! message's position until the entry is read back from the store.

use std::collections::{BTreeSet, VecDeque};
use std::mem::{replace, take};
use std::sync::Arc;
use std::time::Duration;

use corriere_broker_store::{
    DeliveryState, PageSummary, Recipient, ScanRange, StoredId, group_key,
};
use corriere_core::collections::LookupMap;
use corriere_core::message::Priority;
use corriere_core::provider::{Cause, EmbeddedCounts, QueuePart};
use corriere_core::{Message, Timestamp};

use super::entry::{Entry, EntryState, Outgoing};
use super::groups::{Access, Groups, Skipped};
use super::last_values::LastValues;
use super::pages::{MAX_PAGE_SPAN, Pages};
use crate::machine::cache::{MessageCache, MessageRef, SpillState};
use crate::machine::errors::Expected;
use crate::machine::ids::{ConsumerKey, Location, Position};
use crate::machine::sequence_map::SequenceMap;

/// The maximum number of delayed messages that a consumer inherits, which bounds the work of
/// opening it.
const MAX_ABANDONED: usize = 1_024;

/// The number of retries that a query for the longest wait examines. Its cost must not depend on
/// the length of the backlog.
const MAX_EXAMINED_RETRIES: usize = 256;

/// The place of a postponed message among those that wait for their turn: its due time and its
/// position.
pub(super) type Turn = (Timestamp, Position);

/// The postponed messages that are due. They stay delayed, and hold back their groups, until the
/// dispatcher gives them a turn.
#[derive(Debug, Default)]
struct Turns {
    waiting: BTreeSet<Turn>,
    /// The first of those that have been added since the last dispatch. A lane may already have
    /// moved past it.
    first_new: Option<Turn>,
}

/// The positions of the messages in [`QueuePart::Retries`]. Their entries are never unloaded.
#[derive(Debug, Default)]
struct Retries(BTreeSet<Position>);

/// A cursor for browsing a queue. It returns only the messages that were in the queue when the
/// cursor was created and have not been removed since.
#[derive(Clone, Copy, Debug)]
pub struct BrowseCursor {
    after: Option<Position>,
    /// The cursor returns only messages whose sequence number is less than this value.
    end: u64,
}

impl BrowseCursor {
    /// Moves the cursor to the first message at or after `position`. Returns `None` if that is not
    /// a valid position.
    pub(crate) fn starting_at(self, position: u64) -> Option<Self> {
        let after = position.checked_sub(1).map(Position::from);
        (Position::from(position).band() < Position::BANDS).then_some(Self { after, ..self })
    }

    /// Returns a pagination token for resuming the browse after `location`. [`Self::from_token`]
    /// decodes the token into a cursor.
    pub(crate) fn token_after(self, location: Location) -> String {
        let position = location.at.position;
        format!(
            "{}-{}-{}",
            position.priority().unwrap_or_default().level(),
            position.sequence(),
            self.end
        )
    }

    /// Decodes a client-supplied pagination token into a cursor. Returns `None` if the token is
    /// invalid.
    pub(crate) fn from_token(token: &str) -> Option<Self> {
        let mut parts = token.splitn(3, '-');
        let priority = Priority::new(parts.next()?.parse().ok()?).ok()?;
        let (sequence, end) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        let after = Position::new(priority, sequence);
        (after.sequence() == sequence).then_some(Self {
            after: Some(after),
            end,
        })
    }
}

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    is_prioritized: bool,
    /// Whether message groups are enabled. They are disabled for scheduled messages.
    has_groups: bool,
    pub(super) groups: Groups,
    next_sequence: u64,
    entries: SequenceMap<Position, Entry>,
    pages: Pages,
    ready: SequenceMap<Position, ()>,
    /// The ready messages whose bodies are in memory. `None` unless the queue's policy is to drop
    /// its oldest messages when it is full.
    evictable: Option<BTreeSet<Position>>,
    /// Messages requeued since the last dispatch. The dispatcher's cursors may already have moved
    /// past them.
    requeued: Vec<Position>,
    reserved: LookupMap<Position, ConsumerKey>,
    /// Messages whose consumer closed during their redelivery delay. Some may have been delivered
    /// since.
    abandoned: Vec<Position>,
    /// Messages awaiting redelivery, either after a delay or to a specific consumer. Ordered by the
    /// time at which redelivery is due.
    scheduled: BTreeSet<(Timestamp, Position)>,
    /// `None` until a postponed message comes due, which keeps an empty queue small.
    turns: Option<Box<Turns>>,
    /// `None` until a message fails or is postponed, which keeps an empty queue small.
    retries: Option<Box<Retries>>,
    /// The scheduled jobs that are due, ordered by delivery time.
    due_jobs: BTreeSet<(Timestamp, Position)>,
    /// The key index of a last-value queue, or of a queue that has received a replace key. Such a
    /// queue never unloads its entries.
    last_values: Option<Box<LastValues>>,
    /// Messages whose bodies must be loaded from the store before they can be dead-lettered. Some
    /// of these messages may already have left the queue.
    dead_letter_loads: VecDeque<Position>,
    /// The failure cause of each message that is waiting to be dead-lettered. Expired messages have
    /// no entry.
    dead_letter_causes: LookupMap<Position, Cause>,
    in_flight: u64,
    awaiting_dead_letter: u64,
    quarantined: u64,
    paged_out: u64,
    loading: usize,
    loading_bytes: u64,
}

impl Backlog {
    pub(super) fn new(is_prioritized: bool, has_groups: bool, drops_oldest: bool) -> Self {
        Self {
            is_prioritized,
            has_groups,
            evictable: drops_oldest.then(BTreeSet::new),
            ..Self::default()
        }
    }

    pub(super) fn with_unshared_groups(mut self, is_unshared: bool) -> Self {
        self.groups.is_unshared = is_unshared;
        self
    }

    pub(super) fn with_last_value_key(self, property: Option<String>) -> Self {
        Self {
            last_values: property.map(|property| Box::new(LastValues::new(Some(property)))),
            ..self
        }
    }

    #[inline]
    pub(crate) fn has_last_values(&self) -> bool {
        self.last_values.is_some()
    }

    pub(crate) fn has_replace_keys(&self) -> bool {
        self.last_values
            .as_ref()
            .is_some_and(|index| index.has_replace_keys)
    }

    /// Starts to index the messages by their replace keys. A last-value queue has indexed them
    /// already.
    pub(crate) fn index_replace_keys(&mut self) {
        let index = self.last_values.get_or_insert_with(|| {
            let mut index = LastValues::new(None);
            for (position, entry) in self.entries.iter() {
                if entry.state != EntryState::Quarantined {
                    index.insert(position, entry.body());
                }
            }
            Box::new(index)
        });
        index.has_replace_keys = true;
    }

    pub(crate) fn last_values_mut(&mut self) -> Option<&mut LastValues> {
        self.last_values.as_deref_mut()
    }

    /// Returns whether this is a last-value queue that has received a newer message with the same
    /// key as the message at `position`.
    pub(crate) fn is_superseded(&self, position: Position) -> bool {
        self.last_values
            .as_ref()
            .is_some_and(|index| index.is_superseded(position))
    }

    /// Returns whether the store is reading a body or an index page for this queue.
    pub(crate) fn is_reading(&self) -> bool {
        self.loading + self.pages.scans_in_flight() > 0
    }

    pub(crate) fn due_jobs(&self) -> &BTreeSet<(Timestamp, Position)> {
        &self.due_jobs
    }

    /// Updates the scheduled message at `position`. `time` is its next delivery time, and `firings`
    /// is the number of times that it has been delivered.
    pub(crate) fn update_job(
        &mut self,
        position: Position,
        state: EntryState,
        time: Timestamp,
        firings: u32,
    ) {
        // The time is an index key in the other states of a job.
        self.set_state(position, EntryState::InFlight);
        if let Some(entry) = self.get_mut(position) {
            (entry.not_before, entry.failed_deliveries) = (time, firings);
        }
        self.set_state(position, state);
    }

    pub(crate) fn len(&self) -> u64 {
        self.entries.len() as u64 + self.pages.count()
    }

    /// Returns the number of messages, excluding those that were quarantined because they could not
    /// be read. Quarantined messages do not count towards limits.
    pub(crate) fn deliverable(&self) -> u64 {
        self.len() - self.quarantined - self.pages.quarantined()
    }

    /// Returns the ready messages whose bodies are in memory, in delivery order.
    pub(crate) fn evictable(&self) -> impl Iterator<Item = (Position, &MessageRef)> {
        self.evictable
            .iter()
            .flatten()
            .filter_map(|it| Some((*it, &self.get(*it).expected()?.message)))
    }

    fn update_evictable(&mut self, position: Position) {
        let Some(evictable) = &mut self.evictable else {
            return;
        };
        if self
            .entries
            .get(position)
            .is_some_and(|it| it.state == EntryState::Ready && !it.is_paged_out())
        {
            evictable.insert(position);
        } else {
            evictable.remove(&position);
        }
    }

    /// Brings the index of retries up to date for a message that has failed or was postponed.
    #[cold]
    fn update_retries(&mut self, position: Position) {
        // Only a queue of scheduled messages lacks groups. It counts their firings as failures.
        if self.has_groups
            && self
                .get(position)
                .is_some_and(|it| it.part() == QueuePart::Retries)
        {
            self.retries.get_or_insert_default().0.insert(position);
        } else if let Some(retries) = &mut self.retries {
            retries.0.remove(&position);
        }
    }

    /// Returns the retries at or after `from`, in delivery order.
    pub(crate) fn retries(&self, from: Position) -> impl Iterator<Item = (Position, &Entry)> {
        let positions = self.retries.iter().flat_map(move |it| it.0.range(from..));
        positions.filter_map(|position| Some((*position, self.get(*position).expected()?)))
    }

    pub(crate) fn counts_by_part(&self, now: Timestamp) -> EmbeddedCounts {
        let retries = self.retries.as_ref().map_or(0, |it| it.0.len() as u64);
        let parked = self
            .scheduled
            .range((DeliveryState::PARKED, Position::MIN)..)
            .count() as u64;
        let first_retries = self.retries(Position::MIN).take(MAX_EXAMINED_RETRIES);
        let due_times = first_retries.filter_map(|(_, entry)| entry.retry_state().due_at);
        let first_due = due_times.filter(|time| *time <= now).min();
        EmbeddedCounts {
            waiting: self.len() - retries,
            retries,
            due_retries: (retries + parked).saturating_sub(self.delayed(now)),
            longest_wait: None,
            longest_retry_wait: first_due.map(|time| now.since(time)),
        }
    }

    /// Makes a delayed or reserved message due at `now`, without changing its state. Returns the
    /// previous time, or `None` if the message was due already.
    pub(crate) fn make_due(&mut self, position: Position, now: Timestamp) -> Option<Timestamp> {
        let entry = self
            .entries
            .get_mut(position)
            .filter(|it| !it.is_due(now))?;
        let previous = replace(&mut entry.not_before, now);
        if self.scheduled.remove(&(previous, position)) {
            self.scheduled.insert((now, position));
        }
        Some(previous)
    }

    pub(super) fn in_flight(&self) -> u64 {
        self.in_flight
    }

    /// Returns the number of messages whose redelivery delay ends after `now`.
    pub(crate) fn delayed(&self, now: Timestamp) -> u64 {
        let after = now.saturating_add(Duration::from_millis(1));
        self.scheduled.range((after, Position::MIN)..).count() as u64
    }

    /// Returns the time of the next scheduled redelivery after `now`. Ignores parked messages,
    /// which wait for an operator instead of a timer.
    pub(crate) fn next_redelivery(&self, now: Timestamp) -> Option<Timestamp> {
        let after = now.saturating_add(Duration::from_millis(1));
        let (time, _) = self.scheduled.range((after, Position::MIN)..).next()?;
        (*time != DeliveryState::PARKED).then_some(*time)
    }

    pub(crate) fn awaiting_dead_letter(&self) -> u64 {
        self.awaiting_dead_letter
    }

    pub(crate) fn pages(&self) -> &Pages {
        &self.pages
    }

    pub(crate) fn pages_mut(&mut self) -> &mut Pages {
        &mut self.pages
    }

    pub(crate) fn get(&self, position: Position) -> Option<&Entry> {
        self.entries.get(position)
    }

    pub(crate) fn get_mut(&mut self, position: Position) -> Option<&mut Entry> {
        self.entries.get_mut(position)
    }

    /// Returns the entry at `position` if it has the given store id.
    pub(crate) fn find(&self, position: Position, id: StoredId) -> Option<&Entry> {
        self.get(position).filter(|entry| entry.message.id() == id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Position, &Entry)> {
        self.entries.iter()
    }

    /// Returns the first entry in memory at or after `from`.
    pub(crate) fn next_resident(&self, from: Position) -> Option<(Position, &Entry)> {
        self.entries.iter_from(from).next()
    }

    /// Returns the position of the oldest message of each priority, in any state.
    pub(super) fn heads(&self) -> impl Iterator<Item = Position> {
        let first = move |from| self.pages.first_before(from, self.entries.next_key(from));
        std::iter::successors(first(Position::MIN), move |head| {
            first(head.end_of_band().successor())
        })
    }

    /// Returns, for each priority, the position of the oldest ready message that has never failed.
    pub(super) fn unserved_heads(&self) -> impl Iterator<Item = Position> {
        let next = move |position: &Position| self.next_ready(position.successor());
        let bands =
            std::iter::successors(self.first_ready(), move |head| next(&head.end_of_band()));
        bands.filter_map(move |head| {
            std::iter::successors(Some(head), next)
                .take(MAX_EXAMINED_RETRIES)
                .find(|position| !self.get(*position).is_some_and(Entry::has_failed))
        })
    }

    /// Returns a range in the store that starts with the recovered, unloaded message at `position`.
    pub(super) fn recovered_range(&self, position: Position, recipient: Recipient) -> ScanRange {
        let priority = if self.is_prioritized {
            position.priority()
        } else {
            None
        };
        // A recovered message has the same number in the queue and in the store, but its page may
        // have gaps.
        ScanRange {
            recipient,
            priority,
            sequences: position.sequence()..=position.sequence() + MAX_PAGE_SPAN - 1,
        }
    }

    /// Returns whether the message at `position` belongs to a group that is assigned or awaits a
    /// redelivery.
    pub(crate) fn is_held_by_group(&self, position: Position) -> bool {
        let group = self.get(position).and_then(|entry| entry.group);
        group.is_some_and(|group| self.groups.access(group, position) != Access::Any)
    }

    /// Returns whether a message is ready, or is postponed and waits only for its turn.
    pub(crate) fn has_available(&self) -> bool {
        self.first_ready().is_some() || self.has_turns()
    }

    pub(crate) fn first_ready(&self) -> Option<Position> {
        self.next_ready(Position::MIN)
    }

    /// Returns the position of the first message at or after `from` that is ready for dispatch.
    #[inline]
    pub(super) fn next_ready(&self, from: Position) -> Option<Position> {
        self.pages.first_before(from, self.ready.next_key(from))
    }

    pub(super) fn is_ready(&self, position: Position) -> bool {
        self.ready.contains_key(position) || self.pages.contains(position)
    }

    /// Returns `true` if the dispatcher must re-examine messages that it has already scanned,
    /// because a message was requeued or a message group changed.
    pub(crate) fn needs_rescan(&self) -> bool {
        !self.groups.rewinds.is_empty()
            || !self.requeued.is_empty()
            || self
                .turns
                .as_ref()
                .is_some_and(|turns| turns.first_new.is_some())
    }

    /// Returns the first postponed message at or after `from` that waits for its turn.
    pub(super) fn next_turn(&self, from: Turn) -> Option<Turn> {
        self.turns.as_ref()?.waiting.range(from..).next().copied()
    }

    #[inline]
    pub(crate) fn has_turns(&self) -> bool {
        self.turns
            .as_ref()
            .is_some_and(|turns| !turns.waiting.is_empty())
    }

    fn awaits_turn(&self, position: Position, entry: &Entry) -> bool {
        self.turns
            .as_ref()
            .is_some_and(|turns| turns.waiting.contains(&(entry.not_before, position)))
    }

    pub(super) fn take_first_new_turn(&mut self) -> Option<Turn> {
        self.turns.as_mut()?.first_new.take()
    }

    /// Returns and clears the positions that the dispatcher must examine again. The first list
    /// holds ranges that were skipped because of a message group and may now be deliverable. The
    /// second list holds requeued messages.
    pub(super) fn take_rescan(&mut self) -> (Vec<Skipped>, Vec<Position>) {
        (take(&mut self.groups.rewinds), take(&mut self.requeued))
    }

    pub(crate) fn reserved_for(&self, position: Position) -> Option<ConsumerKey> {
        self.reserved.get(&position).copied()
    }

    pub(crate) fn cursor(&self) -> BrowseCursor {
        BrowseCursor {
            after: None,
            end: self.next_sequence,
        }
    }

    /// Returns the position and entry of the next message, and advances `cursor`. If the entry is
    /// not in memory, returns only the position and does not advance, so that the caller can load
    /// the entry and retry.
    pub(crate) fn advance(&self, cursor: &mut BrowseCursor) -> Option<(Position, Option<&Entry>)> {
        loop {
            let from = cursor.after.map_or(Position::MIN, Position::successor);
            let position = self.pages.first_before(from, self.entries.next_key(from))?;
            if position.sequence() < cursor.end {
                let entry = self
                    .get(position)
                    .inspect(|_| cursor.after = Some(position));
                return Some((position, entry));
            }
            // All remaining messages of this priority also arrived after the cursor was created, so
            // skip them.
            cursor.after = Some(position.end_of_band());
        }
    }

    /// Returns the position of the waiting message that `message` replaces, if `message` should
    /// take it over. At the back, a key that is sent often would never get its turn. A message goes
    /// there anyway if its group has other messages, which it must not overtake.
    pub(crate) fn place_to_inherit(&self, message: &MessageRef) -> Option<Position> {
        let (index, body) = (self.last_values.as_ref()?, message.body()?);
        let position = index.replaced_by(body)?;
        let replaced = self.get(position)?;
        let may_overtake = group_key(body).is_some_and(|it| !index.is_alone_in(it, position));
        if !replaced.is_waiting() || may_overtake {
            return None;
        }
        let is_alike = self.position(message.priority(), position.sequence()) == position
            && replaced.message.is_persistent() == message.is_persistent();
        // An index page and a spill in progress would take the position for that of the replaced
        // message.
        let is_referenced =
            self.pages.count() > 0 || replaced.message.spill_state() == SpillState::Writing;
        (is_alike && !is_referenced && self.len() > 1).then_some(position)
    }

    /// Inserts an entry at the position of one that has just been removed.
    pub(super) fn push_at(&mut self, position: Position, mut entry: Entry) {
        entry.group = entry.body().and_then(|body| group_key(body));
        self.restore(position, entry);
        self.requeued.push(position);
    }

    #[inline]
    pub(super) fn push(&mut self, mut entry: Entry) -> Position {
        entry.group = entry
            .body()
            .filter(|_| self.has_groups)
            .and_then(|body| group_key(body));
        let position = self.position(entry.message.priority(), self.next_sequence);
        self.next_sequence += 1;
        self.restore(position, entry);
        position
    }

    fn position(&self, priority: Priority, sequence: u64) -> Position {
        Position::new(
            if self.is_prioritized {
                priority
            } else {
                Priority::default()
            },
            sequence,
        )
    }

    /// Populates an empty backlog with the index pages and queue entries recovered from the store.
    /// Returns the queue positions assigned to the entries.
    pub(super) fn recover(
        &mut self,
        pages: &[PageSummary],
        entries: impl Iterator<Item = Entry>,
        last_sequence: u64,
    ) -> Vec<Position> {
        self.next_sequence = last_sequence + 1;
        for summary in pages {
            self.pages.recover(
                self.position(summary.priority, *summary.sequences.start()),
                summary,
                last_sequence,
            );
        }
        let insert = |entry: Entry| {
            let position = self.position(entry.message.priority(), entry.store_sequence);
            self.pages.exclude(position, entry.store_sequence, None);
            self.restore(position, entry);
            position
        };
        entries.map(insert).collect()
    }

    pub(crate) fn can_unload(&self, position: Position) -> bool {
        self.last_values.is_none() && self.get(position).is_some_and(Entry::can_unload)
    }

    /// Evicts a message's entry from memory and records the message in the summary of its index
    /// page. Returns the evicted entry. Does nothing and returns `None` if that page is currently
    /// being read from the store.
    pub(crate) fn unload(&mut self, position: Position, page_span: u64) -> Option<Entry> {
        let Entry {
            message,
            store_sequence,
            ..
        } = self.entries.get(position)?;
        if self.pages.insert(
            position,
            message.id(),
            *store_sequence,
            message.expiration(),
            page_span,
        ) {
            self.remove(position)
        } else {
            None
        }
    }

    pub(super) fn begin_scan(&mut self, page: Position, recipient: Recipient) -> Option<ScanRange> {
        let priority = page.priority().filter(|_| self.is_prioritized);
        Some(ScanRange {
            recipient,
            priority,
            sequences: self.pages.begin_scan(page)?,
        })
    }

    pub(super) fn remove(&mut self, position: Position) -> Option<Entry> {
        let mut entry = self.entries.remove(position)?;
        self.unindex(position, entry.state, entry.not_before);
        if entry.has_failed() {
            self.update_retries(position);
        }
        if let Some(index) = &mut self.last_values {
            index.remove(position);
        }
        self.update_evictable(position);
        if let Some(hold) = entry.group_hold() {
            self.groups.remove_hold(hold);
        }
        if let Some(group) = entry.group {
            self.groups.end_postponement(group, position);
        }
        self.paged_out -= u64::from(entry.is_paged_out());
        if take(&mut entry.is_loading) {
            self.loading -= 1;
            self.loading_bytes -= entry.message.size();
        }
        Some(entry)
    }

    /// Frees the collections of a backlog that has no messages. If the queue has consumers, room
    /// for a few entries remains, because such a queue is typically empty after every message.
    pub(super) fn shrink(&mut self, has_consumers: bool) {
        self.dead_letter_loads = VecDeque::new();
        self.requeued = Vec::new();
        if let Some(index) = &mut self.last_values {
            index.clear();
        }
        if has_consumers {
            return;
        }
        self.entries.clear();
        self.ready.clear();
        self.reserved.clear();
        self.scheduled.clear();
        self.turns = None;
        self.retries = None;
        self.due_jobs.clear();
        self.dead_letter_causes.clear();
        if let Some(evictable) = &mut self.evictable {
            evictable.clear();
        }
        self.groups.shrink();
        self.pages.shrink();
    }

    /// Inserts `entry` at `position` and marks it as ready for dispatch.
    #[inline]
    pub(super) fn restore(&mut self, position: Position, mut entry: Entry) {
        entry.state = EntryState::Ready;
        entry.group.take_if(|_| !self.has_groups);
        self.paged_out += u64::from(entry.is_paged_out());
        if let Some(index) = &mut self.last_values {
            index.insert(position, entry.body());
        }
        let has_failed = entry.has_failed();
        self.entries.insert(position, entry);
        self.ready.insert(position, ());
        if has_failed {
            self.update_retries(position);
        }
        self.update_evictable(position);
    }

    /// Splits off and returns all messages except those in `in_flight`, which stay in this backlog.
    /// The cost is proportional to the number of in-flight messages, not to the size of the
    /// backlog.
    pub(super) fn split_off_waiting(&mut self, in_flight: impl Iterator<Item = Position>) -> Self {
        let empty = Self {
            next_sequence: self.next_sequence,
            ..Self::new(self.is_prioritized, self.has_groups, false)
        };
        let mut waiting = replace(self, empty);
        for position in in_flight {
            if let Some(mut entry) = waiting.remove(position).expected() {
                // Its hold on its group has stayed behind, and no later message can follow it any
                // more.
                entry.group = None;
                self.entries.insert(position, entry);
            }
        }
        self.in_flight = self.len();
        self.paged_out = self
            .entries
            .values()
            .filter(|entry| entry.is_paged_out())
            .count() as u64;
        waiting
    }

    /// Removes the first entry and returns it with its position. Used to empty the backlog of a
    /// deleted queue.
    pub(crate) fn pop(&mut self) -> Option<(Position, Entry)> {
        let position = self.entries.next_key(Position::MIN)?;
        Some((position, self.remove(position)?))
    }

    /// Marks a message as in flight to `consumer`. Returns `None` if it does not exist or is paged
    /// out.
    #[inline]
    pub(super) fn begin_delivery(
        &mut self,
        position: Position,
        consumer: ConsumerKey,
    ) -> Option<Outgoing> {
        let entry = self.entries.get_mut(position)?;
        let mut outgoing = Outgoing {
            message: Arc::clone(entry.body()?),
            attempt: entry.attempt(),
            delivery_count: entry.delivery_count(),
            size: entry.message.size(),
            is_persistent: entry.message.is_persistent(),
            was_ready: entry.state == EntryState::Ready,
            takes_turns: entry.takes_turns(),
        };
        entry.is_recovered = false;
        entry.is_body_released = false;
        let previous = replace_state(entry, EntryState::InFlight, &mut self.groups);
        let (group, not_before) = (entry.group, entry.not_before);
        if entry.has_failed() {
            self.update_retries(position);
        }
        self.reindex(position, previous, EntryState::InFlight, not_before);
        if let Some(group) = group {
            if outgoing.was_ready {
                self.groups
                    .assign(group, consumer, position, &outgoing.message);
            }
            self.groups
                .flag_first(group, position, &mut outgoing.message);
        }
        Some(outgoing)
    }

    pub(crate) fn set_state(&mut self, position: Position, state: EntryState) {
        let Some(entry) = self.entries.get_mut(position).expected() else {
            return;
        };
        let (previous, not_before) = (
            replace_state(entry, state, &mut self.groups),
            entry.not_before,
        );
        if let Some(group) = entry.group
            && !(entry.takes_turns() && entry.is_waiting())
        {
            self.groups.end_postponement(group, position);
        }
        if entry.has_failed() {
            self.update_retries(position);
        }
        self.reindex(position, previous, state, not_before);
    }

    #[inline]
    fn reindex(
        &mut self,
        position: Position,
        previous: EntryState,
        state: EntryState,
        not_before: Timestamp,
    ) {
        self.unindex(position, previous, not_before);
        self.update_evictable(position);
        match state {
            EntryState::Ready => {
                self.ready.insert(position, ());
                self.requeued.push(position);
            }
            EntryState::Delayed | EntryState::Reserved => {
                _ = self.scheduled.insert((not_before, position));
            }
            EntryState::Due => _ = self.due_jobs.insert((not_before, position)),
            EntryState::InFlight => self.in_flight += 1,
            EntryState::AwaitingDeadLetter => self.awaiting_dead_letter += 1,
            EntryState::Quarantined => self.quarantined += 1,
        }
    }

    fn unindex(&mut self, position: Position, state: EntryState, not_before: Timestamp) {
        match state {
            EntryState::Ready => _ = self.ready.remove(position),
            EntryState::Delayed | EntryState::Reserved => {
                self.scheduled.remove(&(not_before, position));
                if let Some(turns) = &mut self.turns {
                    turns.waiting.remove(&(not_before, position));
                }
                self.reserved.remove(&position);
            }
            EntryState::Due => _ = self.due_jobs.remove(&(not_before, position)),
            EntryState::InFlight => self.in_flight -= 1,
            EntryState::AwaitingDeadLetter => {
                self.awaiting_dead_letter -= 1;
                self.dead_letter_causes.remove(&position);
            }
            EntryState::Quarantined => self.quarantined -= 1,
        }
    }

    pub(crate) fn reserve(&mut self, position: Position, consumer: ConsumerKey) {
        self.set_state(position, EntryState::Reserved);
        self.reserved.insert(position, consumer);
    }

    /// Notes that the consumer that was waiting for a delayed message has closed.
    pub(crate) fn abandon(&mut self, position: Position) {
        if self.abandoned.len() < MAX_ABANDONED {
            self.abandoned.push(position);
        }
    }

    /// Returns the abandoned messages that are still delayed, except those of a group, which keeps
    /// its own order.
    pub(crate) fn take_abandoned(&mut self) -> Vec<Position> {
        let mut positions = take(&mut self.abandoned);
        positions.sort_unstable();
        positions.dedup();
        positions.retain(|position| {
            self.get(*position)
                .is_some_and(|it| self.can_be_inherited(*position, it) && it.group.is_none())
        });
        positions
    }

    /// Returns the delayed messages for which no consumer waits, as far as one can inherit them.
    pub(crate) fn unreserved_delays(&self) -> impl Iterator<Item = (Position, &Entry)> {
        let positions = self
            .scheduled
            .iter()
            .take(MAX_ABANDONED)
            .map(|(_, position)| *position);
        let entries = positions.filter_map(|position| Some((position, self.get(position)?)));
        entries.filter(|(position, entry)| self.can_be_inherited(*position, entry))
    }

    fn can_be_inherited(&self, position: Position, entry: &Entry) -> bool {
        entry.state == EntryState::Delayed
            && !entry.is_parked()
            && !self.awaits_turn(position, entry)
    }

    /// Makes a message available to any consumer. If the message has a redelivery delay, it becomes
    /// ready only when the delay ends. Returns `true` if the message is due.
    pub(crate) fn make_available(&mut self, position: Position, now: Timestamp) -> bool {
        let Some(entry) = self.get(position).expected() else {
            return false;
        };
        let is_due = entry.is_due(now);
        if !entry.takes_turns() {
            self.set_state(
                position,
                if is_due {
                    EntryState::Ready
                } else {
                    EntryState::Delayed
                },
            );
            return is_due;
        }

        let turn = (entry.not_before, position);
        let group = entry.group;
        self.set_state(position, EntryState::Delayed);
        if let Some(group) = group {
            self.groups.postpone(group, position);
        }

        if is_due {
            let turns = self.turns.get_or_insert_default();
            turns.waiting.insert(turn);
            turns.first_new = Some(turns.first_new.map_or(turn, |first| first.min(turn)));
        }
        is_due
    }

    /// Marks a message as awaiting dead-lettering, which excludes it from dispatch. `cause` is
    /// `None` for an expired message.
    pub(crate) fn await_dead_letter(&mut self, position: Position, cause: Option<Cause>) {
        self.set_state(position, EntryState::AwaitingDeadLetter);
        self.dead_letter_causes
            .extend(cause.map(|cause| (position, cause)));
    }

    /// Requests that a paged-out message be loaded from the store, so that it can be dead-lettered.
    /// Does nothing if the message is already loading.
    pub(crate) fn request_dead_letter_load(&mut self, position: Position) {
        if self
            .get(position)
            .expected()
            .is_some_and(|entry| !entry.is_loading)
        {
            self.dead_letter_loads.push_back(position);
        }
    }

    pub(crate) fn take_dead_letter_cause(&mut self, position: Position) -> Option<Cause> {
        self.dead_letter_causes.remove(&position)
    }

    /// Pages out a message. Returns `false` if it has been dispatched, removed or paged out
    /// already.
    pub(crate) fn page_out(&mut self, position: Position, cache: &mut MessageCache) -> bool {
        let entry = self
            .entries
            .get_mut(position)
            .filter(|entry| entry.can_page_out());
        let is_paged_out = entry.is_some_and(|entry| cache.page_out(&mut entry.message));
        self.paged_out += u64::from(is_paged_out);
        self.update_evictable(position);
        is_paged_out
    }

    /// Returns `true` if the queue has paged-out messages and at most `max_loads / 2` loads are in
    /// progress. Waiting for half of the loads to finish avoids rescanning the queue after every
    /// completed load.
    pub(crate) fn needs_read_ahead(&self, max_loads: usize) -> bool {
        self.paged_out + self.pages.count() > 0 && self.loading <= max_loads / 2
    }

    /// Returns `true` if the ready message at `position` needs a store read. This is the case if
    /// its entry is not in memory, or if its body is paged out and no load has started.
    pub(crate) fn needs_load(&self, position: Position) -> bool {
        self.get(position)
            .is_none_or(|entry| entry.is_paged_out() && !entry.is_loading)
    }

    /// Starts paging in `candidates`, then any messages awaiting dead-lettering. `max_bytes` limits
    /// the total size of the loads in progress. Returns the messages that the caller must load from
    /// the store.
    pub(crate) fn read_ahead(
        &mut self,
        mut candidates: Vec<Position>,
        max_loads: usize,
        max_bytes: u64,
    ) -> Vec<(Position, StoredId)> {
        candidates.retain(|position| self.entries.contains_key(*position));
        let mut started = Vec::new();
        for position in candidates {
            if !self.can_load(position, max_loads, max_bytes) {
                return started;
            }
            started.extend(self.begin_load(position).map(|id| (position, id)));
        }

        while let Some(&position) = self.dead_letter_loads.front() {
            if self
                .get(position)
                .is_some_and(|entry| entry.state == EntryState::AwaitingDeadLetter)
            {
                if !self.can_load(position, max_loads, max_bytes) {
                    break;
                }
                started.extend(self.begin_load(position).map(|id| (position, id)));
            }
            self.dead_letter_loads.pop_front();
        }
        started
    }

    /// Returns whether the body of the message at `position` can be paged in without exceeding
    /// `max_loads` concurrent loads or `max_bytes` in total. If no load is in progress, a message
    /// of any size is allowed.
    fn can_load(&self, position: Position, max_loads: usize, max_bytes: u64) -> bool {
        let size = self.get(position).map_or(0, |entry| entry.message.size());
        self.loading == 0
            || (self.loading < max_loads && self.loading_bytes.saturating_add(size) <= max_bytes)
    }

    /// Marks a message as loading and returns its store id. Returns `None` if it is already
    /// loading.
    pub(crate) fn begin_load(&mut self, position: Position) -> Option<StoredId> {
        let entry = self
            .entries
            .get_mut(position)
            .expected()
            .filter(|entry| !entry.is_loading)?;
        entry.is_loading = true;
        self.loading += 1;
        self.loading_bytes += entry.message.size();
        Some(entry.message.id())
    }

    /// Finishes paging in the message at `position`. `body` is the loaded message, or `None` if the
    /// store read failed.
    pub(crate) fn end_load(
        &mut self,
        position: Position,
        body: Option<Arc<Message>>,
        cache: &mut MessageCache,
    ) {
        let Some(entry) = self
            .entries
            .get_mut(position)
            .filter(|it| it.is_loading)
            .expected()
        else {
            return;
        };

        entry.is_loading = false;
        self.loading -= 1;
        self.loading_bytes -= entry.message.size();
        if let Some(index) = &mut self.last_values {
            index.on_loaded(position, body.as_ref());
        }

        if let Some(body) = body {
            // A transacted send can be paged out before it is enqueued, so its group may be
            // unknown.
            if self.has_groups && entry.state == EntryState::Ready {
                entry.group = group_key(&body);
            }
            cache.page_in(&mut entry.message, &body);
            self.paged_out -= 1;
            self.update_evictable(position);
        }
    }
}

/// Changes the state of `entry` and its hold on its group. Returns the previous state.
#[inline]
fn replace_state(entry: &mut Entry, state: EntryState, groups: &mut Groups) -> EntryState {
    let previous_hold = entry.group_hold();
    let previous = replace(&mut entry.state, state);
    // Add before removing, so that the group is not released in between.
    if let Some(hold) = entry.group_hold() {
        groups.add_hold(hold);
    }
    if let Some(hold) = previous_hold {
        groups.remove_hold(hold);
    }
    previous
}
