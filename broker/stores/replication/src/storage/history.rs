//! What a member has applied, in a form that another member can compare with its own.
//!
//! Raft assumes that no member forgets an entry or a vote. If one does, two majorities can commit
//! different entries at the same index, even under the same log id, and Raft never looks at a
//! committed entry again. Each member therefore keeps a running hash of the entries that it has
//! applied.
//!
//! Two members have rarely applied the same number of entries, and may have purged the entries in
//! between. But histories part only where a leader takes over, so the hashes at the last takeovers
//! stand in for the entries that follow them.

use std::collections::BTreeMap;

use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use crate::types::{Entry, LogId};

/// The number of marks that are kept. A takeover makes two.
const MAX_MARKS: usize = 32;
/// The number of recent hashes that are kept. A follower is normally one entry behind its leader.
const MAX_RECENT_HASHES: usize = 4;

/// The running hash at some of the applied entries, by index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct History {
    /// The hashes at the entries with which a leader or its broker began.
    pub(super) marks: BTreeMap<u64, u64>,
    /// The hashes at the last entries. Only the last one is stored.
    pub(super) recent: BTreeMap<u64, u64>,
}

/// What a member says about its entries with each of Raft's requests.
#[derive(Serialize, Deserialize)]
pub(crate) struct Fingerprint {
    pub(super) history: History,
    /// The last entry of each leader among the entries that follow `history`, in order.
    pub(super) unapplied: Vec<LogId>,
}

impl History {
    /// Returns the hash of all applied entries.
    pub(crate) fn hash(&self) -> u64 {
        self.recent.last_key_value().map_or(0, |(_, hash)| *hash)
    }

    fn last_index(&self) -> Option<u64> {
        self.recent.last_key_value().map(|(index, _)| *index)
    }

    /// Adds the entry `log_id`, whose contents have the given [`digest`].
    pub(super) fn push(&mut self, log_id: LogId, digest: u64) {
        let words = [
            log_id.leader_id.term,
            log_id.leader_id.node_id,
            log_id.index,
            digest,
        ];
        self.recent
            .insert(log_id.index, words.into_iter().fold(self.hash(), mix));
        if self.recent.len() > MAX_RECENT_HASHES {
            self.recent.pop_first();
        }
    }

    /// Marks the last entry. Returns the index of the mark that was dropped to make room, if any.
    pub(super) fn mark(&mut self) -> Option<u64> {
        self.marks.insert(self.last_index()?, self.hash());
        if self.marks.len() > MAX_MARKS {
            self.marks.pop_first().map(|(index, _)| index)
        } else {
            None
        }
    }

    /// Returns whether the two histories provably have different entries at some index.
    pub(crate) fn contradicts(&self, other: &Self) -> bool {
        let Some(common) = self.last_index().min(other.last_index()) else {
            return false;
        };
        if let (Some(ours), Some(theirs)) = (self.recent.get(&common), other.recent.get(&common)) {
            return ours != theirs;
        }
        match (
            self.marks.range(..=common).next_back(),
            other.marks.range(..=common).next_back(),
        ) {
            (Some(ours), Some(theirs)) => ours != theirs,
            _ => false,
        }
    }
}

impl Fingerprint {
    /// Returns whether the sender's log would replace the receiver's, which ends with `last`,
    /// although it lacks the entry `applied`.
    pub(super) fn would_overwrite(&self, applied: LogId, last: LogId) -> bool {
        // The histories decide the first case, and Raft itself refuses an older log.
        if self.history.last_index() >= Some(applied.index) || self.unapplied.last() < Some(&last) {
            return false;
        }
        let covering = self.unapplied.iter().find(|it| it.index >= applied.index);
        covering.is_none_or(|it| it.leader_id != applied.leader_id)
    }
}

/// Returns a hash of an entry's contents. It detects accidents, not tampering.
pub(super) fn digest(entry: &Entry) -> u64 {
    match &entry.payload {
        EntryPayload::Blank => 0,
        EntryPayload::Membership(membership) => membership
            .nodes()
            .map(|(id, _)| *id)
            .chain(membership.voter_ids())
            .fold(0, mix),
        EntryPayload::Normal(proposal) => {
            let contents = mix(
                proposal.takeover.unwrap_or(0),
                crc32c::crc32c(&proposal.operations).into(),
            );
            proposal
                .registers
                .iter()
                .fold(contents, |hash, (number, value)| {
                    mix(mix(hash, *number), *value)
                })
        }
    }
}

/// Adds a word to a hash. The result is stored, so it must be the same in every release. Each step
/// is reversible, so two hashes that differ keep differing.
fn mix(hash: u64, word: u64) -> u64 {
    (hash ^ word)
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .rotate_left(29)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LeaderId;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: 1 }, index)
    }

    /// Builds a history from the random number and the entry count of each takeover. All have the
    /// same term.
    fn history(takeovers: &[(u64, u64)]) -> History {
        let (mut history, mut indexes) = (History::default(), 0..);
        for &(number, count) in takeovers {
            for offset in 0..count {
                history.push(id(1, indexes.next().unwrap()), number);
                if offset == 0 {
                    history.mark();
                }
            }
        }
        history
    }

    #[test]
    fn histories_contradict_each_other_unless_one_continues_the_other() {
        let ours = history(&[(1, 50), (2, 50)]);
        for (takeovers, expected) in [
            (&[][..], false),
            (&[(1, 20)], false),
            (&[(1, 50), (2, 49)], false),
            (&[(1, 50), (2, 50), (3, 500)], false),
            (&[(1, 51)], true),
            (&[(1, 50), (3, 1)], true),
            (&[(1, 50), (2, 49), (3, 500)], true),
        ] {
            let theirs = history(takeovers);
            assert_eq!(
                [ours.contradicts(&theirs), theirs.contradicts(&ours)],
                [expected; 2],
                "{takeovers:?}"
            );
        }
        let mut altered = history(&[(1, 50), (2, 48)]);
        altered.push(id(1, 98), 7);
        assert!(ours.contradicts(&altered));
    }

    #[test]
    fn newer_log_must_contain_the_last_applied_entry() {
        for (unapplied, expected) in [
            (vec![id(2, 15)], false),
            (vec![id(2, 20), id(3, 21)], false),
            (vec![id(2, 19), id(3, 30)], true),
            (vec![id(3, 11)], true),
        ] {
            let fingerprint = Fingerprint {
                history: history(&[(1, 10)]),
                unapplied,
            };
            assert_eq!(
                fingerprint.would_overwrite(id(2, 20), id(2, 22)),
                expected,
                "{:?}",
                fingerprint.unapplied
            );
        }
    }
}
