//! Detects duplicate sends of stored messages, based on each producer's sequence numbers.
//!
//! A resent message is a duplicate only if the original send succeeded. Duplicates are not stored again.
//!
//! If the original send belongs to a transaction whose outcome is still unknown, the broker rejects the
//! resend with an error, because neither alternative is safe. Storing the resend would duplicate the message
//! if the transaction commits. Silently dropping the resend would lose the message if the transaction rolls
//! back.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use corriere_core::MessageId;
use hashlink::DefaultHashBuilder;

use super::blocked_sends::SendRequest;
use crate::producers::{RecentProducers, touch};

/// The maximum number of skipped sequence numbers that duplicate detection remembers for each producer.
const MAX_GAPS: u64 = 1_024;

/// The state of the original send when a duplicate arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Original {
    Stored,
    /// The original message was sent outside a transaction, and the store is still writing it.
    Storing,
    /// The original message was sent in a transaction that is prepared or is still committing.
    InDoubt,
}

#[derive(Debug, Default)]
pub(crate) struct DuplicateDetector {
    producers: RecentProducers<History>,
    in_doubt: HashSet<MessageId, DefaultHashBuilder>,
    /// The non-transacted messages that the store is currently writing. Each value lists the resends of that
    /// message that are waiting for the write to finish.
    storing: HashMap<MessageId, Vec<SendRequest>, DefaultHashBuilder>,
}

#[derive(Debug, Default)]
struct History {
    /// The highest sequence number among this producer's stored messages.
    sequence: u64,
    /// The sequence numbers below the producer's highest number for which no message was stored. A message
    /// that arrives with such a number is not a duplicate.
    gaps: Gaps,
}

impl DuplicateDetector {
    /// Restores each producer's highest sequence number. `producers` must be ordered from least to most
    /// recently active.
    pub(crate) fn recover(&mut self, producers: Vec<(Arc<str>, u64)>) {
        for (producer, sequence) in producers {
            // After a crash, producers resend in order, so gaps need not be recovered.
            touch(&mut self.producers, &producer, |history| history.sequence = sequence);
        }
    }

    /// Checks whether a send with message id `id` is a duplicate. If so, returns whether the original message
    /// is stored, still being written or in doubt. Otherwise returns `None`.
    pub(crate) fn find(&self, id: &MessageId) -> Option<Original> {
        let history = self.producers.get(&id.producer);
        if history.is_some_and(|it| id.sequence <= it.sequence && !it.gaps.contains(id.sequence)) {
            Some(Original::Stored)
        } else if self.in_doubt.contains(id) {
            Some(Original::InDoubt)
        } else {
            self.storing.contains_key(id).then_some(Original::Storing)
        }
    }

    pub(crate) fn record_stored(&mut self, id: &MessageId) {
        touch(&mut self.producers, &id.producer, |history| history.record(id.sequence));
    }

    pub(crate) fn begin_storing(&mut self, id: MessageId) {
        self.storing.insert(id, Vec::new());
    }

    /// Makes a duplicate send wait until the store has finished writing the original message.
    pub(crate) fn await_original(&mut self, id: &MessageId, resend: SendRequest) {
        self.storing.entry(id.clone()).or_default().push(resend);
    }

    /// Records that the store has finished writing message `id`. Returns the resends that were waiting for
    /// the outcome of that write.
    pub(crate) fn end_storing(&mut self, id: &MessageId) -> Vec<SendRequest> {
        self.storing.remove(id).unwrap_or_default()
    }

    pub(crate) fn mark_in_doubt<'a>(&mut self, ids: impl IntoIterator<Item = &'a MessageId>) {
        self.in_doubt.extend(ids.into_iter().cloned());
    }

    pub(crate) fn clear_in_doubt(&mut self, id: &MessageId) {
        self.in_doubt.remove(id);
    }
}

impl History {
    fn record(&mut self, sequence: u64) {
        if sequence <= self.sequence {
            self.gaps.remove(sequence);
            return;
        }
        self.gaps.push(self.sequence + 1, sequence - 1);
        self.sequence = sequence;
    }
}

/// The set of a producer's sequence numbers for which no message was stored. Only the newest [`MAX_GAPS`]
/// numbers are kept.
///
/// Non-persistent sends also use sequence numbers, so long gaps are common. The set is therefore represented
/// as ranges.
#[derive(Debug, Default)]
struct Gaps {
    /// Inclusive ranges of missing sequence numbers, as a map from range start to range end.
    ranges: BTreeMap<u64, u64>,
    count: u64,
}

impl Gaps {
    /// Marks the sequence numbers `first..=last` as skipped. `first` must be greater than every number
    /// already in the set.
    fn push(&mut self, first: u64, last: u64) {
        if first > last {
            return;
        }
        self.ranges.insert(first, last);
        self.count += last - first + 1;
        while self.count > MAX_GAPS
            && let Some((first, last)) = self.ranges.pop_first()
        {
            let surplus = self.count - MAX_GAPS;
            let length = last - first + 1;
            self.count -= surplus.min(length);
            if surplus < length {
                self.ranges.insert(first + surplus, last);
            }
        }
    }

    fn contains(&self, sequence: u64) -> bool {
        self.range_of(sequence).is_some()
    }

    fn remove(&mut self, sequence: u64) {
        let Some((first, last)) = self.range_of(sequence) else { return };
        self.ranges.remove(&first);
        self.count -= 1;
        if first < sequence {
            self.ranges.insert(first, sequence - 1);
        }
        if sequence < last {
            self.ranges.insert(sequence + 1, last);
        }
    }

    fn range_of(&self, sequence: u64) -> Option<(u64, u64)> {
        let (first, last) = self.ranges.range(..=sequence).next_back()?;
        (sequence <= *last).then_some((*first, *last))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn dedup_history_remembers_the_most_recent_gaps_in_sequence_numbers(
            steps in prop::collection::vec((1_u64..2_000, any::<bool>(), any::<prop::sample::Index>()), 1..40)
        ) {
            let mut history = History::default();
            let (mut sequence, mut gaps) = (0_u64, BTreeSet::new());
            for (gap, is_late, which) in steps {
                if is_late && !gaps.is_empty() {
                    let late = *which.get(&gaps.iter().copied().collect::<Vec<_>>());
                    history.record(late);
                    gaps.remove(&late);
                } else {
                    gaps.extend(sequence + 1..sequence + gap);
                    sequence += gap;
                    history.record(sequence);
                    while gaps.len() as u64 > MAX_GAPS {
                        gaps.pop_first();
                    }
                }
                prop_assert_eq!(history.gaps.count, gaps.len() as u64);
                let numbers = history.gaps.ranges.iter().flat_map(|(first, last)| *first..=*last);
                prop_assert!(numbers.eq(gaps.iter().copied()));
                for number in [1, sequence / 2, sequence.saturating_sub(1), sequence, sequence + 1] {
                    prop_assert_eq!(history.gaps.contains(number), gaps.contains(&number));
                }
            }
        }
    }
}
