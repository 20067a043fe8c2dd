//! Writes and recovers the records in `machine/records.rs`, and persists retained messages with them.

use std::sync::Arc;

use corriere_core::collections::LookupMap;
use corriere_core::provider::Confirmation;
use corriere_core::{Destination, Message};
use corriere_store::{RemoveReason, StoreError, StoreOperation, StoredId};

use crate::machine::continuation::OnStored;
use crate::machine::destinations::RetainedMessages;
use crate::machine::errors::Expected;
use crate::machine::ids::{RequestId, Target};
use crate::machine::queue::Queue;
use crate::machine::records::{MailboxPart, Record, RecordKey};
use crate::machine::state::Machine;
use crate::machine::warnings::WarningKind;

impl Machine {
    /// Returns the operation that sets or deletes the record of `key`, and the continuation that its batch needs.
    fn prepare_record(
        &mut self,
        key: RecordKey,
        value: Option<Message>,
    ) -> Option<(StoreOperation, OnStored)> {
        let record = Record { key, stored: self.cache.next_id(), value };
        self.records.count_write();
        Some((record.to_operation().expected()?, OnStored::Record(Box::new(record))))
    }

    /// Sets or deletes the record of `key` in a batch of its own.
    pub(super) fn write_record(&mut self, key: RecordKey, value: Option<Message>) {
        if let Some((operation, continuation)) = self.prepare_record(key, value) {
            self.writes.record(operation);
            self.writes.on_complete(continuation);
        }
    }

    /// Sets or deletes the record of `key`, atomically with the last recorded operation.
    pub(super) fn add_record(&mut self, key: RecordKey, value: Option<Message>) {
        if let Some((operation, continuation)) = self.prepare_record(key, value) {
            self.writes.extend_last(operation);
            self.writes.on_complete(continuation);
        }
    }

    pub(super) fn on_record_stored(&mut self, record: Record, outcome: &Result<(), StoreError>) {
        if let Err(error) = outcome {
            if let RecordKey::Retained(name) = &record.key {
                self.retained.forget_early_writes(name);
                if let Ok(topic) = Destination::topic(name)
                    && self.warnings.is_due(&topic, WarningKind::Full, self.context.now())
                {
                    self.warn(topic, None, format!("cannot store the retained message: {error}"));
                }
            }
            return;
        }
        // The owner may have ended while the record was being written.
        let has_owner = match &record.key {
            RecordKey::Retained(topic) => self.retained.has_flagged(topic),
            RecordKey::Will(number) => self.mailboxes.will(*number).is_some(),
            RecordKey::Mailbox(number, _) => self.mailboxes.get(*number).is_some(),
        };
        if let RecordKey::Mailbox(number, MailboxPart::State(key)) = record.key
            && let Some(mailbox) = self.mailboxes.get_mut(number)
        {
            mailbox.set_state(key, record.value.as_ref());
        }
        if has_owner && record.value.is_some() {
            let replaced = self.records.insert(record.key, record.stored);
            self.remove_records(replaced);
        } else {
            let replaced = self.records.remove(&record.key);
            self.remove_records(replaced.into_iter().chain([record.stored]));
        }
    }

    /// Removes messages from an internal queue that exists only in the store.
    pub(super) fn remove_records(&mut self, records: impl IntoIterator<Item = StoredId>) {
        for stored in records {
            self.writes.record(StoreOperation::Remove {
                stored,
                reason: RemoveReason::Expired,
                transaction: None,
            });
        }
    }

    /// Confirms a send or commit that has enqueued its messages, once the retained messages among them are stored.
    /// `write_count` is the number of records before it enqueued them.
    pub(super) fn confirm_enqueued(&mut self, request: RequestId, write_count: u64) {
        if self.records.write_count() == write_count {
            self.confirm(request, Ok(Confirmation::Done));
        } else {
            self.writes.join_unsubmitted(|it| matches!(it, OnStored::Record(_)), OnStored::Enqueued(request));
        }
    }

    /// If `message` will become the retained message of `target`, stores that in the batch that stores the message.
    pub(super) fn store_retained_early(&mut self, target: Target, message: &Message) {
        if RetainedMessages::is_flagged(message)
            && let Some(topic) = self.retaining_topic(target).map(Destination::shared_name)
        {
            self.retained.note_early_write(&topic, message);
            self.add_record(RecordKey::Retained(topic), retained_value(message));
        }
    }

    /// Stores `message`, which has just become the retained message of `topic`, unless that has been done.
    pub(super) fn store_retained(&mut self, topic: &Destination, message: &Message) {
        if !self.retained.take_early_write(topic.name(), message) {
            self.write_record(RecordKey::Retained(topic.shared_name()), retained_value(message));
        }
    }

    /// Removes the records of the retained messages that were dropped or cleared.
    pub(super) fn remove_dropped_retained(&mut self) {
        for topic in self.retained.take_dropped() {
            let stored = self.records.remove(&RecordKey::Retained(topic));
            self.remove_records(stored);
        }
    }

    /// Holds back all requests and scheduled deliveries until the last `Input::RecordsLoaded`. Call this method before
    /// the first step.
    #[doc(hidden)]
    pub fn await_records(&mut self) {
        self.records.begin_loading();
    }

    pub(super) fn on_records_loaded(&mut self, records: Vec<(StoredId, Arc<Message>)>, is_last: bool) {
        let Some(loading) = self.records.loading().expected() else { return };
        for (stored, message) in records {
            loading.records.extend(Record::recovered(stored, Arc::unwrap_or_clone(message)).expected());
        }
        if !is_last {
            return;
        }
        let Some(loading) = self.records.end_loading().expected() else { return };
        let latest: LookupMap<_, _> = loading.records.iter().map(|it| (it.key.clone(), it.stored)).collect();
        for record in loading.records {
            if latest.get(&record.key) == Some(&record.stored) {
                self.recover_record(&record);
                self.on_record_stored(record, &Ok(()));
            } else {
                self.remove_records([record.stored]);
            }
        }
        self.finish_mailbox_recovery();
        for queue in self.destinations.job_queues().map(Queue::key).collect::<Vec<_>>() {
            self.schedule_queue(queue);
        }
        self.apply(self.context.moment(), loading.inputs);
    }

    fn recover_record(&mut self, record: &Record) {
        match (&record.key, &record.value) {
            (RecordKey::Retained(name), Some(message)) => {
                if let Some(topic) = Destination::topic(name).ok().expected() {
                    self.retained.recover(&topic, message, record.stored);
                }
            }
            (RecordKey::Retained(_), None) => {}
            (RecordKey::Will(number), value) => self.recover_will(*number, value.as_ref()),
            (RecordKey::Mailbox(number, part), value) => {
                self.recover_mailbox_part(*number, *part, value.as_ref());
            }
        }
    }
}

/// Returns the value of the record of a retained message. A message without a body deletes the record.
fn retained_value(message: &Message) -> Option<Message> {
    if message.body().size() == 0 { None } else { Some(message.clone()) }
}
