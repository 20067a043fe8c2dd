//! Records which messages are being processed by consumers, so that recovery can increment the
//! delivery counts of those messages after a crash.
//!
//! Each consumer has an *attempt slot*: a small record in the store that identifies the last
//! redelivered message passed to the application. For performance, first deliveries are not
//! recorded. If a crash interrupts a first delivery, recovery flags the message as redelivered, so
//! its next delivery is recorded.
//!
//! A slot is not cleared on a normal acknowledgement, because recovery ignores slots that refer to
//! removed messages. A slot is cleared only when recovery would otherwise increment a delivery
//! count by mistake:
//!
//! - The message is requeued with its delivery count unchanged.
//! - A prepared transaction acknowledges the message.
//!
//! A crash may also be caused by an earlier message that is still unacknowledged. Each consumer
//! therefore has a second slot, which records its oldest unacknowledged message.
//!
//! The second slot is written only if the latest message already has a failed delivery. The latest
//! message's delivery count therefore starts to rise first. If that message is causing the crashes,
//! it reaches the redelivery limit before the older message does.

use std::collections::BTreeSet;

use corriere_broker_store::{Attempt, AttemptSlot};
use corriere_core::TransactionId;
use corriere_core::collections::LookupMap;

use super::clients::{Consumer, Unacked};
use super::destinations::Destinations;
use super::ids::{ConsumerKey, EntryKey};
use super::io::SlotUpdate;

#[derive(Debug, Default)]
pub(crate) struct AttemptTracker {
    /// The two attempt slots (see the module docs) of each consumer. One records its latest
    /// delivery, and the other its oldest unacknowledged delivery.
    slots: LookupMap<ConsumerKey, [Slot; 2]>,
    /// The consumers whose attempt slots may be out of date. Their slots are updated at the end of
    /// the current state machine step.
    dirty: Vec<ConsumerKey>,
    writer: SlotWriter,
}

#[derive(Debug, Default)]
struct Slot {
    /// The slot's index in the store, or `None` until the slot is first used.
    index: Option<AttemptSlot>,
    value: Option<SlotValue>,
}

#[derive(Clone, Copy, Debug)]
struct SlotValue {
    number: u64,
    at: EntryKey,
    attempt: Attempt,
}

/// Allocates the store slots that record delivery attempts. Collects the slot updates made during
/// the current state machine step.
#[derive(Debug, Default)]
struct SlotWriter {
    free: BTreeSet<AttemptSlot>,
    allocated: u32,
    updates: Vec<SlotUpdate>,
    /// The consumer of each update.
    waiting: Vec<ConsumerKey>,
}

impl AttemptTracker {
    pub(crate) fn mark_dirty(&mut self, key: ConsumerKey) {
        if self.dirty.last() != Some(&key) {
            self.dirty.push(key);
        }
    }

    pub(crate) fn pop_dirty(&mut self) -> Option<ConsumerKey> {
        self.dirty.pop()
    }

    /// Updates the store records (attempt slots) that identify the redelivered messages that
    /// `consumer` is currently processing.
    pub(crate) fn refresh(
        &mut self,
        consumer: &Consumer,
        destinations: &Destinations,
        is_in_doubt: impl Fn(&TransactionId) -> bool,
    ) {
        let latest = slot_value(consumer.latest_delivered(), destinations, &is_in_doubt);
        if latest.is_none() && !self.slots.contains_key(&consumer.key()) {
            return;
        }
        let slots = self.slots.entry(consumer.key()).or_default();
        let oldest = latest
            .filter(|latest| latest.attempt.delivery > 1)
            .and_then(|latest| {
                slot_value(consumer.oldest_delivered(), destinations, &is_in_doubt)
                    .filter(|it| it.number != latest.number)
            });
        for (slot, value) in slots.iter_mut().zip([latest, oldest]) {
            match value {
                Some(new) if slot.value.is_some_and(|old| old.attempt == new.attempt) => {}
                Some(_) => self.writer.write(consumer, slot, value),
                None => self
                    .writer
                    .clear_if_overcounting(slot, consumer, destinations),
            }
        }
    }

    /// Clears the store's record that `consumer` is processing the message `at`, so that crash
    /// recovery does not increment that message's delivery count.
    pub(crate) fn clear(&mut self, consumer: &Consumer, at: EntryKey) {
        for slot in self.slots.get_mut(&consumer.key()).into_iter().flatten() {
            if slot.value.is_some_and(|value| value.at == at) {
                self.writer.write(consumer, slot, None);
            }
        }
    }

    /// Frees the store slots that recorded a removed consumer's delivery attempts, so that other
    /// consumers can reuse them.
    pub(crate) fn release(&mut self, consumer: &Consumer, destinations: &Destinations) {
        for mut slot in self.slots.remove(&consumer.key()).into_iter().flatten() {
            self.writer
                .clear_if_overcounting(&mut slot, consumer, destinations);
            self.writer.free.extend(slot.index);
        }
    }

    pub(crate) fn take_updates(&mut self) -> Vec<SlotUpdate> {
        std::mem::take(&mut self.writer.updates)
    }

    pub(crate) fn take_waiting(&mut self) -> impl Iterator<Item = ConsumerKey> {
        self.writer.waiting.drain(..)
    }
}

impl SlotWriter {
    fn index_of(&mut self, slot: &mut Slot) -> AttemptSlot {
        *slot.index.get_or_insert_with(|| {
            self.free.pop_first().unwrap_or_else(|| {
                self.allocated += 1;
                AttemptSlot(self.allocated - 1)
            })
        })
    }

    fn write(&mut self, consumer: &Consumer, slot: &mut Slot, value: Option<SlotValue>) {
        slot.value = value;
        let update = SlotUpdate {
            slot: self.index_of(slot),
            attempt: value.map(|value| value.attempt),
        };
        self.updates.push(update);
        self.waiting.push(consumer.key());
    }

    /// Clears `slot` if its message was requeued with an unchanged delivery count. If the slot were
    /// left as it is, crash recovery would find the message there and wrongly increment the count.
    fn clear_if_overcounting(
        &mut self,
        slot: &mut Slot,
        consumer: &Consumer,
        destinations: &Destinations,
    ) {
        if let Some(SlotValue {
            number,
            at,
            attempt,
        }) = slot.value
            && !consumer.is_unacked(number)
            && let Some(entry) = destinations
                .backlog(at.queue)
                .and_then(|it| it.find(at.position, attempt.stored))
            && entry.failed_deliveries() < attempt.delivery
        {
            self.write(consumer, slot, None);
        }
    }
}

/// Returns the value that records `delivery` in its consumer's attempt slot (see the module docs).
/// Returns `None` if this is the message's first delivery, which is not recorded.
///
/// Also returns `None` if the message was acknowledged in an in-doubt XA transaction. Recording
/// such a delivery could increment its delivery count twice: once during crash recovery and again
/// on rollback.
fn slot_value(
    delivery: Option<(u64, &Unacked)>,
    destinations: &Destinations,
    is_in_doubt: impl Fn(&TransactionId) -> bool,
) -> Option<SlotValue> {
    let (number, unacked) =
        delivery.filter(|(_, it)| !it.transaction.as_deref().is_some_and(is_in_doubt))?;
    let at = unacked.at;
    let entry = destinations
        .queue(at.queue)?
        .stored_entry(at.position)
        .filter(|entry| entry.delivery_count() > 1)?;
    Some(SlotValue {
        number,
        at,
        attempt: entry.attempt(),
    })
}
