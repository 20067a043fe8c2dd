//! The messages that topics retain for retroactive consumers.
//!
//! Consumers cannot free retained messages, so these messages must not count towards the limit that blocks
//! producers. They have separate budgets.
//!
//! The messages that a policy retains are a cache, from which the oldest are dropped. A *flagged* message, which was
//! published with the `RETAIN` property, is stored (see `handlers/record.rs`) and never makes way for another topic's.
//! Instead, a send that exceeds the budget is rejected.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use corriere_core::collections::LookupMap;
use corriere_core::message::{RETAIN, RETAINED};
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, Message, MessageError, MessageId, Timestamp, Value};
use corriere_store::StoredId;
use corriere_store::producers::sender;

use crate::machine::budget::{COPY_COST, NAME_COST};
use crate::machine::cache::ENTRY_BYTES;

/// The budget of all policies, and that of each user's flagged messages, is `memory_limit / BUDGET_DIVISOR` bytes.
const BUDGET_DIVISOR: u64 = 8;
/// The number of budgets that the flagged messages of all users can fill.
const USER_BUDGETS: u64 = 4;
/// How many times its budget a user can fill with messages that can no longer be rejected, such as wills and commits.
const OVERDRAFT_FACTOR: u64 = 2;

/// The most topics that one call replays or expires, and the size at which a replay returns earlier.
const BATCH_TOPICS: usize = 512;
const BATCH_BYTES: usize = 256 * 1024;

/// How far the flagged messages for a filter have been replayed.
#[derive(Clone, Debug)]
pub(crate) struct Replay {
    pub(crate) filter: Destination,
    /// The last topic that was visited.
    pub(crate) after: Option<Arc<str>>,
    /// The filter has received the messages with higher ids when they were published.
    pub(crate) last_id: StoredId,
    /// Whether the replay has a record, and its persistent copies are stored.
    pub(crate) is_stored: bool,
}

#[derive(Debug, Default)]
pub(crate) struct ReplayBatch {
    /// The messages and the names of their topics.
    pub(crate) messages: Vec<(Arc<str>, Arc<Message>)>,
    pub(crate) visited_topics: usize,
    /// `None` if the replay is complete.
    pub(crate) rest: Option<Replay>,
    /// Whether the next message must wait for the store.
    pub(crate) is_blocked: bool,
}

impl ReplayBatch {
    /// Returns the work of finding and copying the messages.
    pub(crate) fn cost(&self) -> u64 {
        NAME_COST * (1 + self.visited_topics as u64) + COPY_COST * self.messages.len() as u64
    }
}

#[derive(Debug, Default)]
pub(crate) struct RetainedMessages {
    /// The messages of all topics, keyed by a number that reflects the order of publication.
    messages: LookupMap<u64, (Destination, Arc<Message>)>,
    topics: BTreeMap<Arc<str>, (Destination, History)>,
    /// The flagged messages of each topic whose records were written with the messages themselves, and which have not
    /// been published yet. Oldest first.
    early_writes: LookupMap<Arc<str>, VecDeque<Option<MessageId>>>,
    /// The topics that have lost their flagged message, whose record has yet to be removed.
    dropped: Vec<Arc<str>>,
    last_number: u64,
    /// The numbers and the size of the messages that policies retain.
    recent: BTreeSet<u64>,
    recent_bytes: u64,
    /// The size of the flagged messages, in total and for each sender.
    flagged_bytes: u64,
    user_bytes: LookupMap<Box<str>, u64>,
    /// The expirations and numbers of the flagged messages that have a time to live.
    expiring: BTreeSet<(Timestamp, u64)>,
    budget_bytes: u64,
}

#[derive(Debug, Default)]
struct History {
    /// The key in `RetainedMessages::messages` of the latest message published with the [`RETAIN`] property.
    flagged: Option<u64>,
    /// The id with which that message was routed, or after a restart that of its record. Both tell whether a filter
    /// was bound before the message was published.
    flagged_id: StoredId,
    /// The most recent messages that were published without the `RETAIN` property, oldest first.
    recent: VecDeque<u64>,
}

impl RetainedMessages {
    pub(crate) fn new(memory_limit: u64) -> Self {
        Self { budget_bytes: memory_limit / BUDGET_DIVISOR, ..Self::default() }
    }

    pub(crate) fn budget_bytes(&self) -> u64 {
        self.budget_bytes
    }

    pub(crate) fn overdraft_bytes(&self) -> u64 {
        self.budget_bytes * OVERDRAFT_FACTOR
    }

    /// Returns whether the publisher asks for `message` to be retained.
    pub(crate) fn is_flagged(message: &Message) -> bool {
        // Text protocols can send the property only as a string.
        matches!(message.property::<bool>(RETAIN), Ok(Some(true)))
    }

    /// Fails if the sender of the flagged `message` has no room to retain it on `topic`.
    pub(crate) fn check_room(
        &mut self,
        topic: &Destination,
        message: &Message,
        now: Timestamp,
    ) -> Result<(), ProviderError> {
        for _ in 0..BATCH_TOPICS {
            match self.expiring.first() {
                Some(&(expiration, number)) if expiration < now => self.remove(number),
                _ => break,
            }
        }
        if self.fits(topic, message, self.budget_bytes) {
            return Ok(());
        }
        Self::check_size("the message", flagged_size(topic, message), topic, self.budget_bytes)?;
        let reason = format!(
            "cannot retain the message for {topic}: each user can retain {} bytes, an eighth of \
             `broker.memory_limit`, and all users together {USER_BUDGETS} times as much",
            self.budget_bytes
        );
        Err(ProviderError::QuotaExceeded { reason })
    }

    /// Fails if `subject` alone needs more than the whole budget. Waiting cannot cure that, so the error is not one
    /// that clients retry as back pressure.
    pub(crate) fn check_size(
        subject: &str,
        bytes: u64,
        topic: &Destination,
        budget_bytes: u64,
    ) -> Result<(), ProviderError> {
        if bytes <= budget_bytes {
            return Ok(());
        }
        let reason = format!(
            "cannot retain the message for {topic}: {subject} needs {bytes} bytes, and the limit is {budget_bytes}, \
             an eighth of `broker.memory_limit`"
        );
        Err(MessageError::PropertyValue { name: RETAIN.to_owned(), reason }.into())
    }

    /// Returns whether the flagged `message` fits if each user has `budget_bytes`. It always does if it is no larger
    /// than the message that it replaces.
    fn fits(&self, topic: &Destination, message: &Message, budget_bytes: u64) -> bool {
        let replaced = self.flagged_number(topic.name()).and_then(|number| self.messages.get(&number));
        let replaced_bytes = replaced.map_or(0, |(_, replaced)| flagged_size(topic, replaced));
        let growth = flagged_size(topic, message).saturating_sub(replaced_bytes);
        if growth == 0 || message.body().size() == 0 {
            return true;
        }
        let own_bytes = self.user_bytes.get(sender(message)).copied().unwrap_or(0);
        own_bytes + growth <= budget_bytes
            && self.flagged_bytes + growth <= budget_bytes.saturating_mul(USER_BUDGETS)
    }

    /// Makes the flagged `message` the retained message of `topic`. Returns `false` if it exceeds even the overdraft.
    /// The topic then has no retained message, rather than an outdated one.
    pub(crate) fn record_flagged(&mut self, topic: &Destination, message: &Message, id: StoredId) -> bool {
        let message = to_retained(message);
        let fits = self.fits(topic, &message, self.overdraft_bytes());
        if fits && message.body().size() > 0 {
            self.insert_flagged(topic, message, id);
        } else if let Some(outdated) = self.flagged_number(topic.name()) {
            self.remove(outdated);
        }
        fits
    }

    /// Restores a stored message, even if the memory limit is lower than before the restart.
    pub(crate) fn recover(&mut self, topic: &Destination, message: &Message, id: StoredId) {
        self.insert_flagged(topic, to_retained(message), id);
    }

    fn insert_flagged(&mut self, topic: &Destination, message: Message, id: StoredId) {
        self.last_number += 1;
        let (number, size) = (self.last_number, flagged_size(topic, &message));
        self.flagged_bytes += size;
        *self.user_bytes.entry(sender(&message).into()).or_default() += size;
        if let Some(expiration) = message.headers().expiration {
            self.expiring.insert((expiration, number));
        }
        self.messages.insert(number, (topic.clone(), Arc::new(message)));
        let history = self.history_mut(topic);
        history.flagged_id = id;
        if let Some(replaced) = history.flagged.replace(number) {
            self.remove(replaced);
        }
    }

    /// Adds a message to the `count` recent messages that the policy of `topic` retains. Returns `false` if a message
    /// had to be dropped to stay within the budget.
    pub(crate) fn record_recent(&mut self, topic: &Destination, message: &Arc<Message>, count: u32) -> bool {
        self.last_number += 1;
        let (number, size) = (self.last_number, message.size() as u64);
        self.recent_bytes += size;
        self.recent.insert(number);
        self.messages.insert(number, (topic.clone(), Arc::clone(message)));
        let history = self.history_mut(topic);
        history.recent.push_back(number);
        if history.recent.len() > count as usize
            && let Some(&replaced) = history.recent.front()
        {
            self.remove(replaced);
        }
        let fits = self.recent_bytes <= self.budget_bytes;
        if size > self.budget_bytes {
            self.remove(number);
        }
        while self.recent_bytes > self.budget_bytes
            && let Some(&oldest) = self.recent.first()
        {
            self.remove(oldest);
        }
        fits
    }

    fn history_mut(&mut self, topic: &Destination) -> &mut History {
        &mut self.topics.entry(topic.shared_name()).or_insert_with(|| (topic.clone(), History::default())).1
    }

    fn flagged_number(&self, topic: &str) -> Option<u64> {
        self.topics.get(topic)?.1.flagged
    }

    /// Returns the retained messages of all topics that match `destination`, in publication order.
    pub(crate) fn matching(&self, destination: &Destination) -> Vec<Arc<Message>> {
        let numbers = self.numbers(destination);
        numbers.iter().filter_map(|number| self.messages.get(number)).map(|(_, it)| Arc::clone(it)).collect()
    }

    /// Returns the next flagged messages of `replay`. Those that must be stored need at most `store_bytes` together.
    pub(crate) fn continue_replay(&self, replay: &Replay, mut store_bytes: u64) -> ReplayBatch {
        let (mut batch, mut found, mut bytes) = (ReplayBatch::default(), BTreeMap::new(), 0);
        let (mut last_visited, mut is_complete) = (None, true);
        for (topic, history) in self.candidates(&replay.filter, replay.after.as_deref()) {
            if let Some(number) = history.flagged
                && history.flagged_id <= replay.last_id
                && replay.filter.includes(topic)
                && let Some((_, message)) = self.messages.get(&number)
            {
                let is_stored = replay.is_stored && message.headers().is_persistent();
                let needed = if is_stored { message.size() as u64 + ENTRY_BYTES } else { 0 };
                // If the message is about to be replaced, its copy could arrive after the newer one.
                if needed > store_bytes || self.early_writes.contains_key(topic.name()) {
                    (batch.is_blocked, is_complete) = (true, false);
                    break;
                }
                store_bytes -= needed;
                bytes += message.size();
                found.insert(number, (topic.shared_name(), Arc::clone(message)));
            }
            batch.visited_topics += 1;
            last_visited = Some(topic);
            if batch.visited_topics >= BATCH_TOPICS || bytes >= BATCH_BYTES {
                is_complete = false;
                break;
            }
        }
        if !is_complete {
            let mut rest = replay.clone();
            if let Some(topic) = last_visited {
                rest.after = Some(topic.shared_name());
            }
            batch.rest = Some(rest);
        }
        batch.messages = found.into_values().collect();
        batch
    }

    /// Returns whether `topic` still has a flagged message that was published before `replay` began.
    pub(crate) fn is_current(&self, topic: &str, replay: &Replay) -> bool {
        self.topics.get(topic).is_some_and(|(_, it)| it.flagged.is_some() && it.flagged_id <= replay.last_id)
    }

    pub(crate) fn has_flagged(&self, topic: &str) -> bool {
        self.flagged_number(topic).is_some()
    }

    pub(crate) fn take_dropped(&mut self) -> Vec<Arc<str>> {
        std::mem::take(&mut self.dropped)
    }

    pub(crate) fn note_early_write(&mut self, topic: &Arc<str>, message: &Message) {
        let ids = self.early_writes.entry(Arc::clone(topic)).or_default();
        ids.push_back(message.headers().message_id.clone());
    }

    /// Returns whether the record of `message` has been written. If another message has overtaken the stored ones,
    /// all are written again, so that the store ends with the message that is published last.
    pub(crate) fn take_early_write(&mut self, topic: &str, message: &Message) -> bool {
        let Some(ids) = self.early_writes.get_mut(topic) else { return false };
        let is_written = ids.pop_front().is_some_and(|id| id == message.headers().message_id);
        if !is_written || ids.is_empty() {
            self.early_writes.remove(topic);
        }
        is_written
    }

    pub(crate) fn forget_early_writes(&mut self, topic: &str) {
        self.early_writes.remove(topic);
    }

    pub(crate) fn clear(&mut self, topic: &Destination) {
        self.numbers(topic).into_iter().for_each(|number| self.remove(number));
    }

    /// Returns the topics that share the prefix of `destination` and whose names follow `after`.
    fn candidates<'a>(
        &'a self,
        destination: &'a Destination,
        after: Option<&'a str>,
    ) -> impl Iterator<Item = &'a (Destination, History)> {
        let name = destination.name();
        let (prefix, end) = if destination.is_physical() {
            (name, Bound::Included(name))
        } else if destination.is_composite() {
            ("", Bound::Unbounded)
        } else {
            // `a.>` also matches `a`, so the prefix does not include the dot.
            (name.split(['*', '>']).next().unwrap_or_default().trim_end_matches('.'), Bound::Unbounded)
        };
        self.topics
            .range::<str, _>((after.map_or(Bound::Included(prefix), Bound::Excluded), end))
            .take_while(move |(name, _)| name.starts_with(prefix))
            .map(|(_, entry)| entry)
    }

    fn numbers(&self, destination: &Destination) -> Vec<u64> {
        let topics = self.candidates(destination, None).filter(|(topic, _)| destination.includes(topic));
        let mut numbers: Vec<_> =
            topics.flat_map(|(_, it)| it.recent.iter().chain(&it.flagged)).copied().collect();
        numbers.sort_unstable();
        numbers
    }

    fn remove(&mut self, number: u64) {
        let Some((topic, message)) = self.messages.remove(&number) else { return };
        if self.recent.remove(&number) {
            self.recent_bytes -= message.size() as u64;
        } else {
            self.release_flagged(number, &topic, &message);
        }
        let Some((_, history)) = self.topics.get_mut(topic.name()) else { return };
        if history.flagged == Some(number) {
            history.flagged = None;
            self.dropped.push(topic.shared_name());
        }
        if let Ok(index) = history.recent.binary_search(&number) {
            history.recent.remove(index);
        }
        if history.flagged.is_none() && history.recent.is_empty() {
            self.topics.remove(topic.name());
        }
    }

    fn release_flagged(&mut self, number: u64, topic: &Destination, message: &Message) {
        let (user, size) = (sender(message), flagged_size(topic, message));
        self.flagged_bytes -= size;
        if let Some(bytes) = self.user_bytes.get_mut(user) {
            *bytes -= size;
            if *bytes == 0 {
                self.user_bytes.remove(user);
            }
        }
        if let Some(expiration) = message.headers().expiration {
            self.expiring.remove(&(expiration, number));
        }
    }
}

/// Includes the topic's name, which the message alone may keep in memory.
fn flagged_size(topic: &Destination, message: &Message) -> u64 {
    (topic.name().len() + message.size()) as u64
}

/// Returns the form in which a new subscriber receives the flagged `message`.
fn to_retained(message: &Message) -> Message {
    let mut message = message.clone();
    let properties = message.properties_mut_unchecked();
    properties.remove(RETAIN);
    properties.set_unchecked(RETAINED, Value::Boolean(true));
    message
}
