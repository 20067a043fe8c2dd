//! The messages that no consumer holds, and the state of each ordering key.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasherDefault, Hasher};
use std::mem::{replace, take};

use corriere_core::SubscriptionId;
use corriere_core::attempts::{Attempts, MAX_WAITING_BYTES, MIN_WAITING_MESSAGE_BYTES};
use corriere_core::provider::Cause;
use tokio::time::Instant;

use super::Incoming;

/// The number of ready and rejected messages at which the receiver stops asking for more.
///
/// These messages cause work while they wait. Delayed messages do not count, because they only take
/// memory.
const MAX_UNDELAYED_MESSAGES: usize = 1_000;

/// A message that the broker has delivered and that the receiver has not acknowledged.
#[derive(Debug)]
pub(crate) struct Entry<T> {
    pub(crate) incoming: Incoming<T>,
    /// The failed attempts, including the times that the broker requeued the message.
    pub(crate) attempts: Attempts,
    pub(super) arrival: u64,
    pub(super) bytes: usize,
    pub(super) is_revoked: bool,
    /// Whether the message was postponed, and has let other messages pass.
    pub(super) takes_turns: bool,
    /// Whether the message's consumer receives nothing else during the delay.
    pub(super) is_blocking: bool,
    /// The end of the message's latest delay.
    due: Option<Instant>,
    /// Whether an attempt to send the message's dead letter has failed.
    is_stuck: bool,
    place: Place,
}

impl<T> Entry<T> {
    /// Copies the current attempt counts into the `Incoming` message, and returns that message.
    pub(super) fn updated(&mut self) -> &Incoming<T> {
        self.incoming.is_redelivered = self.delivery_count() > 1;
        self.incoming.failures = self.attempts.failures() - self.incoming.requeues;
        self.incoming.has_failed_conversion = self.attempts.has_failed_conversion();
        &self.incoming
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(self.place, Place::Failed)
    }

    pub(super) fn delivery_count(&self) -> u32 {
        self.attempts
            .delivery_count()
            .max(1 + u32::from(self.incoming.is_redelivered))
    }
}

#[derive(Clone, Copy, Debug)]
enum Place {
    Outside,
    Ready,
    Consumer {
        owner: SubscriptionId,
        has_turn: bool,
    },
    /// The message awaits its redelivery or its turn, or is being dead-lettered.
    Failed,
}

/// The counts of the dispatched and the failed messages of one ordering key. They decide which
/// consumer, if any, can take the key's next message.
#[derive(Debug, Default)]
pub(super) struct KeyState {
    /// The consumer that has the `dispatched` messages.
    pub(super) owner: Option<SubscriptionId>,
    dispatched: usize,
    pub(super) failed: usize,
}

/// A cheap hasher for the ordering keys, which are hashes already. Each message looks up its key
/// four times.
#[derive(Default)]
pub(super) struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn write_u64(&mut self, key: u64) {
        // The multiplier that spreads a key over all bits. A hash table also needs the high bits,
        // which a provider's own keys may not use.
        const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
        self.0 = (self.0 ^ key).wrapping_mul(GOLDEN_RATIO);
    }

    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u64(byte.into());
        }
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// The messages of a window that are not with a consumer.
///
/// Every move of an entry goes through [`Self::relocate`], which keeps the counters and the states
/// of the keys up to date.
#[derive(Debug)]
pub(crate) struct Backlog<T> {
    pub(super) arrivals: u64,
    /// The messages that wait for a consumer or for their key, by arrival.
    pub(super) ready: BTreeMap<u64, Entry<T>>,
    /// The messages that await redelivery, by due time and arrival.
    pub(super) delayed: BTreeMap<(Instant, u64), Entry<T>>,
    /// The postponed messages that are due, by due time and arrival. Until such a message gets its
    /// turn, the other messages with its key wait too.
    turns: BTreeMap<(Instant, u64), Entry<T>>,
    /// The number of postponed messages that the consumers have.
    pub(super) dispatched_turns: usize,
    /// The messages whose dead letters have not been confirmed, by arrival.
    rejected: HashMap<u64, (Entry<T>, Cause)>,
    waiting_bytes: usize,
    pub(super) keys: HashMap<u64, KeyState, BuildHasherDefault<KeyHasher>>,
    /// The tags to acknowledge.
    pub(crate) acks: Vec<T>,
    /// The rejected messages whose dead letters must be published.
    pub(crate) new_dead_letters: Vec<u64>,
    /// The delayed messages that may wait at the broker instead of in the window.
    pub(crate) retries: Vec<(Instant, u64)>,
    /// The delayed messages whose latest failure the receiver must store.
    pub(crate) unrecorded: Vec<(Instant, u64)>,
}

impl<T> Backlog<T> {
    pub(super) fn new() -> Self {
        Self {
            arrivals: 0,
            ready: BTreeMap::new(),
            delayed: BTreeMap::new(),
            turns: BTreeMap::new(),
            dispatched_turns: 0,
            rejected: HashMap::new(),
            waiting_bytes: 0,
            keys: HashMap::default(),
            acks: Vec::new(),
            new_dead_letters: Vec::new(),
            retries: Vec::new(),
            unrecorded: Vec::new(),
        }
    }

    pub(super) fn admit(&mut self, incoming: Incoming<T>) -> Entry<T> {
        self.arrivals += 1;
        let failures = incoming.failures.saturating_add(incoming.requeues);
        Entry {
            attempts: Attempts::resume(failures, incoming.has_failed_conversion, false),
            arrival: self.arrivals,
            bytes: incoming.message.size(),
            is_revoked: false,
            takes_turns: false,
            is_blocking: false,
            due: None,
            is_stuck: false,
            place: Place::Outside,
            incoming,
        }
    }

    /// Records that `entry` moves to `place`. A revoked entry leaves the window instead, and the
    /// result is then `None`.
    fn relocate(&mut self, mut entry: Entry<T>, place: Place) -> Option<Entry<T>> {
        let place = if entry.is_revoked {
            Place::Outside
        } else {
            place
        };
        let previous = replace(&mut entry.place, place);

        let bytes = entry.bytes.max(MIN_WAITING_MESSAGE_BYTES);
        if matches!(previous, Place::Ready | Place::Failed) {
            self.waiting_bytes -= bytes;
        }
        if matches!(place, Place::Ready | Place::Failed) {
            self.waiting_bytes += bytes;
        }

        if matches!(previous, Place::Consumer { has_turn: true, .. }) {
            self.dispatched_turns -= 1;
        }
        if matches!(place, Place::Consumer { has_turn: true, .. }) {
            self.dispatched_turns += 1;
        }

        if let Some(key) = entry.incoming.key {
            self.update_key(key, previous, place);
        }
        if entry.is_revoked { None } else { Some(entry) }
    }

    fn update_key(&mut self, key: u64, previous: Place, place: Place) {
        let state = self.keys.entry(key).or_default();
        match previous {
            Place::Consumer { .. } => state.dispatched -= 1,
            Place::Failed => state.failed -= 1,
            Place::Outside | Place::Ready => {}
        }

        match place {
            Place::Consumer { owner, .. } => {
                state.owner = Some(owner);
                state.dispatched += 1;
            }
            Place::Failed => state.failed += 1,
            Place::Outside | Place::Ready => {}
        }

        if state.dispatched == 0 && state.failed == 0 {
            self.keys.remove(&key);
        }
    }

    pub(super) fn hand_to(
        &mut self,
        entry: Entry<T>,
        consumer: SubscriptionId,
    ) -> Option<Entry<T>> {
        let has_turn = entry.takes_turns;
        self.relocate(
            entry,
            Place::Consumer {
                owner: consumer,
                has_turn,
            },
        )
    }

    /// Makes a message ready, or lets it wait for its turn if it was postponed.
    pub(super) fn make_available(&mut self, entry: Entry<T>) {
        match entry.due {
            Some(due) if entry.takes_turns => {
                if let Some(entry) = self.relocate(entry, Place::Failed) {
                    self.turns.insert((due, entry.arrival), entry);
                }
            }
            _ => self.make_ready(entry),
        }
    }

    /// Returns the arrival number of the postponed message that has been due the longest.
    pub(super) fn next_turn(&self) -> Option<u64> {
        self.turns
            .first_key_value()
            .map(|((_, arrival), _)| *arrival)
    }

    /// Makes the message of [`Self::next_turn`] ready. Returns `false` if there is none.
    pub(super) fn give_turn(&mut self) -> bool {
        let Some((_, entry)) = self.turns.pop_first() else {
            return false;
        };
        self.make_ready(entry);
        true
    }

    /// Returns the ready messages that any consumer can take.
    pub(super) fn unrestricted(&self) -> impl Iterator<Item = &Entry<T>> {
        self.ready.values().filter(|entry| {
            entry
                .incoming
                .key
                .is_none_or(|key| !self.keys.contains_key(&key))
        })
    }

    pub(super) fn make_ready(&mut self, entry: Entry<T>) {
        if let Some(entry) = self.relocate(entry, Place::Ready) {
            self.ready.insert(entry.arrival, entry);
        }
    }

    pub(super) fn delay(&mut self, mut entry: Entry<T>, due: Instant) {
        entry.due = Some(due);
        if let Some(entry) = self.relocate(entry, Place::Failed) {
            self.delayed.insert((due, entry.arrival), entry);
        }
    }

    pub(super) fn reject(&mut self, entry: Entry<T>, cause: Cause) {
        if let Some(entry) = self.relocate(entry, Place::Failed) {
            self.new_dead_letters.push(entry.arrival);
            self.rejected.insert(entry.arrival, (entry, cause));
        }
    }

    pub(super) fn finish(&mut self, entry: Entry<T>) {
        if let Some(tag) = self.remove(entry) {
            self.acks.push(tag);
        }
    }

    /// Returns the tag of a settled entry, unless it has been revoked.
    pub(super) fn remove(&mut self, entry: Entry<T>) -> Option<T> {
        self.relocate(entry, Place::Outside)
            .map(|entry| entry.incoming.tag)
    }

    /// Makes each message available whose redelivery is due.
    pub(super) fn end_delays(&mut self, now: Instant) {
        while let Some((&(due, arrival), _)) = self.delayed.first_key_value()
            && due <= now
        {
            self.end_delay(due, arrival);
        }
    }

    pub(super) fn end_delay(&mut self, due: Instant, arrival: u64) {
        if let Some(mut entry) = self.delayed.remove(&(due, arrival)) {
            entry.incoming.retry_at = None;
            self.make_available(entry);
        }
    }

    pub(super) fn next_redelivery(&self) -> Option<Instant> {
        self.delayed.first_key_value().map(|((due, _), _)| *due)
    }

    pub(crate) fn delayed_tag(&self, due: Instant, arrival: u64) -> Option<&T> {
        self.delayed
            .get(&(due, arrival))
            .map(|entry| &entry.incoming.tag)
    }

    /// Returns a delayed message with its current counts.
    pub(crate) fn delayed_message(&mut self, due: Instant, arrival: u64) -> Option<&Incoming<T>> {
        self.delayed.get_mut(&(due, arrival)).map(Entry::updated)
    }

    /// Removes the [`Self::retries`] that can now wait at the broker.
    ///
    /// Returns two lists: the retries, and the other waiting messages that share a key with one of
    /// the retries.
    pub(crate) fn take_postponed(&mut self, now: Instant) -> (Vec<Incoming<T>>, Vec<Incoming<T>>) {
        let mut postponed = Vec::new();
        let mut keys = HashSet::new();
        for retry @ (due, _) in take(&mut self.retries) {
            let Some(entry) = self.delayed.get(&retry) else {
                continue;
            };
            let key = entry.incoming.key;
            // The retry stays while a consumer has another message with the same key. That message
            // could come back, and would then overtake the retry.
            if key.is_some_and(|key| {
                self.keys
                    .get(&key)
                    .is_some_and(|state| state.dispatched > 0)
            }) {
                self.retries.push(retry);
            } else if due > now || entry.incoming.may_be_replaced() {
                postponed.extend(self.delayed.remove(&retry));
                keys.extend(key);
            }
        }

        let mut followers = Vec::new();
        if !keys.is_empty() {
            followers = self
                .extract_deliverable(|message| message.key.is_some_and(|key| keys.contains(&key)));
        }
        (self.give_back(postponed), self.give_back(followers))
    }

    /// Removes the ready and the delayed messages that have no key, and returns them with their
    /// current counts.
    pub(crate) fn take_unkeyed(&mut self) -> Vec<Incoming<T>> {
        let entries = self.extract_deliverable(|message| message.key.is_none());
        self.give_back(entries)
    }

    pub(crate) fn forget_delayed(&mut self, due: Instant, arrival: u64) {
        if let Some(entry) = self.delayed.remove(&(due, arrival)) {
            self.relocate(entry, Place::Outside);
        }
    }

    pub(crate) fn dead_letter(&self, arrival: u64) -> Option<&(Entry<T>, Cause)> {
        self.rejected.get(&arrival)
    }

    pub(crate) fn mark_stuck(&mut self, arrival: u64) {
        self.rejected
            .entry(arrival)
            .and_modify(|(entry, _)| entry.is_stuck = true);
    }

    /// Removes a message that the broker is to dead-letter itself.
    pub(crate) fn take_rejected(&mut self, arrival: u64) -> Option<(T, Cause)> {
        let (entry, cause) = self.rejected.remove(&arrival)?;
        Some((self.remove(entry)?, cause))
    }

    pub(crate) fn finish_dead_letter(&mut self, arrival: u64) {
        if let Some((entry, _)) = self.rejected.remove(&arrival) {
            self.finish(entry);
        }
    }

    /// Removes the waiting entries whose tags match. The caller must relocate them.
    pub(super) fn extract(&mut self, mut matches: impl FnMut(&T) -> bool) -> Vec<Entry<T>> {
        let mut entries = self.extract_deliverable(|message| matches(&message.tag));
        let rejected = self
            .rejected
            .extract_if(|_, (entry, _)| matches(&entry.incoming.tag));
        entries.extend(rejected.map(|(_, (entry, _))| entry));
        entries
    }

    fn extract_deliverable(
        &mut self,
        mut matches: impl FnMut(&Incoming<T>) -> bool,
    ) -> Vec<Entry<T>> {
        let mut entries = Vec::new();
        let ready = self
            .ready
            .extract_if(.., |_, entry| matches(&entry.incoming));
        entries.extend(ready.map(|(_, entry)| entry));
        for waiting in [&mut self.turns, &mut self.delayed] {
            let extracted = waiting.extract_if(.., |_, entry| matches(&entry.incoming));
            entries.extend(extracted.map(|(_, entry)| entry));
        }
        entries
    }

    pub(super) fn revoke(&mut self, mut is_revoked: impl FnMut(&T) -> bool) {
        self.acks.retain(|tag| !is_revoked(tag));
        for entry in self.extract(is_revoked) {
            self.relocate(entry, Place::Outside);
        }
    }

    /// Removes the ready messages, and returns them in order of arrival with their current counts.
    pub(crate) fn take_ready(&mut self) -> Vec<Incoming<T>> {
        let entries = take(&mut self.ready).into_values().collect();
        self.give_back(entries)
    }

    /// Removes the ready, the delayed and the stuck messages whose tags match, and returns them
    /// with their current counts.
    pub(super) fn withdraw(&mut self, mut matches: impl FnMut(&T) -> bool) -> Vec<Incoming<T>> {
        let mut entries = self.extract_deliverable(|message| matches(&message.tag));
        let stuck = self
            .rejected
            .extract_if(|_, (entry, _)| entry.is_stuck && matches(&entry.incoming.tag));
        entries.extend(stuck.map(|(_, (entry, _))| entry));
        self.give_back(entries)
    }

    /// Removes each ready message that arrived after all failed and `dispatched` messages with the
    /// same key.
    ///
    /// Any other ready message must stay, because later messages would overtake it.
    pub(super) fn take_followers<'a>(
        &mut self,
        dispatched: impl Iterator<Item = &'a Entry<T>>,
    ) -> Vec<Incoming<T>>
    where
        T: 'a,
    {
        let mut latest = HashMap::new();
        let mut note = |entry: &Entry<T>| {
            if let Some(key) = entry.incoming.key {
                let arrival = latest.entry(key).or_insert(entry.arrival);
                *arrival = entry.arrival.max(*arrival);
            }
        };
        dispatched.for_each(&mut note);
        self.entries()
            .filter(|entry| entry.has_failed())
            .for_each(note);

        let follows = |entry: &Entry<T>| {
            entry
                .incoming
                .key
                .and_then(|key| latest.get(&key))
                .is_some_and(|arrival| *arrival < entry.arrival)
        };
        let entries = self
            .ready
            .extract_if(.., |_, entry| follows(entry))
            .map(|(_, entry)| entry)
            .collect();
        self.give_back(entries)
    }

    fn give_back(&mut self, entries: Vec<Entry<T>>) -> Vec<Incoming<T>> {
        let mut messages = Vec::new();
        for entry in entries {
            let Some(mut entry) = self.relocate(entry, Place::Outside) else {
                continue;
            };
            entry.updated();
            messages.push(entry.incoming);
        }
        messages
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry<T>> {
        let rejected = self.rejected.values().map(|(entry, _)| entry);
        self.ready
            .values()
            .chain(self.turns.values())
            .chain(self.delayed.values())
            .chain(rejected)
    }

    pub(super) fn waiting(&self) -> usize {
        self.ready.len() + self.turns.len() + self.delayed.len() + self.rejected.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.ready.len() + self.rejected.len() >= MAX_UNDELAYED_MESSAGES || self.is_out_of_memory()
    }

    pub(super) fn is_out_of_memory(&self) -> bool {
        self.waiting_bytes >= MAX_WAITING_BYTES
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns `true` if there are ready messages, and all arrived after the delayed ones.
    pub(super) fn has_spare(&self) -> bool {
        let Some((first_ready, _)) = self.ready.first_key_value() else {
            return false;
        };
        self.delayed
            .keys()
            .chain(self.turns.keys())
            .all(|(_, arrival)| arrival < first_ready)
    }

    /// Returns `true` if there are acks to send, or dead letters that are not confirmed.
    pub(super) fn is_settling(&self) -> bool {
        !self.acks.is_empty() || !self.rejected.is_empty()
    }

    /// Returns `true` if there are acks or dead letters to send.
    pub(crate) fn has_work(&self) -> bool {
        !self.acks.is_empty() || !self.new_dead_letters.is_empty()
    }
}
