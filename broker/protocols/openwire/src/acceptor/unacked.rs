//! Tracks a consumer's unacknowledged deliveries and maps wire message ids to delivery numbers.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, hash_map};

use corriere_activemq::dialect::Dialect;
use corriere_activemq::number_map::NumberMap;
use corriere_activemq::structures as wire;
use corriere_core::collections::reduced_capacity;
use corriere_core::provider::{Ack, AckKind, Command, Dispatch};
use corriere_core::{MessageId, SubscriptionId, TransactionId};

/// The value that a client sends in `RemoveInfo.lastDeliveredSequenceId` if it does not know which
/// message last reached the application.
pub(super) const LAST_DELIVERED_UNKNOWN: i64 = -2;

/// The unsettled deliveries of one subscription.
#[derive(Debug, Default)]
pub(super) struct UnackedDeliveries {
    deliveries: NumberMap<Entry>,
    /// Maps the `brokerSequenceId` of each delivery to its number. Most clients return that id in
    /// their acks.
    by_sequence: NumberMap<u64>,
    /// The index of message ids. It is built for the first ack that `by_sequence` cannot resolve,
    /// and is kept up to date from then on.
    by_id: OnceCell<IdIndex>,
    epoch: u32,
    /// The sequence number of the latest delivery that the client reported as passed to the
    /// application.
    last_delivered: u64,
    /// Whether tracking is off because the client never acknowledges.
    is_disabled: bool,
    /// Whether the consumer is closed. New deliveries are then ignored.
    is_closed: bool,
}

type IdIndex = HashMap<MessageId, DeliveryNumbers>;

/// The delivery numbers of all unacknowledged messages that have the same message id. There is more
/// than one only if a producer reuses an id.
#[derive(Debug)]
struct DeliveryNumbers {
    oldest: u64,
    /// The later deliveries with the same message id. Boxed because duplicates are rare, and small
    /// entries make the hash table faster.
    duplicates: Option<Box<Duplicates>>,
}

/// An index of the deliveries whose message id duplicates that of an earlier delivery. The index
/// keeps ack lookups fast even if a producer reuses an id many times.
#[derive(Debug, Default)]
struct Duplicates {
    /// Maps each delivery number to the `brokerSequenceId` that was sent to the client.
    sequences: BTreeMap<u64, i64>,
    by_sequence: BTreeMap<i64, u64>,
    /// The delivery numbers of the duplicates that have not been acknowledged in an open
    /// transaction.
    unlocked: BTreeSet<u64>,
}

#[derive(Debug)]
struct Entry {
    id: Option<MessageId>,
    /// The `brokerSequenceId` sent to the client.
    sequence: i64,
    /// The open transaction that acknowledged this delivery, if any.
    transaction: Option<TransactionId>,
    /// Whether the message was dispatched with a non-zero redelivery counter.
    is_redelivery: bool,
    /// Whether a third-party client has reported that it rolled back this delivery.
    is_rolled_back: bool,
}

impl Duplicates {
    fn add(&mut self, number: u64, entry: &Entry) {
        self.sequences.insert(number, entry.sequence);
        self.by_sequence.insert(entry.sequence, number);
        if entry.transaction.is_none() {
            self.unlocked.insert(number);
        }
    }

    fn remove(&mut self, number: u64) {
        if let Some(sequence) = self.sequences.remove(&number) {
            self.by_sequence.remove(&sequence);
        }
        self.unlocked.remove(&number);
    }

    fn take_first(&mut self) -> Option<u64> {
        let number = *self.sequences.first_key_value()?.0;
        self.remove(number);
        Some(number)
    }
}

impl UnackedDeliveries {
    /// Creates a tracker that records nothing, for a consumer that never acknowledges.
    pub(super) fn disabled() -> Self {
        Self {
            is_disabled: true,
            ..Self::default()
        }
    }

    /// Records a delivery. `sequence` must increase with every call.
    pub(super) fn record(&mut self, dispatch: &Dispatch, sequence: i64) {
        if self.is_disabled || self.is_closed {
            return;
        }
        if dispatch.epoch != self.epoch {
            // A new epoch means that the broker has recalled all undelivered prefetched messages.
            self.epoch = dispatch.epoch;
            self.remove_after(self.last_delivered);
        }

        let id = dispatch.message.headers().message_id.clone();
        let is_redelivery = dispatch.delivery_count > 1;
        let entry = Entry {
            id,
            sequence,
            transaction: None,
            is_redelivery,
            is_rolled_back: false,
        };
        if let Some(by_id) = self.by_id.get_mut() {
            index(by_id, dispatch.number, &entry);
        }
        self.by_sequence
            .insert(sequence.cast_unsigned(), dispatch.number);
        self.deliveries.insert(dispatch.number, entry);
    }

    /// Records that a third-party client has rolled back the deliveries `first..=last`, as reported
    /// by an ack of type `REDELIVERED`. Returns `true` if the caller must increment their delivery
    /// count.
    ///
    /// The broker itself increments the delivery count once when the consumer releases a message,
    /// which accounts for one rollback. This method therefore returns `true` only from a message's
    /// second rollback on this consumer onwards. An earlier rollback is known to have happened in
    /// two cases:
    /// - The client has already reported a rollback of the message.
    /// - The message was dispatched with a redelivery counter of zero, and the client does not
    ///   report the first rollback of such a message.
    pub(super) fn record_rollback(&mut self, first: u64, last: u64, dialect: Dialect) -> bool {
        let omits_first = !dialect.reports_first_rollback();
        let counts = self
            .deliveries
            .get(last)
            .is_some_and(|it| it.is_rolled_back || (omits_first && !it.is_redelivery));
        self.deliveries
            .range_mut(first..=last)
            .for_each(|(_, it)| it.is_rolled_back = true);
        counts
    }

    pub(super) fn is_rolled_back(&self, number: u64) -> bool {
        self.deliveries
            .get(number)
            .is_some_and(|it| it.is_rolled_back)
    }

    /// Converts the message id range of an ack into at most two ranges of delivery numbers. If
    /// `first` is `None`, the range starts at the oldest delivery. If only one of the two ids
    /// matches a tracked delivery, only that delivery is returned.
    ///
    /// `count` is the ack's message count, or `None` if that count is unreliable. The range can
    /// contain more than `count` messages when the client reorders messages by priority. The
    /// application has then not seen every message in the range, so only the first and last
    /// deliveries are returned, each as its own range.
    pub(super) fn ranges(
        &self,
        first: Option<&wire::MessageId>,
        last: Option<&wire::MessageId>,
        count: Option<usize>,
    ) -> [Option<(u64, u64)>; 2] {
        let Some(last) = last else {
            return [None, None];
        };
        let start = match first {
            Some(first) => self.number_of(first),
            None => self.deliveries.iter().next().map(|(number, _)| number),
        };
        let (start, end) = match (start, self.find(last, start.unwrap_or(0))) {
            (Some(start), Some(end)) => (start, end),
            // Without `first`, `start` is only a default and must not be acknowledged on its own.
            (start, end) => {
                let endpoint = end.or(start.filter(|_| first.is_some()));
                return [endpoint.map(|endpoint| (endpoint, endpoint)), None];
            }
        };
        let (lowest, highest) = (start.min(end), start.max(end));
        let is_whole = match count {
            None => start <= end,
            Some(count) => lowest == highest || self.count_unlocked(lowest, highest) <= count,
        };
        if is_whole {
            [Some((lowest, highest)), None]
        } else {
            [Some((start, start)), Some((end, end))]
        }
    }

    /// Counts the deliveries in a range, excluding those acknowledged in an open transaction.
    fn count_unlocked(&self, first: u64, last: u64) -> usize {
        let range = self.deliveries.range(first..=last);
        range
            .filter(|(_, entry)| entry.transaction.is_none())
            .count()
    }

    /// Returns the delivery number for a message id.
    pub(super) fn number_of(&self, id: &wire::MessageId) -> Option<u64> {
        self.find(id, 0)
    }

    /// Returns the delivery number for a message id.
    ///
    /// If several deliveries have the same message id, prefers the delivery whose broker sequence
    /// id matches the one in `id`. If none matches, picks the first delivery at or after number
    /// `from` that has not been acknowledged in a transaction. Falls back to the oldest delivery.
    fn find(&self, id: &wire::MessageId, from: u64) -> Option<u64> {
        if let Some(number) = self.find_exact(id) {
            return Some(number);
        }
        let DeliveryNumbers { oldest, duplicates } = self.lookup(id)?;
        let Some(duplicates) = duplicates else {
            return Some(*oldest);
        };

        let first = self.deliveries.get(*oldest);
        if first.is_some_and(|first| first.sequence == id.broker_sequence_id) {
            return Some(*oldest);
        }
        if let Some(number) = duplicates.by_sequence.get(&id.broker_sequence_id) {
            return Some(*number);
        }

        let is_free = *oldest >= from && first.is_some_and(|first| first.transaction.is_none());
        let next_free = || duplicates.unlocked.range(from..).next().copied();
        Some(if is_free {
            *oldest
        } else {
            next_free().unwrap_or(*oldest)
        })
    }

    /// Returns the number of the delivery that has both the message id and the broker sequence id
    /// of `id`.
    fn find_exact(&self, id: &wire::MessageId) -> Option<u64> {
        let number = *self
            .by_sequence
            .get(id.broker_sequence_id.cast_unsigned())?;
        let delivered = self.deliveries.get(number)?.id.as_ref()?;
        (id.to_core().ok()? == *delivered).then_some(number)
    }

    fn id_index(&self) -> &IdIndex {
        self.by_id.get_or_init(|| {
            let mut by_id = IdIndex::new();
            for (number, entry) in self.deliveries.iter() {
                index(&mut by_id, number, entry);
            }
            by_id
        })
    }

    fn lookup(&self, id: &wire::MessageId) -> Option<&DeliveryNumbers> {
        let by_id = self.id_index();
        let known = id.to_core().ok().and_then(|id| by_id.get(&id));
        known.or_else(|| {
            // A non-ActiveMQ producer id arrives as the connection id if `text_view` holds a
            // preserved id, and in version 9, which has no `text_view`.
            let producer = id.producer_id.as_ref()?;
            let sequence = u64::try_from(id.producer_sequence_id).ok()?;
            by_id.get(&MessageId::new(producer.connection_id.clone(), sequence))
        })
    }

    /// Records that all deliveries up to `number` reached the application.
    pub(super) fn mark_delivered(&mut self, number: u64) {
        self.last_delivered = self.last_delivered.max(number);
    }

    /// Removes a range of deliveries, except those acknowledged in an open transaction. Returns the
    /// number removed.
    pub(super) fn settle(&mut self, first: u64, last: u64) -> u32 {
        self.remove_where(first, last.max(first), |entry| entry.transaction.is_none())
    }

    /// Marks a range of deliveries as acknowledged in `transaction`, skipping those that already
    /// belong to a transaction.
    pub(super) fn lock(&mut self, first: u64, last: u64, transaction: &TransactionId) {
        for (number, entry) in self.deliveries.range_mut(first..=last.max(first)) {
            if entry.transaction.is_none() {
                entry.transaction = Some(transaction.clone());
                if let Some(numbers) = indexed_numbers(&mut self.by_id, entry)
                    && let Some(duplicates) = &mut numbers.duplicates
                {
                    duplicates.unlocked.remove(&number);
                }
            }
        }
    }

    /// Applies the outcome of `transaction` to a range of deliveries. A commit removes the
    /// deliveries. A rollback marks them as unacknowledged again.
    pub(super) fn end_transaction(
        &mut self,
        first: u64,
        last: u64,
        transaction: &TransactionId,
        is_committed: bool,
    ) {
        let mut settled = Vec::new();
        for (number, entry) in self.deliveries.range_mut(first..=last.max(first)) {
            if entry.transaction.as_ref() == Some(transaction) {
                entry.transaction = None;
                if is_committed {
                    settled.push(number);
                } else if let Some(numbers) = indexed_numbers(&mut self.by_id, entry)
                    && numbers.oldest != number
                    && let Some(duplicates) = &mut numbers.duplicates
                {
                    duplicates.unlocked.insert(number);
                }
            }
        }
        for number in settled {
            self.settle(number, number);
        }
    }

    /// Returns the number of the oldest delivery, skipping any that were acknowledged in an open
    /// transaction.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.deliveries
            .iter()
            .find(|(_, entry)| entry.transaction.is_none())
            .map(|(number, _)| number)
    }

    /// Marks the consumer as closed, so that no new deliveries are recorded. Discards the
    /// deliveries after `last_delivered`, and keeps the rest so that the client can still
    /// acknowledge them.
    pub(super) fn close(&mut self, last_delivered: u64) {
        self.is_closed = true;
        self.remove_after(last_delivered);
    }

    /// Returns whether the consumer is closed and all its deliveries are settled.
    pub(super) fn is_done(&self) -> bool {
        self.is_closed && self.deliveries.is_empty()
    }

    /// Returns the delivery number of the last delivery whose broker sequence id is at most
    /// `sequence`.
    pub(super) fn up_to(&self, sequence: i64) -> Option<u64> {
        self.deliveries
            .iter()
            .rfind(|(_, entry)| entry.sequence <= sequence)
            .map(|(number, _)| number)
    }

    /// Builds a command that tells the provider to set the redelivered flag on every delivery whose
    /// broker sequence id is at most `last`. If `last` is [`LAST_DELIVERED_UNKNOWN`], the command
    /// covers all deliveries. Returns `None` if no delivery qualifies.
    pub(super) fn flag_up_to(&self, subscription: SubscriptionId, last: i64) -> Option<Command> {
        let last = self.up_to(if last == LAST_DELIVERED_UNKNOWN {
            i64::MAX
        } else {
            last
        })?;
        let kind = AckKind::PossiblyDelivered;
        Some(Command::Acknowledge(Ack {
            subscription,
            first: 1,
            last,
            kind,
            transaction: None,
        }))
    }

    /// Returns the delivery number of the message whose broker sequence id equals `sequence`.
    pub(super) fn find_by_sequence(&self, sequence: i64) -> Option<u64> {
        self.by_sequence.get(sequence.cast_unsigned()).copied()
    }

    /// Returns the highest delivery number that is known to have reached the application, or 0 if
    /// there is none.
    pub(super) fn last_delivered(&self) -> u64 {
        self.last_delivered
    }

    fn remove_after(&mut self, number: u64) {
        self.remove_where(number.saturating_add(1), u64::MAX, |_| true);
    }

    /// Removes the matching deliveries in a range. Returns the number removed.
    fn remove_where(&mut self, first: u64, last: u64, is_removed: impl Fn(&Entry) -> bool) -> u32 {
        let mut count = 0;
        self.deliveries.remove_where(first..=last, |number, entry| {
            if !is_removed(entry) {
                return false;
            }
            count += 1;
            self.by_sequence.remove(entry.sequence.cast_unsigned());
            if let Some(by_id) = self.by_id.get_mut() {
                unindex(by_id, number, entry);
            }
            true
        });
        if let Some(by_id) = self.by_id.get_mut()
            && let Some(capacity) = reduced_capacity(by_id.len(), by_id.capacity())
        {
            by_id.shrink_to(capacity);
        }
        count
    }
}

/// Returns the numbers of the deliveries that have the message id of `entry`, if the index has been
/// built.
fn indexed_numbers<'a>(
    by_id: &'a mut OnceCell<IdIndex>,
    entry: &Entry,
) -> Option<&'a mut DeliveryNumbers> {
    by_id.get_mut()?.get_mut(entry.id.as_ref()?)
}

/// Adds the delivery `number` to the index of message ids. Deliveries must be added in ascending
/// order.
fn index(by_id: &mut IdIndex, number: u64, entry: &Entry) {
    let Some(id) = &entry.id else { return };
    by_id
        .entry(id.clone())
        .and_modify(|numbers| {
            numbers
                .duplicates
                .get_or_insert_default()
                .add(number, entry);
        })
        .or_insert_with(|| DeliveryNumbers {
            oldest: number,
            duplicates: None,
        });
}

/// Removes the delivery `number` from the index of message ids.
fn unindex(by_id: &mut IdIndex, number: u64, entry: &mut Entry) {
    let Some(id) = entry.id.take() else { return };
    let hash_map::Entry::Occupied(mut slot) = by_id.entry(id) else {
        return;
    };
    let DeliveryNumbers { oldest, duplicates } = slot.get_mut();
    if *oldest != number {
        if let Some(duplicates) = duplicates {
            duplicates.remove(number);
        }
    } else if let Some(next) = duplicates.as_deref_mut().and_then(Duplicates::take_first) {
        *oldest = next;
    } else {
        slot.remove();
    }
}

#[cfg(test)]
mod tests;
