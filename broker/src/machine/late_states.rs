//! The delivery states that are stored after the input that has changed them.
//!
//! A close or a rollback can return hundreds of thousands of messages. A store writes in order, so
//! every other client would wait for all of their states. Beyond a limit, the states are therefore
//! written one batch at a time. The reply waits for them, and until then the dispatch marks stay,
//! so that a crash still flags the messages as redelivered.

use std::collections::BTreeSet;

use super::ids::{EntryKey, RequestId};

#[derive(Debug, Default)]
pub(crate) struct LateStates {
    /// The number of states that the current input has changed.
    changed: usize,
    is_writing: bool,
    current: Round,
    /// Newer changes wait here, so that they cannot hold up the replies of the current round.
    next: Round,
}

#[derive(Debug, Default)]
struct Round {
    waiting: BTreeSet<EntryKey>,
    /// The requests that are answered when nothing is left to write.
    requests: Vec<RequestId>,
}

impl LateStates {
    /// Counts a change. Returns `true` if the input has made more than `limit`, so that this one is
    /// written later.
    pub(crate) fn defer(&mut self, at: EntryKey, limit: usize) -> bool {
        self.changed += 1;
        if self.changed <= limit {
            return false;
        }
        self.next.waiting.insert(at);
        true
    }

    /// Returns `true` if the reply to the current input must wait, and keeps `request` until then.
    pub(crate) fn hold(&mut self, request: RequestId, limit: usize) -> bool {
        if self.changed <= limit || request == RequestId::ONE_WAY {
            return false;
        }
        self.next.requests.push(request);
        true
    }

    pub(crate) fn end_input(&mut self) {
        self.changed = 0;
    }

    /// Returns `true` if the caller must now write the next batch, or end the round.
    pub(crate) fn is_due(&self) -> bool {
        !self.is_writing && (self.has_waiting() || !self.current.requests.is_empty())
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.current.waiting.is_empty() || !self.next.waiting.is_empty()
    }

    pub(crate) fn pop(&mut self) -> Option<EntryKey> {
        self.current.waiting.pop_first()
    }

    pub(crate) fn set_writing(&mut self, is_writing: bool) {
        self.is_writing = is_writing;
    }

    /// Begins the next round, and returns the requests that can be answered.
    pub(crate) fn end_round(&mut self) -> Vec<RequestId> {
        std::mem::replace(&mut self.current, std::mem::take(&mut self.next)).requests
    }
}
