//! Tracks the last sequence number of each recently active producer, so that duplicate sends can be detected.

use std::collections::HashSet;
use std::sync::Arc;

use super::size_estimate::of_producer;
use crate::producers::{RecentProducers, touch};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Producer {
    /// The highest sequence number that this producer has sent.
    pub(crate) sequence: u64,
    /// Logical time of the last send, for LRU eviction.
    pub(crate) last_used: u64,
}

#[derive(Debug, Default)]
pub(super) struct Producers {
    known: RecentProducers<Producer>,
    clock: u64,
    changed: HashSet<Arc<str>>,
    /// The estimated number of bytes that the producer table occupies in a checkpoint.
    size: u64,
}

impl Producers {
    /// Records the sequence number of a message sent by producer `name`. Evicts the least recently used
    /// producer if the table is full.
    pub(super) fn record(&mut self, name: Arc<str>, sequence: u64) {
        self.clock += 1;
        let evicted = touch(&mut self.known, &name, |producer| {
            if producer.last_used == 0 {
                self.size += of_producer(&name);
            }
            *producer = Producer { sequence: producer.sequence.max(sequence), last_used: self.clock };
        });
        self.size -= evicted.as_deref().map_or(0, of_producer);
        self.changed.extend(evicted);
        self.changed.insert(name);
    }

    /// Inserts a producer loaded from a checkpoint as the most recently used entry. The entry is not marked
    /// dirty, because the checkpoint already contains it.
    pub(super) fn restore(&mut self, name: Arc<str>, producer: Producer) {
        self.clock = self.clock.max(producer.last_used);
        self.size += of_producer(&name);
        self.known.insert(name, producer);
    }

    /// Returns the estimated number of bytes that the producer table occupies in a checkpoint.
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Returns all producers, least recently used first.
    pub(super) fn in_order(&self) -> impl Iterator<Item = (Arc<str>, Producer)> {
        self.known.iter().map(|(name, producer)| (Arc::clone(name), *producer))
    }

    /// Returns the name and new state of each producer that changed since the previous call. The state is
    /// `None` if the producer was evicted.
    pub(super) fn take_changes(&mut self) -> Vec<(Arc<str>, Option<Producer>)> {
        let changed = self.changed.drain();
        changed.map(|name| (Arc::clone(&name), self.known.get(&name).copied())).collect()
    }
}
