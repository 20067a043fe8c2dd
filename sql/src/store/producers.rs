//! Tracks the last sequence number of each recently active producer, so that the broker can detect resends.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use hashlink::LinkedHashMap;

use super::changes::{Change, ChangeBuffer};
use super::tables::{Row, Table};

const MAX_PRODUCERS: usize = 1_024;

#[derive(Debug, Default)]
pub(super) struct Producers {
    /// The producers, least recently active first.
    known: LinkedHashMap<Arc<str>, Producer>,
    /// A logical clock that advances with every message.
    clock: u64,
    /// The value of `clock` at the last call to `write_changes`. Producers that were active since then have
    /// unwritten changes.
    written: u64,
}

#[derive(Debug)]
struct Producer {
    key: u64,
    sequence: u64,
    last_used: u64,
}

impl Producers {
    pub(super) fn from_rows(rows: BTreeMap<u64, Row>) -> Self {
        let parse = |(key, row): (u64, Row)| {
            let [sequence, last_used] = row.required();
            (Arc::from(String::from_utf8_lossy(&row.data)), Producer { key, sequence, last_used })
        };
        let mut known: Vec<_> = rows.into_iter().map(parse).collect();
        known.sort_by_key(|(_, producer)| producer.last_used);
        let clock = known.last().map_or(0, |(_, producer)| producer.last_used);
        Self { known: known.into_iter().collect(), clock, written: clock }
    }

    pub(super) fn sequences(&self) -> Vec<(Arc<str>, u64)> {
        self.known.iter().map(|(name, producer)| (Arc::clone(name), producer.sequence)).collect()
    }

    pub(super) fn record(&mut self, name: &Arc<str>, sequence: u64) {
        self.clock += 1;
        if let Some(producer) = self.known.to_back(name) {
            (producer.sequence, producer.last_used) = (producer.sequence.max(sequence), self.clock);
            return;
        }
        // A new producer overwrites the row of the producer that it evicts.
        let evicted = if self.known.len() < MAX_PRODUCERS { None } else { self.known.pop_front() };
        let key = evicted.map_or(self.clock, |(_, producer)| producer.key);
        self.known.insert(Arc::clone(name), Producer { key, sequence, last_used: self.clock });
    }

    pub(super) fn write_changes(&mut self, buffer: &mut ChangeBuffer) {
        for (name, producer) in self.known.iter().rev().take_while(|(_, it)| it.last_used > self.written) {
            let name = Bytes::copy_from_slice(name.as_bytes());
            let row = Row::new(&[producer.sequence, producer.last_used], &[], name);
            buffer.push(Table::Producers, producer.key, Change::Replace(row));
        }
        self.written = self.clock;
    }
}
