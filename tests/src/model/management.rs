//! Models the admin operations that purge, move or copy queued messages, or retry dead-lettered
//! messages.

use std::sync::Arc;

use corriere_broker::OperationCounts;
use corriere_broker::machine::{
    AdminAction, AdminRequest, ConnectionKey, Effects, Location, MessageOperation, RequestId,
};
use corriere_broker_store::{EnqueueReason, Recipient, StoreOperation, StoredId};
use corriere_core::internal::MessageInternals;
use corriere_core::provider::{Confirmation, QueuePart};
use corriere_core::{Destination, DestinationKind, Message, Value};

use super::dedup::is_stored;
use super::entry::{Entry, QueueKey, id_of};
use super::session::{Origin, PendingEnqueue};
use super::{CheckResult, Model, violation};

/// Placeholder sender for admin requests, which have no connection.
const NO_CONNECTION: ConnectionKey = ConnectionKey(0);

/// The properties that the broker strips from a dead letter when an administrator retries it.
const DEAD_LETTER_PROPERTIES: [&str; 9] = [
    "dlqDeliveryFailureCause",
    "dlqOriginalDestination",
    "dlqOriginalExpiration",
    "originalExpiration",
    "dlqListener",
    "dlqSubscription",
    "dlqClientId",
    "dlqTime",
    "JMSXDeliveryCount",
];

/// An admin request to copy a message, whose outcome the model does not know yet. Whether the copy
/// fits in memory depends on which message bodies the broker pages out.
#[derive(Debug)]
pub(super) struct PendingCopy {
    request_id: RequestId,
    message: Message,
    size: usize,
}

impl Model {
    /// Returns eight coverage counters for messages handled by admin requests:
    /// - purged
    /// - retried
    /// - moved
    /// - copied
    /// - skipped
    /// - unroutable
    /// - rejected for lack of space
    /// - made due
    #[must_use]
    pub fn admin_coverage(&self) -> [u64; 8] {
        self.admin_coverage
    }

    pub(super) fn apply_admin_request(&mut self, request_id: RequestId, request: &AdminRequest) {
        let AdminRequest::Apply(
            request @ MessageOperation {
                source: Recipient::Queue(queue),
                ..
            },
        ) = request
        else {
            unreachable!("the histories contain only operations on the messages of a queue");
        };

        let matched = request.messages.len() as u64;
        let mut counts = OperationCounts::default();
        counts.matched = matched;
        self.admin_requests.push((request_id, counts));
        self.requests.expect_eventually(NO_CONNECTION, request_id);

        // Removals must be written before the request completes.
        self.current_ack = Some(request_id);
        let mut seen = Vec::new();
        for (location, message) in &request.messages {
            let found = self.find_browsed(queue, *location, message, &seen);
            seen.extend(found.map(|index| self.entries[index].position));
            let Some(index) =
                found.filter(|index| is_applicable(&request.action, &self.entries[*index]))
            else {
                self.update_admin_result(request_id, |counts| counts.skipped += 1);
                self.admin_coverage[4] += 1;
                continue;
            };
            self.apply_action(request_id, &request.action, index, message);
        }
    }

    /// Returns the index of the first entry in `queue` that holds `message`. Skips the queue
    /// positions in `seen`, because the same non-persistent message can be in a queue more than
    /// once.
    fn find_browsed(
        &self,
        queue: &Destination,
        location: Location,
        message: &Message,
        seen: &[(u8, u64)],
    ) -> Option<usize> {
        let queue_key = QueueKey::Queue(queue.clone());
        let is_match = |entry: &Entry| {
            entry.queue_key == queue_key
                && entry.id() == id_of(message)
                && entry
                    .stored
                    .is_none_or(|stored| stored == location.stored())
                && !seen.contains(&entry.position)
        };
        let found = self
            .entries
            .iter()
            .enumerate()
            .filter(|(_, entry)| is_match(entry));
        found
            .min_by_key(|(_, entry)| entry.position)
            .map(|(index, _)| index)
    }

    fn apply_action(
        &mut self,
        request_id: RequestId,
        action: &AdminAction,
        index: usize,
        message: &Message,
    ) {
        let (counter, to) = match action {
            AdminAction::EndDelay => {
                let entry = &mut self.entries[index];
                if entry.is_delayed(self.now) {
                    entry.not_before = Some(self.now);
                    self.admin_coverage[7] += 1;
                }
                return self.update_admin_result(request_id, |counts| counts.done += 1);
            }
            AdminAction::Purge | AdminAction::PurgePart(_) => {
                let entry = self.entries.remove(index);
                self.stats_mut(entry.queue_key.destination()).purged += 1;
                self.admin_coverage[0] += 1;
                return self.update_admin_result(request_id, |counts| counts.done += 1);
            }
            AdminAction::Retry => {
                let entry = &self.entries[index];
                (
                    1,
                    origin_of(message).or_else(|| {
                        entry
                            .is_parked()
                            .then(|| entry.queue_key.destination().clone())
                    }),
                )
            }
            AdminAction::Move(to) => (2, Some(to.clone())),
            AdminAction::Copy(to) => (3, Some(to.clone())),
        };

        // A dead letter from a topic returns only to the durable subscription that has failed on
        // it.
        let is_for_subscription =
            matches!(action, AdminAction::Retry) && to.as_ref().is_some_and(Destination::is_topic);
        let subscription = if is_for_subscription {
            self.failed_subscription(message)
        } else {
            None
        };
        let Some(to) = to.filter(|to| {
            if is_for_subscription {
                subscription.is_some()
            } else {
                self.is_routable(to)
            }
        }) else {
            self.admin_coverage[5] += 1;
            return self.update_admin_result(request_id, |counts| counts.without_destination += 1);
        };

        let mut transferred = message.clone();
        transferred.headers_mut().destination = Some(to);
        if matches!(action, AdminAction::Retry) {
            for name in DEAD_LETTER_PROPERTIES {
                transferred.properties_mut_unchecked().remove(name);
            }
        }

        self.admin_coverage[counter] += 1;
        if !matches!(action, AdminAction::Copy(_)) {
            let source_entry = self.entries.remove(index);
            self.stats_mut(source_entry.queue_key.destination())
                .moved_out += 1;
            return self.transfer(
                request_id,
                transferred,
                Some(Box::new(source_entry)),
                subscription,
            );
        }

        let is_rejected = self.store_is_full
            && is_stored(
                &transferred,
                &self.durable_targets_for(NO_CONNECTION, &transferred),
            );
        if is_rejected || (!self.supports_paging && !self.fits(message.size())) {
            return self.record_rejected_full(request_id);
        }

        if self.supports_paging {
            self.pending_copies.push(PendingCopy {
                request_id,
                message: transferred,
                size: message.size(),
            });
        } else {
            self.transfer(request_id, transferred, None, None);
        }
    }

    /// Applies the admin copy requests that the broker accepted in this step.
    ///
    /// With paging enabled, the model cannot predict which copies fit in memory. The outcome is
    /// therefore read from `effects`.
    pub(super) fn apply_observed_copies(&mut self, effects: &Effects) -> CheckResult {
        for PendingCopy {
            request_id,
            message,
            size,
        } in std::mem::take(&mut self.pending_copies)
        {
            let is_copied = |operation: &StoreOperation| {
                operation.enqueue_reason() == Some(EnqueueReason::Copied)
                    && operation_id(operation) == Some(id_of(&message))
            };
            let is_stored = effects
                .store
                .iter()
                .flat_map(|batch| &batch.operations)
                .any(is_copied);
            let is_done = effects.admin_results.iter().any(|(id, outcome)| {
                *id == request_id && outcome.as_ref().is_ok_and(|counts| counts.done > 0)
            });
            if is_stored || is_done {
                self.transfer(request_id, message, None, None);
                continue;
            }
            if self.memory_pinned() + size as u64 <= self.config.memory_limit {
                violation!(
                    "{} was not copied although memory is available",
                    id_of(&message)
                );
            }
            self.record_rejected_full(request_id);
        }
        Ok(())
    }

    /// Adds a moved or copied message to its target destination. A message that must be persisted
    /// becomes visible only after its store write completes.
    ///
    /// For a move, `source_entry` is the entry that was removed from the source queue. For a copy,
    /// it is `None`. With a `subscription`, the message reaches nobody else.
    fn transfer(
        &mut self,
        request_id: RequestId,
        message: Message,
        source_entry: Option<Box<Entry>>,
        subscription: Option<QueueKey>,
    ) {
        let queue = message
            .headers()
            .destination
            .clone()
            .expect("destination was set");
        let is_published = subscription.is_none();
        let durable_targets = subscription.map_or_else(
            || self.durable_targets_for(NO_CONNECTION, &message),
            |only| vec![only],
        );
        let instance = self.next_instance();
        let message = Arc::new(message);
        if is_stored(&message, &durable_targets) {
            let reason = if source_entry.is_some() {
                EnqueueReason::MovedIn
            } else {
                EnqueueReason::Copied
            };
            self.pending_enqueues.push(PendingEnqueue {
                queue,
                durable_targets,
                message,
                instance,
                origin: Origin::Transferred(request_id, reason, is_published),
                batch: None,
                resent: Vec::new(),
                source_entry,
                is_deferred: false,
            });
        } else {
            self.complete_transfer(
                request_id,
                &message,
                (instance, None),
                &durable_targets,
                is_published,
            );
        }
    }

    /// Makes a moved or copied message visible at its destination.
    pub(super) fn complete_transfer(
        &mut self,
        request_id: RequestId,
        message: &Arc<Message>,
        (instance, stored): (u64, Option<StoredId>),
        durable_targets: &[QueueKey],
        is_published: bool,
    ) {
        let to = message
            .headers()
            .destination
            .clone()
            .expect("destination was set");
        self.publish(
            &to,
            message,
            (instance, stored),
            (
                is_published.then_some(NO_CONNECTION),
                EnqueueReason::MovedIn,
            ),
            durable_targets,
        );
        self.update_admin_result(request_id, |counts| counts.done += 1);
    }

    /// Undoes a move or copy that failed because the store was full. A moved message returns to its
    /// source queue unchanged.
    pub(super) fn undo_transfer(
        &mut self,
        request_id: RequestId,
        source_entry: Option<Box<Entry>>,
    ) {
        self.record_rejected_full(request_id);
        let Some(mut source_entry) = source_entry else {
            return;
        };
        let source = source_entry.queue_key.destination().clone();
        if source.is_temporary()
            && !self
                .temporaries()
                .iter()
                .any(|existing| existing.destination == source)
        {
            return;
        }

        self.stats_mut(&source).moved_out -= 1;
        self.restored.extend(source_entry.stored);
        let exists = |key| {
            self.subscription(&key)
                .is_some_and(|it| it.is_open && it.queue_key == source_entry.queue_key)
        };
        source_entry.reserved_for = source_entry.reserved_for.filter(|key| exists(*key));
        self.entries.push(*source_entry);
        self.expire_if_due(self.entries.len() - 1);
    }

    /// Checks the responses to admin requests.
    pub(super) fn check_admin_responses(&mut self, effects: &Effects) -> CheckResult {
        for (request_id, outcome) in &effects.admin_results {
            self.requests
                .check_response(*request_id, &outcome.clone().map(|_| Confirmation::Done))?;
            let Some(index) = self
                .admin_requests
                .iter()
                .position(|(request, _)| request == request_id)
            else {
                violation!("{request_id:?} is not an admin request: {outcome:?}");
            };
            let (_, expected) = self.admin_requests.remove(index);
            if outcome.as_ref() != Ok(&expected) {
                violation!("admin request returned {outcome:?}, expected {expected:?}");
            }
        }
        Ok(())
    }

    /// Returns whether messages can be routed to `to`. The destination must exist, and a topic must
    /// also have a subscription.
    fn is_routable(&self, to: &Destination) -> bool {
        let has_subscribers = || {
            let mut open = self
                .subscriptions
                .iter()
                .filter(|subscription| subscription.is_open);
            open.any(|subscription| subscription.queue_key.destination() == to)
                || self
                    .durable_subs()
                    .iter()
                    .any(|durable_sub| durable_sub.topic == *to)
        };
        let exists = !to.is_temporary()
            || self
                .temporaries()
                .iter()
                .any(|existing| existing.destination == *to);
        exists && (!to.is_topic() || has_subscribers())
    }

    /// Returns the durable subscription that a dead letter names, if it still has the letter's
    /// topic.
    fn failed_subscription(&self, letter: &Message) -> Option<QueueKey> {
        let text = |name| letter.properties().get(name).and_then(Value::as_str);
        let (name, client_id, topic) = (
            text("dlqSubscription")?,
            text("dlqClientId")?,
            origin_of(letter)?,
        );
        let mut durable_subs = self.durable_subs().iter();
        let found = durable_subs.find(|it| {
            (&*it.name.name, &*it.name.client_id, &it.topic) == (name, client_id, &topic)
        })?;
        Some(found.queue_key()).filter(|key| !self.is_being_replaced(key))
    }

    fn record_rejected_full(&mut self, request_id: RequestId) {
        self.admin_coverage[6] += 1;
        self.update_admin_result(request_id, |counts| counts.rejected_full += 1);
    }

    fn update_admin_result(
        &mut self,
        request_id: RequestId,
        change: impl FnOnce(&mut OperationCounts),
    ) {
        if let Some((_, counts)) = self
            .admin_requests
            .iter_mut()
            .find(|(request, _)| *request == request_id)
        {
            change(counts);
        }
    }
}

/// Returns whether `action` is allowed for `entry`.
///
/// - An in-flight entry can only be copied.
/// - An entry that is quarantined or awaiting dead-lettering can only be copied or purged.
fn is_applicable(action: &AdminAction, entry: &Entry) -> bool {
    match action {
        AdminAction::Copy(_) => true,
        AdminAction::Purge => entry.holder.is_none(),
        AdminAction::PurgePart(QueuePart::Waiting) => entry.holder.is_none() && !entry.is_retry(),
        AdminAction::PurgePart(QueuePart::Retries) => entry.is_retry(),
        AdminAction::EndDelay => entry.is_queued() && entry.is_retry(),
        AdminAction::Retry | AdminAction::Move(_) => entry.is_queued(),
    }
}

/// Returns the original destination of a dead letter.
fn origin_of(message: &Message) -> Option<Destination> {
    let Some(Value::String(text)) = message.properties().get("dlqOriginalDestination") else {
        return None;
    };
    Destination::parse(text, DestinationKind::Queue).ok()
}

fn operation_id(operation: &StoreOperation) -> Option<corriere_core::MessageId> {
    match operation {
        StoreOperation::Append { message, .. } => Some(id_of(message)),
        _ => None,
    }
}
