//! Drops a message if its destination has already received the same application-supplied duplicate id from
//! the same user.
//!
//! A send *claims* its id until its outcome is known. Once the send is stored or committed, the broker
//! remembers the id. If the send fails, the broker releases the claim, so that the application can retry.

use std::time::Duration;

use corriere_core::provider::{Confirmation, ProviderError, SendMessage};
use corriere_core::{DiscardReason, Timestamp, TransactionId};
use corriere_store::producers::send_id;

use crate::machine::accounts::Ticket;
use crate::machine::admission::{Claim, DuplicateKey, Persistence, RecoveredId, SendRequest};
use crate::machine::continuation::OnStored;
use crate::machine::ids::{NO_CONNECTION, transaction_key};
use crate::machine::state::Machine;
use crate::machine::tasks::Task;
use crate::machine::timers::Timer;

const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// The number of ids that expire, or whose records are deleted, at a time.
const BATCH_IDS: usize = 256;

impl Machine {
    /// Returns `true` if an earlier send used the same duplicate id. In that case, `send` is not enqueued: it
    /// is confirmed, rejected as in doubt, or answered when the earlier send's store write completes.
    pub(super) fn handle_duplicate_id(&mut self, request: SendRequest, send: &SendMessage) -> bool {
        let Ok(Some(key)) = DuplicateKey::of(&send.message, self.destinations.config()) else { return false };
        let own =
            send.transaction.as_ref().map(|id| Claim::Transaction(transaction_key(request.connection, id)));
        match self.duplicate_ids.claim_of(&key) {
            None if !self.is_recent_duplicate_id(&key) => return false,
            Some(Claim::Write(original)) if own.is_none() => self.dedup.await_original(original, request),
            // Dropping the message would lose it if the first send fails, and accepting it could duplicate it.
            Some(claim) if Some(claim) != own.as_ref() => {
                let message_id =
                    send.message.headers().message_id.as_ref().map(ToString::to_string).unwrap_or_default();
                self.reject_send(request, send, &ProviderError::InDoubt { message_id });
                return true;
            }
            _ => self.confirm(request.id, Ok(Confirmation::Done)),
        }
        self.count_duplicate_id(&key);
        true
    }

    pub(super) fn is_recent_duplicate_id(&self, key: &DuplicateKey) -> bool {
        let window = self.destinations.config().duplicate_id_window;
        self.duplicate_ids.accepted_at(key).is_some_and(|time| self.context.now().since(time) < window)
    }

    pub(super) fn count_duplicate_id(&mut self, key: &DuplicateKey) {
        self.report_discard(&key.scope.destination, DiscardReason::Duplicate);
        if let Some(target) = self.destinations.find(&key.scope.destination)
            && let Some(count) = self.destinations.duplicate_count(target)
        {
            *count += 1;
        }
    }

    /// Accepts a send that is not a duplicate. If the message has a duplicate detection id, records the id so
    /// that later sends with the same id are detected.
    pub(super) fn accept_original(&mut self, request: SendRequest, send: SendMessage, ticket: Ticket) {
        let Ok(Some(key)) = DuplicateKey::of(&send.message, self.destinations.config()) else {
            return self.accept_send(request, send, ticket);
        };
        let transaction = send.transaction.as_ref().map(|id| transaction_key(request.connection, id));
        let (message_id, now, mark) = (send_id(&send.message), self.context.now(), self.writes.mark());
        self.accept_send(request, send, ticket);
        match (transaction, self.writes.append_since(mark), message_id) {
            (Some(transaction), batch, _) => {
                let persistence = if batch.is_some() { Persistence::OnSuccess } else { Persistence::Never };
                self.duplicate_ids.claim(key, Claim::Transaction(transaction), persistence);
            }
            (None, Some((operations, waiters)), Some(id)) => {
                operations.push(self.duplicate_ids.next_record(&key, self.context.wall(), None));
                waiters.continuations.push(OnStored::DuplicateId(key.clone()));
                self.duplicate_ids.claim(key, Claim::Write(id), Persistence::OnSuccess);
            }
            _ => self.remember_duplicate_id(key, now, false),
        }
    }

    /// Ends the claim on `key`.
    pub(super) fn settle_duplicate_id(&mut self, key: DuplicateKey, is_accepted: bool) {
        let persistence = self.duplicate_ids.release(&key);
        if is_accepted {
            self.remember_duplicate_id(key, self.context.now(), persistence != Persistence::Never);
        } else if persistence == Persistence::Prepared {
            self.writes.record(key.record_key().delete());
        }
    }

    /// Restores the stored ids. The prepared transactions must have been recovered.
    pub(super) fn recover_duplicate_ids(&mut self, mut ids: Vec<RecoveredId>) {
        ids.sort_unstable_by_key(|id| id.number);
        for RecoveredId { key, number, time, branch } in ids {
            self.duplicate_ids.resume_numbers_after(number);
            match branch.map(|xid| (NO_CONNECTION, TransactionId::Xa(xid))) {
                None => self.remember_duplicate_id(key, self.context.moment().to_steady(time), true),
                Some(branch) if self.transactions.get(&branch).is_some() => {
                    self.duplicate_ids.claim(key, Claim::Transaction(branch), Persistence::Prepared);
                }
                // A commit would have replaced the record, so the branch was rolled back.
                Some(_) => self.writes.record(key.record_key().delete()),
            }
        }
    }

    pub(super) fn remember_duplicate_id(&mut self, key: DuplicateKey, time: Timestamp, has_record: bool) {
        if self.duplicate_ids.is_empty() {
            self.timers.insert(self.context.now().saturating_add(SWEEP_INTERVAL), Timer::ExpireDuplicateIds);
        }
        self.duplicate_ids.accept(key, time, has_record, self.destinations.config().duplicate_id_cache_size);
        for deletion in self.duplicate_ids.take_deletions(BATCH_IDS) {
            self.writes.record(deletion);
        }
    }

    pub(super) fn expire_duplicate_ids(&mut self) {
        let (now, window) = (self.context.now(), self.destinations.config().duplicate_id_window);
        let count = self.duplicate_ids.expire(|time| now.since(time) >= window, BATCH_IDS);
        for deletion in self.duplicate_ids.take_deletions(1) {
            self.writes.record(deletion);
        }
        if self.duplicate_ids.is_empty() {
            return;
        }
        if count == BATCH_IDS {
            self.tasks.push(Task::ExpireDuplicateIds);
        } else {
            self.timers.insert(now.saturating_add(SWEEP_INTERVAL), Timer::ExpireDuplicateIds);
        }
    }
}
