//! Drops a message if its destination has already received the same application-supplied duplicate id from
//! the same user.
//!
//! A send *claims* its id until its outcome is known. Once the send is stored or committed, the broker
//! remembers the id. If the send fails, the broker releases the claim, so that the application can retry.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::{Confirmation, ProviderError, SendMessage};
use corriere_core::{DiscardReason, Message, Timestamp};
use corriere_store::StoredId;
use corriere_store::producers::send_id;

use crate::machine::accounts::Ticket;
use crate::machine::admission::{Claim, DuplicateKey, HeldInputs, SendRequest};
use crate::machine::continuation::OnStored;
use crate::machine::errors::Expected;
use crate::machine::ids::transaction_key;
use crate::machine::state::Machine;
use crate::machine::timers::Timer;

const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of expired duplicate ids that are removed in one state machine step.
const MAX_SWEPT_IDS: usize = 256;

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
            Some(claim) if Some(claim) != own.as_ref() || self.duplicate_ids.is_being_settled(&key) => {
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
        let mut record = None;
        if let Some((operations, waiters)) = self.writes.append_since(mark) {
            let stored = self.cache.next_id();
            let enclosing = if let Some(transaction) = &transaction
                && let Some(open) = self.transactions.get_mut(transaction)
            {
                Some(open.enlist_store())
            } else {
                None
            };
            operations.extend(key.to_record(stored, self.context.wall(), enclosing));
            if transaction.is_none() {
                waiters.continuations.push(OnStored::DuplicateId(key.clone()));
            }
            record = Some(stored);
        }
        if let Some(transaction) = transaction {
            self.duplicate_ids.claim(key, Claim::Transaction(transaction), record);
        } else if record.is_some()
            && let Some(id) = message_id
        {
            self.duplicate_ids.claim(key, Claim::Write(id), record);
        } else {
            self.remember_duplicate_id(key, now, None);
        }
    }

    pub(super) fn settle_duplicate_id(&mut self, key: DuplicateKey, is_accepted: bool) {
        let record = self.duplicate_ids.release(&key);
        if is_accepted {
            self.remember_duplicate_id(key, self.context.now(), record);
        }
    }

    /// Holds back the sends that have a duplicate id until the last `Input::DuplicateIdsLoaded`. Call this method
    /// before the first step.
    pub(crate) fn await_duplicate_ids(&mut self) {
        self.held = Some(HeldInputs::default());
    }

    pub(super) fn on_duplicate_ids_loaded(&mut self, records: Vec<(StoredId, Arc<Message>)>, is_last: bool) {
        for (stored, record) in records {
            self.recover_duplicate_id(stored, &record);
        }
        if is_last && let Some(held) = self.held.take().expected() {
            self.apply(self.context.moment(), held.into_inputs());
        }
    }

    /// Restores a duplicate id from `record`, the internal message in which the id was stored.
    fn recover_duplicate_id(&mut self, stored: StoredId, record: &Message) {
        if let Some(key) = send_id(record).as_ref().and_then(DuplicateKey::from_record) {
            let accepted_at = self.context.moment().to_steady(record.headers().timestamp);
            self.remember_duplicate_id(key, accepted_at, Some(stored));
        }
    }

    pub(super) fn remember_duplicate_id(
        &mut self,
        key: DuplicateKey,
        time: Timestamp,
        record: Option<StoredId>,
    ) {
        if self.duplicate_ids.is_empty() {
            self.timers.insert(self.context.now().saturating_add(SWEEP_INTERVAL), Timer::ExpireDuplicateIds);
        }
        let capacity = self.destinations.config().duplicate_id_cache_size;
        let displaced = self.duplicate_ids.accept(key, time, record, capacity);
        self.remove_records(displaced);
    }

    pub(super) fn expire_duplicate_ids(&mut self) {
        let (now, window) = (self.context.now(), self.destinations.config().duplicate_id_window);
        let records = self.duplicate_ids.expire(|time| now.since(time) >= window, MAX_SWEPT_IDS);
        if !self.duplicate_ids.is_empty() {
            let delay =
                if records.len() == MAX_SWEPT_IDS { Duration::from_millis(1) } else { SWEEP_INTERVAL };
            self.timers.insert(now.saturating_add(delay), Timer::ExpireDuplicateIds);
        }
        self.remove_records(records.into_iter().flatten());
    }
}
