//! Tracks the stored sequence numbers of each recently active producer, so that duplicate sends can
//! be detected.

use std::collections::HashSet;
use std::sync::Arc;

use corriere_broker_store::producers::{RecentProducers, Sequences};

use super::size_estimate::of_producer;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Producer {
    pub(crate) sequences: Sequences,
    /// Logical time of the last send, for LRU eviction.
    pub(crate) last_used: u64,
}

impl Producer {
    fn size(&self, name: &str) -> u64 {
        of_producer(name, self.sequences.runs().len())
    }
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
    /// Records the sequence number of a message sent by producer `name`. Evicts the least recently
    /// used producer if the table is full.
    pub(super) fn record(&mut self, name: Arc<str>, sequence: u64) {
        self.clock += 1;
        let evicted = self.known.touch(&name, |producer| {
            if producer.last_used != 0 {
                self.size -= producer.size(&name);
            }
            producer.sequences.insert(sequence);
            producer.last_used = self.clock;
            self.size += producer.size(&name);
        });
        self.forget(evicted);
        self.changed.insert(name);
    }

    /// Inserts a producer loaded from a checkpoint as the most recently used entry. The entry is
    /// not marked dirty, because the checkpoint already contains it.
    pub(super) fn restore(&mut self, name: &Arc<str>, producer: Producer) {
        self.clock = self.clock.max(producer.last_used);
        self.size += producer.size(name);
        let evicted = self.known.touch(name, |restored| *restored = producer);
        self.forget(evicted);
    }

    fn forget(&mut self, evicted: Option<(Arc<str>, Producer)>) {
        if let Some((name, producer)) = evicted {
            self.size -= producer.size(&name);
            self.changed.insert(name);
        }
    }

    /// Returns the estimated number of bytes that the producer table occupies in a checkpoint.
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Returns all producers in the order of `RecentProducers::iter`.
    pub(super) fn in_order(&self) -> impl Iterator<Item = (Arc<str>, Sequences)> {
        self.known
            .iter()
            .map(|(name, producer)| (Arc::clone(name), producer.sequences.clone()))
    }

    /// Returns the name and new state of each producer that changed since the previous call. The
    /// state is `None` if the producer was evicted.
    pub(super) fn take_changes(&mut self) -> Vec<(Arc<str>, Option<Producer>)> {
        let changed = self.changed.drain();
        changed
            .map(|name| (Arc::clone(&name), self.known.get(&name).cloned()))
            .collect()
    }
}
