//! Models a broker crash and the subsequent recovery.

use corriere_broker::machine::ConnectionKey;
use corriere_broker_store::{Attempt, Recipient, Recovered, StoredId};
use corriere_core::{SubscriptionId, Timestamp, TransactionId};

use super::entry::{Entry, Holder, QueueKey, TransactionKey, transaction_key};
use super::session::{CommitPhase, TransactedSend, Transaction};
use super::{CheckResult, Model, Violation, violation};

impl Model {
    /// Simulates a crash and a restart, and returns the state recovered from the store.
    ///
    /// - Of the pending store batches, only the first `surviving_batches` are persisted.
    /// - `attempts` lists the delivery attempts that the broker recorded before the crash.
    /// - `marked` lists the messages that the broker marked as dispatched.
    /// - `now` is the time of the restart. It may be in the past, to simulate a clock that was set
    ///   back.
    ///
    /// # Errors
    /// Returns a violation if `attempts` omits a delivery or contains a delivery count that is too
    /// high, or if `marked` omits a message that a consumer holds.
    pub fn restart(
        &mut self,
        surviving_batches: usize,
        attempts: &[Attempt],
        marked: &[StoredId],
        now: Timestamp,
    ) -> Result<Recovered, Violation> {
        self.check_attempts(attempts, marked)?;
        let batches = std::mem::take(&mut self.batches);
        for batch in batches.iter().take(surviving_batches) {
            self.store.apply(&batch.operations);
        }

        let recovered = self.store.recover(attempts, marked, now);
        self.now = now;
        self.connections
            .iter_mut()
            .for_each(|connection| connection.is_open = false);
        self.sessions.clear();
        self.producers.clear();
        self.subscriptions.clear();
        self.browsers.clear();
        self.browser_drains.clear();
        self.temporaries.clear();
        self.durable_subs.clear();
        self.replaced.clear();
        self.watchers.clear();
        self.prefetches.clear();
        self.stats
            .retain(|(destination, _)| !destination.is_temporary());
        self.transactions.clear();
        self.entries.clear();
        self.pending_enqueues.clear();
        self.blocked_sends.clear();
        self.requests.forget_all();
        self.admin_requests.clear();
        self.awaiting_dispatch.clear();
        self.fairness_runs.clear();
        self.loading.clear();
        self.store_is_full = false;
        self.space_available = false;
        self.stored_ids.clear();
        for (producer, stored) in &recovered.producers {
            let id = |sequence| corriere_core::MessageId::new(producer.clone(), sequence);
            self.stored_ids.extend(stored.runs().flatten().map(id));
        }

        for (_, counts) in &mut self.stats {
            *counts = corriere_broker::DestinationStats::default();
        }
        for queue in &recovered.queues {
            self.stats_mut(&queue.destination).recovered = queue.messages.len() as u64;
            for message in &queue.messages {
                let queue_key = QueueKey::Queue(queue.destination.clone());
                self.recover_entry(queue_key, message);
            }
        }

        for subscription in &recovered.subscriptions {
            let (name, topic) = (
                subscription.subscription.clone(),
                subscription.topic.clone(),
            );
            self.recover_durable_sub(name.clone(), topic.clone(), subscription.no_local);
            self.stats_mut(&topic).recovered += subscription.messages.len() as u64;
            self.durable_sub_coverage[3] += u64::from(!subscription.messages.is_empty());
            for message in &subscription.messages {
                let queue_key = self.queue_key_of(&Recipient::Subscription(name.clone()));
                self.recover_entry(queue_key, message);
            }
        }

        for prepared in &recovered.prepared {
            self.recover_prepared(prepared);
        }
        self.restarts += 1;
        Ok(recovered)
    }

    fn recover_entry(
        &mut self,
        queue_key: QueueKey,
        recovered: &corriere_broker_store::RecoveredMessage,
    ) {
        let message = self
            .store
            .message(recovered.stored)
            .expect("a recovered message is stored")
            .clone();
        let position = self.next_position(&message);
        let instance = self.next_instance();
        self.entries.push(Entry {
            queue_key,
            message,
            instance,
            position,
            failed_deliveries: recovered.state.failed_deliveries,
            conversion_failed: recovered.state.conversion_failed,
            possibly_delivered: recovered.state.possibly_delivered,
            not_before: self.store.delayed_until(recovered.stored),
            backoff_until: None,
            was_delayed: recovered.state.not_before.is_some(),
            is_postponed: false,
            takes_turns: false,
            reserved_for: None,
            holder: None,
            dead_letter: None,
            stored: Some(recovered.stored),
            is_recovered: true,
            pending_dead_letter: None,
            is_quarantined: false,
        });
    }

    fn recover_prepared(&mut self, prepared: &corriere_broker_store::PreparedTransaction) {
        self.recovered_prepared += 1;
        let no_connection = ConnectionKey(0);
        let key = transaction_key(no_connection, &TransactionId::Xa(prepared.xid.clone()));
        for entry in &mut self.entries {
            if entry
                .stored
                .is_some_and(|stored| prepared.acknowledged.contains(&stored))
            {
                entry.holder = Some(Holder {
                    subscription: (no_connection, SubscriptionId(0)),
                    number: 0,
                    was_reserved: false,
                    locked_by: Some(key.clone()),
                });
            }
        }

        let mut sends = Vec::new();
        for (recipient, send) in &prepared.sends {
            let is_durable_targets_only = matches!(recipient, Recipient::Subscription(_));
            let durable_targets = if is_durable_targets_only {
                vec![self.queue_key_of(recipient)]
            } else {
                Vec::new()
            };
            let message = self
                .store
                .message(send.stored)
                .expect("a recovered message is stored")
                .clone();
            let instance = self.next_instance();
            sends.push(TransactedSend {
                bound_targets: None,
                message,
                durable_targets,
                is_durable_targets_only,
                instance,
                stored: Some(send.stored),
                is_written: true,
            });
        }

        let order = self.next_instance();
        self.transactions.push(Transaction {
            key,
            owner: None,
            origin: no_connection,
            is_dissociated: false,
            sends,
            is_rollback_only: false,
            is_full: false,
            completion: None,
            completion_batch: None,
            is_recovered: true,
            prepared: Some(order),
        });
    }

    /// Checks the delivery state that the broker recorded before a crash:
    ///
    /// - No entry in `attempts` may exceed the message's actual delivery count.
    /// - `attempts` must include each consumer's most recent redelivery.
    /// - A message on its first delivery must instead be in `marked`, the list of messages marked
    ///   as dispatched.
    fn check_attempts(&self, attempts: &[Attempt], marked: &[StoredId]) -> CheckResult {
        for attempt in attempts {
            let entry = self
                .entries
                .iter()
                .find(|entry| entry.stored == Some(attempt.stored));
            let Some(entry) = entry else { continue };
            let with_application = entry.holder.as_ref().is_some_and(|holder| {
                self.subscription(&holder.subscription)
                    .is_some_and(|subscription| subscription.reached_application(holder.number))
                    // A prepared transaction accounts for its own deliveries when it is resolved.
                    && !holder.locked_by.as_ref().is_some_and(|key| self.is_prepared(key))
            });
            // The last delivery of a message that waits to be dead-lettered is counted only in its
            // dead letter.
            let deliveries = match &entry.pending_dead_letter {
                Some((_, deliveries)) => entry.failed_deliveries.max(*deliveries),
                None => entry.failed_deliveries + u32::from(with_application),
            };
            if attempt.delivery > deliveries {
                violation!("{attempt:?} overcounts the deliveries of {entry:?}");
            }
        }

        for entry in self.entries.iter().filter(|entry| entry.is_stored()) {
            let Some(holder) = &entry.holder else {
                continue;
            };
            if entry.failed_deliveries == 0 && !entry.possibly_delivered {
                if !entry.stored.is_some_and(|stored| marked.contains(&stored)) {
                    violation!("no dispatch mark recorded for {entry:?}");
                }
                continue;
            }
            let is_last = self
                .subscription(&holder.subscription)
                .is_some_and(|subscription| subscription.last_delivered == holder.number);
            let is_ending = holder.locked_by.as_ref().is_some_and(|key| {
                self.transactions.iter().any(|transaction| {
                    transaction.key == *key
                        && (transaction.prepared.is_some()
                            || transaction.completion_batch.is_some())
                })
            });
            let is_recorded = attempts.iter().any(|attempt| {
                Some(attempt.stored) == entry.stored
                    && attempt.delivery == entry.failed_deliveries + 1
            });
            if is_last && !is_ending && !is_recorded {
                violation!("no attempt recorded for the delivery of {entry:?}");
            }
        }
        Ok(())
    }

    /// Returns whether a transaction is prepared or is being prepared.
    fn is_prepared(&self, key: &TransactionKey) -> bool {
        self.transactions
            .iter()
            .filter(|transaction| transaction.key == *key)
            .any(|transaction| {
                let is_preparing =
                    matches!(transaction.completion, Some((_, CommitPhase::Prepare)));
                transaction.prepared.is_some()
                    || (is_preparing && transaction.completion_batch.is_some())
            })
    }

    /// Returns the number of restarts.
    #[must_use]
    pub fn restarts(&self) -> u64 {
        self.restarts
    }

    /// Returns how many prepared transactions survived a restart.
    #[must_use]
    pub fn recovered_prepared(&self) -> u64 {
        self.recovered_prepared
    }

    /// Returns the model of the store.
    #[must_use]
    pub fn store(&self) -> &super::StoreModel {
        &self.store
    }
}
