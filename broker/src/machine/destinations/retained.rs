//! The messages that topics retain for retroactive consumers.
//!
//! Consumers cannot free retained messages, so these messages must not count towards the limit that blocks
//! producers. They have a separate budget, and the oldest messages are dropped when it is exceeded.
//!
//! The messages that were published with the `RETAIN` property are also stored. See `handlers/record.rs`.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use corriere_core::message::{RETAIN, RETAINED};
use corriere_core::{Destination, Message, MessageId, Value};

/// The budget for retained messages is `memory_limit / BUDGET_DIVISOR` bytes.
const BUDGET_DIVISOR: u64 = 8;

#[derive(Debug, Default)]
pub(crate) struct RetainedMessages {
    /// The messages of all topics, keyed by a number that reflects the order of publication.
    messages: BTreeMap<u64, (Destination, Arc<Message>)>,
    topics: BTreeMap<Arc<str>, (Destination, History)>,
    /// The flagged messages of each topic whose records were written with the messages themselves, and which have not
    /// been published yet. Oldest first.
    early_writes: BTreeMap<Arc<str>, VecDeque<Option<MessageId>>>,
    /// The topics that have lost their flagged message, whose record has yet to be removed.
    dropped: Vec<Arc<str>>,
    last_number: u64,
    used_bytes: u64,
    budget_bytes: u64,
}

#[derive(Debug, Default)]
struct History {
    /// The key in `RetainedMessages::messages` of the latest message published with the [`RETAIN`] property.
    flagged: Option<u64>,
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

    /// Returns whether the publisher asks for `message` to be retained.
    pub(crate) fn is_flagged(message: &Message) -> bool {
        // Text protocols can send the property only as a string.
        matches!(message.property::<bool>(RETAIN), Ok(Some(true)))
    }

    /// Retains a message that was published to `topic`, if the message has the `RETAIN` property or `count`
    /// is not zero. `count` is the number of recent messages that the topic's policy retains. Returns `false`
    /// if a message had to be dropped to stay within the memory budget.
    pub(crate) fn record(&mut self, topic: &Destination, message: &Arc<Message>, count: u32) -> bool {
        let is_flagged = Self::is_flagged(message);
        if !is_flagged && count == 0 {
            return true;
        }
        self.last_number += 1;
        let (number, mut message) = (self.last_number, Arc::clone(message));
        let (_, history) =
            self.topics.entry(topic.shared_name()).or_insert_with(|| (topic.clone(), History::default()));
        let replaced = if is_flagged {
            let properties = Arc::make_mut(&mut message).properties_mut_unchecked();
            properties.remove(RETAIN);
            properties.set_unchecked(RETAINED, Value::Boolean(true));
            history.flagged.replace(number)
        } else {
            history.recent.push_back(number);
            history.recent.front().copied().filter(|_| history.recent.len() > count as usize)
        };
        let (size, is_deletion) = (message.size() as u64, is_flagged && message.body().size() == 0);
        self.used_bytes += size;
        self.messages.insert(number, (topic.clone(), message));
        replaced.into_iter().for_each(|replaced| self.remove(replaced));
        let fits = self.used_bytes <= self.budget_bytes;
        if is_deletion || size > self.budget_bytes {
            self.remove(number);
        }
        while self.used_bytes > self.budget_bytes
            && let Some((&oldest, _)) = self.messages.first_key_value()
        {
            self.remove(oldest);
        }
        fits
    }

    /// Returns the retained messages of all topics that match `destination`, in publication order.
    pub(crate) fn matching(&self, destination: &Destination) -> Vec<Arc<Message>> {
        let numbers = self.numbers(destination);
        numbers.iter().filter_map(|number| self.messages.get(number)).map(|(_, it)| Arc::clone(it)).collect()
    }

    /// Like [`Self::matching`], but only the messages that were published with the `RETAIN` property.
    pub(crate) fn flagged(&self, destination: &Destination) -> Vec<Arc<Message>> {
        let mut numbers: Vec<_> = self.histories(destination).filter_map(|it| it.flagged).collect();
        numbers.sort_unstable();
        numbers.iter().filter_map(|number| self.messages.get(number)).map(|(_, it)| Arc::clone(it)).collect()
    }

    pub(crate) fn has_flagged(&self, topic: &str) -> bool {
        self.topics.get(topic).is_some_and(|(_, history)| history.flagged.is_some())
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

    /// Returns the histories of the topics that `destination` includes. Only the names that share its prefix are visited.
    fn histories<'a>(&'a self, destination: &'a Destination) -> impl Iterator<Item = &'a History> {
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
            .range::<str, _>((Bound::Included(prefix), end))
            .take_while(move |(name, _)| name.starts_with(prefix))
            .filter(move |(_, (topic, _))| destination.includes(topic))
            .map(|(_, (_, history))| history)
    }

    fn numbers(&self, destination: &Destination) -> Vec<u64> {
        let mut numbers: Vec<_> =
            self.histories(destination).flat_map(|it| it.recent.iter().chain(&it.flagged)).copied().collect();
        numbers.sort_unstable();
        numbers
    }

    fn remove(&mut self, number: u64) {
        let Some((topic, message)) = self.messages.remove(&number) else { return };
        self.used_bytes -= message.size() as u64;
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
}
