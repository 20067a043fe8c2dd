//! Drops a message if its destination has already received the same application-supplied duplicate
//! id from the same user.
//!
//! A send *claims* its id until its outcome is known. Once the send is stored or committed, the
//! broker remembers the id. If the send fails, the broker releases the claim, so that the
//! application can retry.

use std::time::Duration;

use corriere_core::{DiscardReason, Timestamp, TransactionId};

use crate::machine::admission::{Claim, DuplicateKey, Persistence, RecoveredId};
use crate::machine::ids::NO_CONNECTION;
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::machine::timers::Timer;

const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// The number of ids that expire, or whose facts are deleted, at a time.
const BATCH_IDS: usize = 256;

impl Machine {
    pub(super) fn is_recent_duplicate_id(&self, key: &DuplicateKey) -> bool {
        let window = self.destinations.config().duplicate_id_window;
        self.duplicate_ids
            .accepted_at(key)
            .is_some_and(|time| self.context.now().since(time) < window)
    }

    pub(super) fn count_duplicate_id(&mut self, key: &DuplicateKey) {
        self.report_discard(&key.scope.destination, DiscardReason::Duplicate);
        if let Some(target) = self.destinations.find(&key.scope.destination)
            && let Some(count) = self.destinations.duplicate_count(target)
        {
            *count += 1;
        }
    }

    /// Ends the claim on `key`.
    pub(super) fn resolve_duplicate_id(&mut self, key: DuplicateKey, is_accepted: bool) {
        let persistence = self.duplicate_ids.release(&key);
        if is_accepted {
            self.remember_duplicate_id(key, self.context.now(), persistence != Persistence::Never);
        } else if persistence == Persistence::Prepared {
            self.writes.push(key.fact_key().delete());
        }
    }

    /// Restores the stored ids. The prepared transactions must have been recovered.
    pub(super) fn recover_duplicate_ids(&mut self, mut ids: Vec<RecoveredId>) {
        ids.sort_unstable_by_key(|id| id.number);
        for RecoveredId {
            key,
            number,
            time,
            branch,
        } in ids
        {
            self.duplicate_ids.resume_numbers_after(number);
            match branch.map(|xid| (NO_CONNECTION, TransactionId::Xa(xid))) {
                None => {
                    self.remember_duplicate_id(key, self.context.moment().to_steady(time), true);
                }
                Some(branch) if self.transactions.get(&branch).is_some() => {
                    self.duplicate_ids.claim(
                        key,
                        Claim::Transaction(branch),
                        Persistence::Prepared,
                    );
                }
                // A commit would have replaced the fact, so the branch was rolled back.
                Some(_) => self.writes.push(key.fact_key().delete()),
            }
        }
    }

    pub(super) fn remember_duplicate_id(
        &mut self,
        key: DuplicateKey,
        time: Timestamp,
        has_fact: bool,
    ) {
        if self.duplicate_ids.is_empty() {
            self.timers.insert(
                self.context.now().saturating_add(SWEEP_INTERVAL),
                Timer::ExpireDuplicateIds,
            );
        }
        self.duplicate_ids.accept(
            key,
            time,
            has_fact,
            self.destinations.config().duplicate_id_cache_size,
        );
        for deletion in self.duplicate_ids.take_deletions(BATCH_IDS) {
            self.writes.push(deletion);
        }
    }

    pub(super) fn expire_duplicate_ids(&mut self) {
        let (now, window) = (
            self.context.now(),
            self.destinations.config().duplicate_id_window,
        );
        let count = self
            .duplicate_ids
            .expire(|time| now.since(time) >= window, BATCH_IDS);
        for deletion in self.duplicate_ids.take_deletions(1) {
            self.writes.push(deletion);
        }
        if self.duplicate_ids.is_empty() {
            return;
        }

        if count == BATCH_IDS {
            self.tasks.push(Task::ExpireDuplicateIds);
        } else {
            self.timers.insert(
                now.saturating_add(SWEEP_INTERVAL),
                Timer::ExpireDuplicateIds,
            );
        }
    }
}
