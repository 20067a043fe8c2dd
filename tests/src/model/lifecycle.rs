//! Models how messages are enqueued, requeued, acknowledged, expired and dead-lettered.

use std::sync::Arc;

use corriere_broker::DeadLetterStrategy;
use corriere_broker_store::{DeliveryState, EnqueueReason, StoredId, readdress};
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::{Destination, Message, RedeliveryPolicy, Timestamp, Value};

use super::Model;
use super::entry::{DeadLetter, DeadLetterCause, Entry, QueueKey, SubscriptionKey};
use super::session::{Origin, PendingEnqueue};

/// Options for returning a message to its queue.
#[derive(Debug)]
pub(super) struct Requeue {
    /// Whether to increment the message's delivery count.
    pub(super) is_counted: bool,
    /// The dead-letter cause to record if the message has reached the redelivery limit.
    pub(super) dlq_cause: DeadLetterCause,
    /// The redelivery policy of the subscription that the message was dispatched to.
    pub(super) policy: RedeliveryPolicy,
    /// The earliest redelivery time.
    pub(super) not_before: Option<Timestamp>,
    /// If set, the message may be redelivered only to this subscription.
    pub(super) reserved_for: Option<SubscriptionKey>,
}

impl Model {
    /// Makes a message visible in a queue and assigns its position.
    pub(super) fn enqueue(
        &mut self,
        queue_key: QueueKey,
        message: Arc<Message>,
        (instance, stored): (u64, Option<StoredId>),
        reason: EnqueueReason,
        dead_letter: Option<DeadLetter>,
    ) {
        let stats = self.stats_mut(queue_key.destination());
        match reason {
            EnqueueReason::Sent => stats.enqueued += 1,
            EnqueueReason::MovedIn | EnqueueReason::Copied => stats.moved_in += 1,
        }

        let position = self.next_position(&message);
        self.entries.push(Entry {
            queue_key,
            message,
            instance,
            position,
            failed_deliveries: 0,
            conversion_failed: false,
            possibly_delivered: false,
            not_before: None,
            backoff_until: None,
            was_delayed: false,
            is_postponed: false,
            takes_turns: false,
            reserved_for: None,
            holder: None,
            dead_letter,
            stored,
            is_recovered: false,
            pending_dead_letter: None,
            is_quarantined: false,
        });
        // Expiry is checked when a message becomes visible.
        self.expire_if_due(self.entries.len() - 1);
    }

    pub(super) fn next_position(&mut self, message: &Message) -> (u8, u64) {
        self.positions += 1;
        let band = if self.config.prioritized_messages {
            9 - message.headers().priority.level()
        } else {
            0
        };
        (band, self.positions)
    }

    /// Routes a message to its queues, or to all subscriptions of its topic.
    ///
    /// Each durable subscription in `durable_targets` that still exists gets its own copy. The
    /// copies have consecutive store ids starting at `stored`, in the order of `durable_targets`.
    /// If `sender` is `None`, the message is routed only to `durable_targets`.
    pub(super) fn publish(
        &mut self,
        destination: &Destination,
        message: &Arc<Message>,
        (instance, stored): (u64, Option<StoredId>),
        (sender, reason): (
            Option<corriere_broker::machine::ConnectionKey>,
            EnqueueReason,
        ),
        durable_targets: &[QueueKey],
    ) {
        for (index, copy) in durable_targets.iter().enumerate() {
            if !self.queue_exists(copy) {
                continue;
            }
            // The model does not predict whether copies share their memory after being paged in.
            let instance = if self.supports_paging {
                self.next_instance()
            } else {
                instance
            };
            let stored = stored.map(|first| first.nth(index));
            self.enqueue(
                copy.clone(),
                Arc::clone(message),
                (instance, stored),
                reason,
                None,
            );
        }

        let Some(sender) = sender else { return };
        if !destination.is_topic() {
            for (index, member) in destination.members().enumerate() {
                let (copy, stored) = (
                    readdress(message, Some(&member)),
                    stored.map(|first| first.nth(index)),
                );
                self.enqueue(
                    QueueKey::Queue(member),
                    copy,
                    (instance, stored),
                    reason,
                    None,
                );
            }
            return;
        }

        for queue_key in self.non_durable_targets(destination, sender) {
            self.enqueue(
                queue_key,
                Arc::clone(message),
                (instance, None),
                reason,
                None,
            );
        }
    }

    /// Returns the non-durable subscriptions that receive what `sender` publishes to `destination`.
    pub(super) fn non_durable_targets(
        &self,
        destination: &Destination,
        sender: corriere_broker::machine::ConnectionKey,
    ) -> Vec<QueueKey> {
        self.subscriptions
            .iter()
            .filter(|subscription| {
                subscription.is_open && subscription.queue_key.destination() == destination
            })
            .filter(|subscription| matches!(subscription.queue_key, QueueKey::Private { .. }))
            .filter(|subscription| !(subscription.no_local && subscription.key.0 == sender))
            .map(|subscription| subscription.queue_key.clone())
            .collect()
    }

    /// Removes the message at `index` from its queue because a consumer has acknowledged it.
    pub(super) fn settle(&mut self, index: usize) {
        let entry = self.entries.remove(index);
        self.stats_mut(entry.queue_key.destination()).acknowledged += 1;
    }

    /// Expires a queued entry if its time to live has elapsed. Returns whether it expired.
    pub(super) fn expire_if_due(&mut self, index: usize) -> bool {
        let entry = &self.entries[index];
        let is_due = entry.is_queued() && entry.message.headers().is_expired(self.now);
        let is_due = is_due && !self.is_being_replaced(&entry.queue_key);
        if is_due {
            let deliveries = entry.failed_deliveries;
            self.dead_letter(index, DeadLetterCause::Expired, deliveries);
        }
        is_due
    }

    /// Requeues an in-flight entry at its original position. Dead-letters the entry instead if it
    /// has reached the redelivery limit.
    pub(super) fn requeue(&mut self, index: usize, requeue: Requeue) {
        let entry = &mut self.entries[index];
        entry.holder = None;
        if requeue.is_counted {
            entry.failed_deliveries += 1;
        }

        let failed = entry.failed_deliveries;
        if requeue.is_counted && requeue.policy.is_exhausted(failed) {
            self.dead_letter(index, requeue.dlq_cause, failed);
            return;
        }

        let entry = &mut self.entries[index];
        entry.not_before = requeue.not_before;
        entry.was_delayed |= entry.is_postponed || entry.is_delayed(self.now);
        entry.reserved_for = requeue.reserved_for;
        if self.expire_if_due(index) {
            return;
        }

        // The private queue of a closed topic subscription no longer exists.
        if let QueueKey::Private {
            topic,
            subscription,
        } = self.entries[index].queue_key.clone()
            && !self
                .subscriptions
                .iter()
                .any(|other| other.key == subscription && other.is_open)
        {
            self.entries.remove(index);
            self.stats_mut(&topic).discarded += 1;
        }
    }

    /// Moves a message to its DLQ, or discards it if the destination's policy requires that. A
    /// failed message that is already in a DLQ stays there and is no longer dispatched.
    pub(super) fn dead_letter(&mut self, index: usize, cause: DeadLetterCause, deliveries: u32) {
        if !matches!(cause, DeadLetterCause::Expired) && self.is_dlq(&self.entries[index].queue_key)
        {
            let entry = &mut self.entries[index];
            entry.holder = None;
            entry.failed_deliveries = deliveries;
            entry.not_before = Some(DeliveryState::PARKED);
            self.expire_if_due(index);
            return;
        }

        let mut entry = self.entries.remove(index);
        entry.holder = None;
        entry.pending_dead_letter = Some((cause.clone(), deliveries));
        let source = entry.queue_key.destination().clone();
        let has_expired = matches!(cause, DeadLetterCause::Expired);
        let goes_to_dlq = (entry.message.headers().is_persistent()
            || self.dead_letters_non_persistent(&source, !has_expired))
            && self.dead_letter_strategy_for(&source) != DeadLetterStrategy::Discard
            && !self.is_dlq(&entry.queue_key)
            && !source.is_temporary();
        self.policy_coverage[1] +=
            u64::from(self.dead_letter_strategy_for(&source) != self.config.dead_letter_strategy);
        let stats = self.stats_mut(&source);
        match (has_expired, goes_to_dlq) {
            (true, _) => stats.expired += 1,
            (false, true) => stats.dead_lettered += 1,
            (false, false) => stats.discarded += 1,
        }
        if !goes_to_dlq {
            return;
        }

        let dead_letter = DeadLetter {
            original: Arc::clone(&entry.message),
            source,
            cause,
            deliveries,
            at: self.now,
        };
        let queue = self.dead_letter_queue(&dead_letter.source);
        let message = Arc::new(build_dead_letter(&dead_letter, &entry.queue_key, &queue));
        let instance = self.next_instance();
        self.has_had_non_persistent_dead_letter |= !message.headers().is_persistent();
        if message.headers().is_persistent() {
            // The move is a single batch, and the dead letter becomes visible once that is durable.
            let origin = Origin::DeadLettered(Box::new(dead_letter));
            let source_entry = Some(Box::new(entry));
            self.pending_enqueues.push(PendingEnqueue {
                queue,
                durable_targets: Vec::new(),
                message,
                instance,
                origin,
                batch: None,
                resent: Vec::new(),
                source_entry,
                is_deferred: false,
            });
        } else {
            self.enqueue(
                QueueKey::Queue(queue),
                message,
                (instance, None),
                EnqueueReason::MovedIn,
                Some(dead_letter),
            );
        }
    }

    /// Returns the DLQ for `source`.
    pub(super) fn dead_letter_queue(&self, source: &Destination) -> Destination {
        let name = match self.dead_letter_strategy_for(source) {
            DeadLetterStrategy::Shared => "ActiveMQ.DLQ".to_owned(),
            _ if source.is_topic() => format!("DLQ.topic.{}", source.name()),
            _ => format!("DLQ.{}", source.name()),
        };
        Destination::queue(&name).expect("the name is not empty")
    }

    /// Returns a new id for an in-memory message. Queue entries with the same id share one message,
    /// which counts towards memory usage only once.
    pub(super) fn next_instance(&mut self) -> u64 {
        self.instances += 1;
        self.instances
    }
}

/// Builds the message that the broker is expected to put on the dead-letter queue.
fn build_dead_letter(dead_letter: &DeadLetter, from: &QueueKey, queue: &Destination) -> Message {
    let mut copy = (*dead_letter.original).clone();
    copy.headers_mut().expiration = None;
    copy.headers_mut().destination = Some(queue.clone());
    let (text, listener) = match &dead_letter.cause {
        DeadLetterCause::Expired => (Arc::from("expired"), None),
        DeadLetterCause::Abandoned => (Arc::from("returned"), None),
        DeadLetterCause::Failure(cause) => (Arc::clone(&cause.text), cause.listener.clone()),
    };
    let mut properties = vec![
        ("dlqDeliveryFailureCause", Value::String(text)),
        (
            "dlqOriginalDestination",
            Value::String(dead_letter.source.to_string().into()),
        ),
        (
            "dlqTime",
            Value::Long(i64::try_from(dead_letter.at.0).unwrap_or(i64::MAX)),
        ),
        (
            "JMSXDeliveryCount",
            Value::Int(i32::try_from(dead_letter.deliveries).unwrap_or(i32::MAX)),
        ),
    ];
    properties.extend(listener.map(|listener| ("dlqListener", Value::String(listener))));
    for name in ["dlqSubscription", "dlqClientId"] {
        copy.properties_mut_unchecked().remove(name);
    }

    if let QueueKey::Durable { name, .. } = from {
        properties.push(("dlqSubscription", Value::String(Arc::clone(&name.name))));
        properties.push(("dlqClientId", Value::String(Arc::clone(&name.client_id))));
    }
    for (name, value) in properties {
        copy.properties_mut_unchecked().set_unchecked(name, value);
    }
    copy
}
