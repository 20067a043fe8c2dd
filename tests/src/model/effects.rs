//! Checks that, after each input, the broker's state machine emits the effects that the reference
//! model expects.

use std::collections::BTreeMap;

use corriere_broker::machine::{BatchId, Effects, Machine};
use corriere_broker_store::{
    EnqueueReason, Recipient, RemoveReason, StoreOperation, StoreTransaction, StoredId,
};
use corriere_core::{Destination, Message, Timestamp};

use super::entry::{DeadLetter, DeadLetterCause, QueueKey, id_of};
use super::session::{CommitPhase, Origin};
use super::store::appended;
use super::{Batch, CheckResult, Model, PendingEnqueue, Violation, violation};

impl Model {
    /// Checks the state machine's effects and reported state against the model. Call this after
    /// passing the same input to [`Model::apply`] and to the state machine.
    ///
    /// # Errors
    /// Returns the first violated invariant.
    pub fn check(&mut self, effects: &Effects, machine: &Machine) -> CheckResult {
        self.check_events(effects)?;
        self.observe_expiry_order(machine)?;
        let before = if self.browsers.is_empty() {
            Vec::new()
        } else {
            self.entries.clone()
        };
        if effects.resume_appends != self.resumes_appends {
            violation!(
                "resume appends flag is {}, expected {}",
                effects.resume_appends,
                self.resumes_appends
            );
        }

        for corriere_broker::machine::Batch { id, operations, .. } in &effects.store {
            self.batches.push(Batch {
                id: *id,
                operations: operations.clone(),
            });
        }

        self.record_loads(effects)?;
        // Match dead letters first: their stored size determines how much memory is free for
        // blocked sends.
        self.complete_ready_transactions();
        self.retry_deferred_dead_letters(effects);

        // The appends of transactions that the broker went on to reject in this step.
        let mut rejected = Vec::new();
        if self.supports_paging {
            self.dead_letter_crash_suspects(effects);
            self.match_enqueues(|origin| matches!(origin, Origin::DeadLettered(_)))?;
            self.apply_observed_copies(effects)?;
            self.admit_observed(effects)?;
            while self.reject_oversized_transaction(effects, &mut rejected)? {}
        } else {
            loop {
                self.match_enqueues(|origin| matches!(origin, Origin::DeadLettered(_)))?;
                if !self.admit_first()
                    && !self.reject_oversized_transaction(effects, &mut rejected)?
                {
                    break;
                }
            }
        }

        for corriere_broker::machine::Batch { id, operations, .. } in &effects.store {
            self.record_batch(*id, operations, &rejected)?;
        }
        self.match_enqueues(|_| true)?;
        self.reset_slow_flags();
        self.check_deliveries(effects)?;
        self.reset_slow_flags();
        self.check_slow_consumers(effects)?;
        self.check_browsers(effects, &before)?;
        self.complete_dispatch_waits();
        for (request_id, outcome) in &effects.confirmations {
            self.requests.check_response(*request_id, outcome)?;
            self.complete_browser_drain(*request_id);
        }

        self.check_admin_responses(effects)?;
        self.forget_closed_subscriptions();
        self.requests
            .check(self.batches.is_empty(), !self.loading.is_empty())?;
        self.check_wake(effects.wake_at)?;
        self.check_quiescence()?;
        self.check_fairness()?;
        self.observe_bound_sends(machine)?;
        self.check_memory(machine.memory_used())?;
        let subscriptions = machine.durable_subscriptions();
        self.check_store(|recipient| match recipient {
            Recipient::Queue(queue) => machine.lifetime_stats(queue),
            Recipient::Subscription(name) => {
                let is_match = |found: &&corriere_broker::DurableSubscription| {
                    found.client_id == name.client_id && found.name == name.name
                };
                subscriptions
                    .iter()
                    .find(is_match)
                    .map(|found| found.totals)
            }
        })?;
        self.check_durable_subs(&subscriptions)?;
        self.check_stats(|destination| machine.stats(destination))?;
        self.check_retry_counts(machine)
    }

    /// Checks the machine's index of retries for each queue.
    fn check_retry_counts(&self, machine: &Machine) -> CheckResult {
        for (queue, _) in self.stats.iter().filter(|(it, _)| !it.is_topic()) {
            let (mut retries, mut due) = (0, 0);
            for entry in &self.entries {
                if entry.is_retry() && entry.queue_key.destination() == queue {
                    retries += 1;
                    due += u64::from(!entry.is_queued() || !entry.is_delayed(self.now));
                }
            }
            let found = machine.counts_by_part(&queue.clone().into(), self.now);
            if (found.retries, found.due_retries) != (retries, due) {
                violation!("{queue} has {found:?}; expected {retries} retries, {due} of them due");
            }
        }
        Ok(())
    }

    /// Adopts the order in which the broker dead-lettered the non-persistent messages that expired
    /// in this step.
    ///
    /// The order is unspecified among different queues and subscriptions, but each queue keeps its
    /// own order. Persistent dead letters do not need this, because they take the order of their
    /// store batches.
    fn observe_expiry_order(&mut self, machine: &Machine) -> CheckResult {
        let numbers = std::mem::take(&mut self.expired_together);
        let mut by_dlq = BTreeMap::<Destination, Vec<usize>>::new();
        for (index, entry) in self.entries.iter().enumerate() {
            if numbers.contains(&entry.position.1) {
                by_dlq
                    .entry(entry.queue_key.destination().clone())
                    .or_default()
                    .push(index);
            }
        }

        for (dlq, mut unseen) in by_dlq {
            unseen.sort_by_key(|index| self.entries[*index].position);
            let positions: Vec<_> = unseen
                .iter()
                .map(|index| self.entries[*index].position)
                .collect();
            let dlq = Recipient::Queue(dlq);
            let browsed = machine
                .browse_cursor(&dlq)
                .and_then(|cursor| machine.browse(&dlq, cursor, usize::MAX));
            let browsed = browsed.map_or_default(|(browsed, _)| browsed);
            let mut order = Vec::new();
            for copy in browsed.iter().filter_map(|it| it.body.as_deref()) {
                let expected = |index: &usize| self.entries[*index].dead_letter.as_ref();
                let is_match = |index: &usize| {
                    expected(index).is_some_and(|it| check_dead_letter(copy, it).is_ok())
                };
                let Some(found) = unseen.iter().position(is_match) else {
                    continue;
                };
                let source = |index: &usize| expected(index).map(|it| &it.source);
                if let Some(queue) = source(&unseen[found])
                    && !queue.is_topic()
                    && unseen[..found]
                        .iter()
                        .any(|older| source(older) == Some(queue))
                {
                    violation!(
                        "{} was dead-lettered before an older expired message of {queue}",
                        id_of(copy)
                    );
                }
                order.push(unseen.remove(found));
            }
            if let Some(index) = unseen.first() {
                violation!(
                    "{} expired but is not in {dlq:?}",
                    self.entries[*index].id()
                );
            }
            for (index, position) in order.into_iter().zip(positions) {
                self.entries[index].position = position;
            }
        }
        Ok(())
    }

    fn record_batch(
        &mut self,
        id: BatchId,
        operations: &[StoreOperation],
        rejected: &[StoredId],
    ) -> CheckResult {
        let mut settles = false;
        for operation in operations {
            match operation {
                StoreOperation::Commit(_) | StoreOperation::Prepare(_) => {
                    let (transaction, end) = match operation {
                        StoreOperation::Prepare(xid) => {
                            (&StoreTransaction::Xa(xid.clone()), CommitPhase::Prepare)
                        }
                        StoreOperation::Commit(transaction) => (transaction, CommitPhase::Commit),
                        _ => continue,
                    };
                    let key = self.resolve_transaction(transaction);
                    let Some(key) = key else {
                        violation!("{operation:?} belongs to no open transaction")
                    };
                    if self.waits_for_memory(&key) {
                        violation!(
                            "{key:?} was committed while one of its sends was blocked on memory"
                        );
                    }
                    let requested = self.transaction_mut(&key).filter(|transaction| {
                        transaction
                            .completion
                            .is_some_and(|(_, requested)| requested == end)
                    });
                    let Some(transaction) = requested else {
                        violation!("{operation:?} was not requested")
                    };
                    transaction.completion_batch = Some(id);
                }
                StoreOperation::Append { stored, .. } if rejected.contains(stored) => {}
                StoreOperation::Append {
                    transaction: Some(transaction),
                    ..
                } => {
                    let key = self.resolve_transaction(transaction);
                    let Some(key) = key else {
                        violation!("{operation:?} belongs to no open transaction")
                    };
                    if let Some((stored, queue, message)) = appended(operation) {
                        self.record_transacted_append(&key, stored, &queue, &message)?;
                    }
                }
                StoreOperation::CreateSubscription { subscription, .. } => {
                    self.record_create_batch(subscription, id)?;
                }
                StoreOperation::RemoveSubscription(_)
                | StoreOperation::Remove {
                    transaction: None, ..
                }
                | StoreOperation::DeliveryState { .. } => {
                    settles = true;
                }
                _ => {}
            }
        }

        // An acknowledgement must not be confirmed before its writes complete.
        if settles && let Some(request_id) = self.current_ack {
            self.requests.wait_for(request_id, id);
        }
        Ok(())
    }

    /// Checks the appends of transaction `key` in this step, and returns their store ids.
    pub(super) fn record_appends_of(
        &mut self,
        key: &super::TransactionKey,
        effects: &Effects,
    ) -> Result<Vec<StoredId>, Violation> {
        let mut ids = Vec::new();
        for operation in effects.store.iter().flat_map(|batch| &batch.operations) {
            if let StoreOperation::Append {
                transaction: Some(transaction),
                ..
            } = operation
                && self.resolve_transaction(transaction).as_ref() == Some(key)
                && let Some((stored, queue, message)) = appended(operation)
            {
                self.record_transacted_append(key, stored, &queue, &message)?;
                ids.push(stored);
            }
        }
        Ok(ids)
    }

    /// Assigns the store id `stored` to the send in transaction `key` that produced `message`.
    /// Fails if the broker stored a message that the transaction never sent.
    fn record_transacted_append(
        &mut self,
        key: &super::TransactionKey,
        stored: StoredId,
        queue: &Destination,
        message: &std::sync::Arc<Message>,
    ) -> CheckResult {
        let send = self.transaction_mut(key).and_then(|transaction| {
            transaction.sends.iter_mut().find(|send| {
                send.stored.is_none()
                    && send.message == *message
                    && send.message.headers().destination.as_ref() == Some(queue)
            })
        });
        let is_sent = send.is_some();
        if let Some(send) = send {
            send.stored = Some(stored);
        }
        if !is_sent {
            violation!(
                "{key:?} appends {} to {queue}, which it did not send",
                id_of(message)
            );
        }
        Ok(())
    }

    /// Finds the store batch that writes each pending enqueue whose origin satisfies `predicate`.
    /// Enforces two rules:
    ///
    /// - The broker must submit a persistent message to the store in the same step in which it
    ///   accepts the message.
    /// - The broker must write a dead letter and remove the original message in the same batch.
    fn match_enqueues(&mut self, predicate: impl Fn(&Origin) -> bool) -> CheckResult {
        let mut index = 0;
        while index < self.pending_enqueues.len() {
            if self.pending_enqueues[index].batch.is_some()
                || !predicate(&self.pending_enqueues[index].origin)
            {
                index += 1;
                continue;
            }
            let enqueue = &self.pending_enqueues[index];
            // A topic message may be dead-lettered once per subscription.
            let already_matched = |batch: BatchId| {
                let same = |other: &&PendingEnqueue| {
                    other.queue == enqueue.queue && id_of(&other.message) == id_of(&enqueue.message)
                };
                self.pending_enqueues[..index]
                    .iter()
                    .filter(same)
                    .filter(|other| other.batch == Some(batch))
                    .count()
            };
            // The source entry must be removed in the same batch.
            let source = enqueue
                .source_entry
                .as_ref()
                .filter(|source| source.is_stored())
                .and_then(|source| source.stored);
            let removes_source = |batch: &&Batch| {
                let is_match = |operation: &StoreOperation| matches!(operation, StoreOperation::Remove { stored, .. } if Some(*stored) == source);
                source.is_none() || batch.operations.iter().any(is_match)
            };
            let found = self
                .batches
                .iter()
                .filter(removes_source)
                .find_map(|batch| {
                    let appends = batch.operations.iter();
                    let appends = appends.filter(|it| {
                        matches!(
                            it,
                            StoreOperation::Append {
                                transaction: None,
                                ..
                            }
                        )
                    });
                    let mut sends = appends.filter_map(appended).filter(|(_, queue, message)| {
                        *queue == enqueue.queue && id_of(message) == id_of(&enqueue.message)
                    });
                    Some((batch, sends.nth(already_matched(batch.id))?.2))
                });
            let Some((batch, message)) = found else {
                let label = format!("{} for {}", id_of(&enqueue.message), enqueue.queue);
                if self.defer_until_loaded(index) {
                    continue;
                }
                if self.pending_enqueues[index].is_deferred {
                    index += 1;
                    continue;
                }
                violation!("{label} was not written to the store");
            };
            if enqueue.is_deferred
                && let Origin::DeadLettered(dead_letter) = &enqueue.origin
                && check_dead_letter(&message, dead_letter).is_err()
            {
                // This dead letter belongs to another subscription of the topic.
                index += 1;
                continue;
            }
            let mut admin_request = None;
            match &enqueue.origin {
                Origin::Sent(_) | Origin::Transferred(..)
                    if !is_published_to(&batch.operations, &message, &enqueue.durable_targets) =>
                {
                    violation!(
                        "{} was stored for the wrong subscriptions, expected {:?}",
                        id_of(&message),
                        enqueue.durable_targets
                    );
                }
                Origin::Sent(_) | Origin::Transferred(..) if message != enqueue.message => {
                    violation!("stored message differs from the sent message: {message:?}");
                }
                Origin::Transferred(request_id, reason, _) => {
                    if !is_transfer_batch(&batch.operations, *reason, source) {
                        violation!(
                            "unexpected batch for the transfer of {} to {}: {batch:?}",
                            id_of(&message),
                            enqueue.queue
                        );
                    }
                    admin_request = Some(*request_id);
                }
                Origin::DeadLettered(dead_letter) => check_dead_letter(&message, dead_letter)?,
                Origin::Sent(_) => {}
            }
            let id = batch.id;
            if let Some(request_id) = admin_request {
                self.requests.wait_for(request_id, id);
            }
            self.pending_enqueues[index].batch = Some(id);
            self.pending_enqueues[index].message = message;
            index += 1;
        }
        Ok(())
    }
}

/// Returns whether every append of `message` targets exactly the subscriptions in
/// `durable_targets`.
fn is_published_to(
    operations: &[StoreOperation],
    message: &std::sync::Arc<Message>,
    durable_targets: &[QueueKey],
) -> bool {
    let names: Vec<_> = durable_targets
        .iter()
        .filter_map(QueueKey::recipient)
        .collect();
    operations.iter().all(|operation| match operation {
        StoreOperation::Append {
            message: stored,
            recipients,
            ..
        } if std::sync::Arc::ptr_eq(stored, message) => recipients
            .iter()
            .filter_map(|to| to.subscription.clone())
            .map(Recipient::Subscription)
            .eq(names.iter().cloned()),
        _ => true,
    })
}

/// Returns whether `operations` copies or moves a single message and does nothing else. A copy is
/// one enqueue with the given `reason`. A move also removes the message `source`.
fn is_transfer_batch(
    operations: &[StoreOperation],
    reason: EnqueueReason,
    source: Option<StoredId>,
) -> bool {
    let removes = |operation: &StoreOperation| {
        matches!(operation, StoreOperation::Remove { stored, reason: RemoveReason::MovedOut, transaction: None }
            if Some(*stored) == source)
    };
    let enqueues = |operation: &StoreOperation| operation.enqueue_reason() == Some(reason);
    operations
        .iter()
        .filter(|operation| enqueues(operation))
        .count()
        == 1
        && operations
            .iter()
            .filter(|operation| removes(operation))
            .count()
            == usize::from(source.is_some())
        && operations
            .iter()
            .all(|operation| enqueues(operation) || removes(operation))
}

/// Checks the body, headers and properties of a dead letter against the original.
pub(super) fn check_dead_letter(copy: &Message, dead_letter: &DeadLetter) -> CheckResult {
    let original = &dead_letter.original;
    let id = id_of(original);
    if id_of(copy) != id || copy.body() != original.body() {
        violation!("dead letter of {id} has a different id or body: {copy:?}");
    }

    let (actual, expected) = (copy.headers(), original.headers());
    if actual.priority != expected.priority
        || actual.delivery_mode != expected.delivery_mode
        || actual.timestamp != expected.timestamp
        || actual.correlation_id != expected.correlation_id
    {
        violation!("dead letter of {id} has different headers: {actual:?}");
    }

    if actual.expiration.is_some() {
        violation!("dead letter of {id} has an expiration");
    }
    let original_expiration = expected
        .expiration
        .map(|expiration: Timestamp| expiration.0.to_string());
    expect_property(
        copy,
        "dlqOriginalExpiration",
        original_expiration.as_deref(),
    )?;
    expect_property(copy, "originalExpiration", original_expiration.as_deref())?;
    expect_property(
        copy,
        "dlqOriginalDestination",
        Some(&dead_letter.source.to_string()),
    )?;
    expect_property(copy, "dlqTime", Some(&dead_letter.at.0.to_string()))?;
    expect_property(
        copy,
        "JMSXDeliveryCount",
        Some(&dead_letter.deliveries.to_string()),
    )?;
    let cause = property_string(copy, "dlqDeliveryFailureCause").unwrap_or_default();
    let (cause_matches, listener) = match &dead_letter.cause {
        DeadLetterCause::Expired => (cause.starts_with("expired"), None),
        DeadLetterCause::Failure(failure) => {
            (cause.contains(&*failure.text), failure.listener.as_deref())
        }
        DeadLetterCause::Abandoned => (!cause.is_empty(), None),
    };
    if !cause_matches {
        violation!(
            "dead letter of {id} has cause `{cause}`, expected {:?}",
            dead_letter.cause
        );
    }

    expect_property(copy, "dlqListener", listener)?;
    let added = ["dlq", "originalExpiration", "JMSXDeliveryCount"];
    for (name, value) in original.properties().iter() {
        let is_preserved = added.iter().any(|prefix| name.starts_with(prefix))
            || copy.properties().get(name) == Some(value);
        if !is_preserved {
            violation!("the dead letter of {id} lost its property {name}");
        }
    }
    Ok(())
}

fn expect_property(copy: &Message, name: &str, expected: Option<&str>) -> CheckResult {
    let found = property_string(copy, name);
    if found.as_deref() != expected {
        violation!(
            "the dead letter of {} has {name} = {found:?}, expected {expected:?}",
            id_of(copy)
        );
    }
    Ok(())
}

fn property_string(message: &Message, name: &str) -> Option<String> {
    use corriere_core::Value;
    message.properties().get(name).map(|value| match value {
        Value::Int(number) => number.to_string(),
        Value::Long(number) => number.to_string(),
        Value::String(text) => text.to_string(),
        other => format!("{other:?}"),
    })
}
