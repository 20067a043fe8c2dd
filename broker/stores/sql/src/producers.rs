//! Tracks the stored sequence numbers of each recently active producer, so that the broker can
//! detect resends.

use std::collections::BTreeMap;
use std::sync::Arc;

use corriere_broker_store::{RecentProducers, Sequences};

use super::changes::{Change, ChangeBuffer};
use super::tables::{Row, Table};

#[derive(Debug, Default)]
pub(super) struct Producers {
    known: RecentProducers<Producer>,
    /// A logical clock that advances with every message.
    clock: u64,
    /// The names of the producers that have changed or been evicted since the last write, by row
    /// key.
    changed: BTreeMap<u64, Arc<str>>,
}

#[derive(Debug, Default)]
struct Producer {
    /// The key of the producer's row: the time of its first send, which is never 0.
    key: u64,
    sequences: Sequences,
    last_used: u64,
}

impl Producers {
    /// Restores the table. Returns the key of an invalid row as the error.
    pub(super) fn from_rows(rows: BTreeMap<u64, Row>) -> Result<Self, u64> {
        let parse = |key, row: Row| {
            let [last_used, name_bytes] = row.required();
            let (name, sequences) = row.data.split_at_checked(name_bytes.try_into().ok()?)?;
            let name = Arc::from(str::from_utf8(name).ok()?);
            Some((
                name,
                Producer {
                    key,
                    sequences: Sequences::decode(sequences)?,
                    last_used,
                },
            ))
        };
        let rows = rows
            .into_iter()
            .map(|(key, row)| parse(key, row).ok_or(key));
        let mut rows: Vec<(Arc<str>, Producer)> = rows.collect::<Result<_, _>>()?;
        rows.sort_by_key(|(_, producer)| producer.last_used);
        let mut producers = Self::default();
        for (name, producer) in rows {
            producers.clock = producer.last_used;
            let evicted = producers
                .known
                .touch(&name, |restored| *restored = producer);
            producers
                .changed
                .extend(evicted.map(|(name, producer)| (producer.key, name)));
        }
        Ok(producers)
    }

    pub(super) fn sequences(&self) -> Vec<(Arc<str>, Sequences)> {
        self.known
            .iter()
            .map(|(name, producer)| (Arc::clone(name), producer.sequences.clone()))
            .collect()
    }

    pub(super) fn record(&mut self, name: &Arc<str>, sequence: u64) {
        self.clock += 1;
        let evicted = self.known.touch(name, |producer| {
            if producer.key == 0 {
                producer.key = self.clock;
            }
            producer.sequences.insert(sequence);
            producer.last_used = self.clock;
            self.changed.insert(producer.key, Arc::clone(name));
        });
        self.changed
            .extend(evicted.map(|(name, producer)| (producer.key, name)));
    }

    pub(super) fn write_changes(&mut self, buffer: &mut ChangeBuffer) {
        for (key, name) in std::mem::take(&mut self.changed) {
            let change = match self.known.get(&name) {
                Some(producer) if producer.key == key => {
                    let mut data = name.as_bytes().to_vec();
                    producer.sequences.encode(&mut data);
                    Change::Replace(Row::new(
                        &[producer.last_used, name.len() as u64],
                        &[],
                        data.into(),
                    ))
                }
                _ => Change::Delete,
            };
            buffer.push(Table::Producers, key, change);
        }
    }
}
