//! Keeps the records that wait for a failing or slow key outside the window, so that the other keys
//! can pass them.

use std::collections::{BTreeMap, HashMap};

use corriere_provider_kit::{Incoming, Window};

use crate::record::Tag;

/// The number of records at which the partition pauses if their keys are merely busy. Reading
/// further ahead would only lengthen what the next owner has to repeat.
const MAX_RECORDS: usize = 1_000;
/// The same limit if a key has failed, which can last for hours.
const MAX_RECORDS_BEHIND_FAILURE: usize = 10_000;
const MAX_BYTES: usize = 16 * 1024 * 1024;

/// The waiting records of one partition, by key and offset.
#[derive(Default)]
pub(super) struct Followers {
    keys: HashMap<u64, BTreeMap<i64, Incoming<Tag>>>,
    len: usize,
    bytes: usize,
    /// The partition's watermark when one of the keys was last seen to have failed. Until it moves,
    /// a retry that is running has not ended the failure.
    failed_at: Option<i64>,
}

impl Followers {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns `true` if records with the key of `incoming` wait here, so that it must not be
    /// pushed on its own.
    pub(super) fn holds_key_of(&self, incoming: &Incoming<Tag>) -> bool {
        self.len > 0 && incoming.key.is_some_and(|key| self.keys.contains_key(&key))
    }

    /// Adds a record that has a key.
    pub(super) fn add(&mut self, incoming: Incoming<Tag>) {
        self.len += 1;
        self.bytes += incoming.message.size();
        self.keys
            .entry(incoming.key.unwrap_or_default())
            .or_default()
            .insert(incoming.tag.offset, incoming);
    }

    /// Pushes the records that a consumer can take now. Returns `false` if there are none.
    pub(super) fn release(&mut self, watermark: i64, window: &mut Window<Tag>) -> bool {
        let before = self.len;
        if before == 0 {
            return false;
        }
        self.failed_at.take_if(|failed_at| *failed_at != watermark);
        self.keys.retain(|&key, records| {
            while window.has_demand_for(key)
                && let Some((_, incoming)) = records.pop_first()
            {
                self.len -= 1;
                self.bytes -= incoming.message.size();
                window.push(incoming);
            }
            if !records.is_empty() && window.has_failed(key) {
                self.failed_at = Some(watermark);
            }
            !records.is_empty()
        });
        self.len < before
    }

    pub(super) fn is_full(&self) -> bool {
        let limit = if self.failed_at.is_some() {
            MAX_RECORDS_BEHIND_FAILURE
        } else {
            MAX_RECORDS
        };
        self.len >= limit || self.bytes >= MAX_BYTES
    }

    /// Returns `true` if the partition has paused because of a failing key.
    pub(super) fn is_stuck(&self) -> bool {
        self.failed_at.is_some() && self.is_full()
    }

    pub(super) fn offsets(&self) -> impl Iterator<Item = i64> {
        self.keys.values().flat_map(BTreeMap::keys).copied()
    }
}
