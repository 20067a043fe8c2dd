//! Recovers the entries of a corrupt index page. The index keeps a separate summary of every page,
//! so the entries can be rebuilt by scanning the journal for messages that match the summary.

use std::collections::BTreeMap;

use corriere_broker_store::{DeliveryState, StoredId};

use super::{Index, Page, PageKey, Reference};
use crate::format::change::{Change, Entry};

/// The recovery state of an unreadable index page. Collects *candidates*: messages found in the
/// journal that may have belonged to the page.
#[derive(Debug)]
pub(crate) struct CorruptPage {
    pub(crate) key: PageKey,
    pub(crate) summary: Page,
    candidates: BTreeMap<StoredId, Reference>,
}

impl CorruptPage {
    pub(crate) fn new(key: PageKey, summary: Page) -> Self {
        Self {
            key,
            summary,
            candidates: BTreeMap::new(),
        }
    }

    /// Updates the set of messages that may have belonged to the corrupt page. Call this for each
    /// journal record that precedes the checkpoint, in order.
    pub(crate) fn observe(&mut self, index: &Index, entry: &Entry) {
        let (queue, page) = (self.key.0, &self.summary);
        match &entry.change {
            Change::Remove {
                stored,
                transaction: None,
                ..
            } => {
                self.candidates.remove(stored);
            }
            // Large messages are never paged.
            Change::Append(meta) | Change::Relocate(meta) if meta.large.is_none() => {
                let copies = meta.ids().zip(&*meta.recipients);
                for (stored, to) in
                    copies.filter(|(id, _)| (page.min_id..=page.max_id).contains(id))
                {
                    let owner = match &to.subscription {
                        Some(name) => index.subscription_numbers.get(name),
                        None => index.queue_numbers.get(&to.destination),
                    };
                    let segment = index.segment_of(entry.lsn);
                    if owner == Some(&queue)
                        && page.segments.iter().any(|(base, _)| Some(*base) == segment)
                    {
                        self.candidates
                            .insert(stored, meta.reference(entry.lsn, entry.length, queue));
                    }
                }
            }
            _ => {}
        }
    }

    /// Removes the corrupt page from the index and inserts the recovered messages in id order.
    /// Returns the number of messages restored.
    ///
    /// The caller must first move the entries of all readable pages into memory, so that messages
    /// that are already indexed are not added twice.
    pub(crate) fn restore(mut self, index: &mut Index) -> u64 {
        let ((number, first), page) = (self.key, &self.summary);
        index.remove_page(self.key);
        self.candidates
            .retain(|stored, _| index.find(*stored).is_none());
        let Some(queue) = index.queues.get_mut(&number) else {
            return 0;
        };

        let count = self.candidates.len() as u64;
        // Surplus candidates also use the page's vacant slots, and then the end of the queue.
        let mut sequences = (0..page.span)
            .filter(|slot| {
                count > page.count() || page.slots[*slot as usize / 64] & (1 << (slot % 64)) != 0
            })
            .map(|slot| first + slot)
            .filter(|it| *it <= queue.state.last_sequence && !queue.messages.contains_key(it))
            .collect::<Vec<_>>();
        while sequences.len() < self.candidates.len() {
            queue.state.last_sequence += 1;
            queue.changed = true;
            sequences.push(queue.state.last_sequence);
        }

        for ((stored, reference), sequence) in self.candidates.into_iter().zip(sequences) {
            index.retain_record(&reference);
            index.insert_reference(
                stored,
                Reference {
                    sequence,
                    state: DeliveryState::default(),
                    ..reference
                },
            );
        }
        count
    }
}
