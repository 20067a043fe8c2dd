//! Tracks how far the dispatcher has searched a queue for messages that a consumer can receive.

use std::collections::BTreeSet;

use super::backlog::Backlog;
use crate::machine::ids::Position;

/// The maximum number of requeued messages that a cursor remembers to revisit. If there are more,
/// the cursor instead rewinds to the oldest of them and rescans from there.
const MAX_REVISITS: usize = 4_096;

/// The dispatcher's scan position in a queue. It remembers which messages were skipped, for example
/// by a selector, so that later dispatches do not examine them again.
#[derive(Clone, Debug, Default)]
pub(super) struct Cursor {
    /// For each priority, the sequence number at which the scan resumes.
    next: [u64; Position::BANDS],
    /// The positions of requeued messages that the cursor has already passed and must examine
    /// again. The set may contain stale positions, whose messages have since been dispatched.
    revisits: BTreeSet<Position>,
}

impl Cursor {
    /// Returns the positions of the ready messages that this cursor has yet to examine, in queue
    /// order.
    pub(super) fn remaining(&self, backlog: &Backlog) -> impl Iterator<Item = Position> {
        let mut from = Position::MIN;
        std::iter::from_fn(move || {
            let revisit = self
                .revisits
                .range(from..)
                .copied()
                .find(|it| backlog.is_ready(*it));
            let position = revisit
                .into_iter()
                .chain(self.first_ahead(backlog, backlog.next_ready(from)))
                .min()?;
            from = position.successor();
            Some(position)
        })
    }

    /// Returns the first ready message that the cursor has not passed, starting with the ready
    /// message `first`.
    #[inline]
    fn first_ahead(&self, backlog: &Backlog, first: Option<Position>) -> Option<Position> {
        let mut position = first?;
        loop {
            let resume = position.with_sequence(self.next[position.band()]);
            if position >= resume {
                return Some(position);
            }
            position = backlog.next_ready(resume)?;
        }
    }

    /// Returns the position of the next message to examine for dispatch, given
    /// [`Backlog::first_ready`].
    pub(super) fn head(
        &mut self,
        backlog: &Backlog,
        first_ready: Option<Position>,
    ) -> Option<Position> {
        let ahead = self.first_ahead(backlog, first_ready);
        while let Some(&revisit) = self.revisits.first() {
            if backlog.is_ready(revisit) {
                return Some(ahead.map_or(revisit, |ahead| ahead.min(revisit)));
            }
            self.revisits.pop_first();
        }
        ahead
    }

    /// Skips the message that [`Cursor::head`] returned.
    pub(super) fn skip(&mut self, position: Position) {
        self.revisits.remove(&position);
        let next = &mut self.next[position.band()];
        *next = (*next).max(position.sequence() + 1);
    }

    pub(super) fn has_skipped(&self, position: Position) -> bool {
        position.sequence() < self.next[position.band()] && !self.revisits.contains(&position)
    }

    /// Makes the cursor visit the requeued message at `position` again, even if the cursor has
    /// already passed it.
    pub(super) fn revisit(&mut self, position: Position, backlog: &Backlog) {
        if position.sequence() < self.next[position.band()] {
            self.revisits.insert(position);
        }
        if self.revisits.len() > MAX_REVISITS {
            self.revisits.retain(|it| backlog.is_ready(*it));
            if self.revisits.len() > MAX_REVISITS / 2 {
                std::mem::take(&mut self.revisits)
                    .into_iter()
                    .for_each(|it| self.rewind(it.sequence()));
            }
        }
    }

    /// Moves the cursor back, so that the next scan re-examines every message with a sequence
    /// number of at least `sequence`.
    pub(super) fn rewind(&mut self, sequence: u64) {
        self.next = self.next.map(|next| next.min(sequence));
    }
}
