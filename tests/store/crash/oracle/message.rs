//! The oracle's record of one message.

use std::sync::Arc;

use corriere_broker::machine::RequestId;
use corriere_core::{Destination, Message, Timestamp};

use super::location_set::LocationSet;
use super::{
    CheckResult, Guarantees, Outcome, Responses, SnapshotMessage, TransactionKey, Violation,
};

/// Where a message is in its life cycle, such as queued, dead-lettered or consumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    NotEnqueued,
    /// In the queue that it was sent to.
    Queue,
    /// In a prepared transaction.
    Prepared,
    Dlq,
    /// Acknowledged and removed.
    Consumed,
}

/// An event in the life of a message, as seen by clients.
#[derive(Clone, Debug)]
pub(super) enum Event {
    Sent {
        request_id: RequestId,
    },
    SentIn(TransactionKey),
    /// The broker dispatched the message to a consumer, from either its original queue or its DLQ.
    Dispatched(Location),
    Settled {
        request_id: RequestId,
        step: u64,
    },
    SettledIn(TransactionKey),
    /// Rejected as poison by a consumer.
    Poisoned {
        request_id: RequestId,
    },
}

/// The oracle's record of a sent message and of what has happened to it since the last restart.
#[derive(Clone, Debug)]
pub(crate) struct MessageRecord {
    pub(crate) message: Arc<Message>,
    /// The destination that the message was sent to.
    pub(crate) queue: Destination,
    pub(crate) dlq: Destination,
    /// Where the message was found after the last restart.
    pub(super) base: Location,
    pub(super) events: Vec<Event>,
    pub(super) counts: Deliveries,
    pub(super) dlq_counts: Deliveries,
    /// The failure cause that the test observed on the dead-lettered message, if any.
    pub(super) cause: Option<Arc<str>>,
}

/// The delivery counts of a message in one queue.
#[derive(Clone, Debug, Default)]
pub(super) struct Deliveries {
    pub(super) delivered: u32,
    /// The failed deliveries that were reported to the broker, as `(step, count)`. `step` is the
    /// state machine step that handled the report, and `count` is the message's failure count after
    /// that step.
    pub(super) recorded: Vec<(u64, u32)>,
    /// The number of failed deliveries that are known to be persisted. After recovery, the
    /// message's failure count must be at least this value.
    pub(super) floor: u32,
    /// Whether a client or the last recovery set the message's redelivered flag without
    /// incrementing its failure count.
    pub(super) is_flagged: bool,
    /// Whether recovery must flag the message as redelivered, because an application held it when
    /// the broker process was killed.
    pub(super) must_be_flagged: bool,
}

impl Deliveries {
    /// Returns the highest delivery count with which the message may be dispatched.
    pub(super) fn max_count(&self) -> u32 {
        self.delivered.max(self.is_flagged.into()) + 1
    }

    /// Returns the minimum failure count of the message after a delivery with delivery count
    /// `count` has failed.
    pub(super) fn failures_after(&self, count: u32) -> u32 {
        count - u32::from(self.is_flagged && count == 2)
    }

    /// Checks that recovery flagged the message as redelivered if an application had received it
    /// before the crash.
    pub(super) fn check_flag(&self, found: &SnapshotMessage) -> CheckResult {
        if self.must_be_flagged && found.failed == 0 && !found.is_flagged {
            return Err(Violation(format!(
                "{found:?} was seen before the crash but is not flagged"
            )));
        }
        Ok(())
    }

    /// Updates the expected state to match the recovered message `found`, so that later checks
    /// start from the recovered state.
    pub(super) fn adopt(&mut self, found: &SnapshotMessage) {
        (self.floor, self.is_flagged, self.must_be_flagged) =
            (found.failed, found.is_flagged, false);
    }

    /// Returns the lowest failure count that the broker may recover for the message. `survives`
    /// tells whether the writes of a given state machine step are guaranteed to survive the crash.
    pub(super) fn min_failures(&self, survives: impl Fn(u64) -> bool) -> u32 {
        let recorded = self
            .recorded
            .iter()
            .filter(|(step, _)| survives(*step))
            .map(|(_, failed)| *failed);
        recorded.max().unwrap_or_default().max(self.floor)
    }
}

impl MessageRecord {
    pub(super) fn new(message: Arc<Message>, queue: Destination, dlq: Destination) -> Self {
        Self {
            message,
            queue,
            dlq,
            base: Location::NotEnqueued,
            events: Vec::new(),
            counts: Deliveries::default(),
            dlq_counts: Deliveries::default(),
            cause: None,
        }
    }

    pub(crate) fn is_persistent(&self) -> bool {
        self.message.headers().is_persistent()
    }

    pub(super) fn deliveries(&mut self, location: Location) -> &mut Deliveries {
        if location == Location::Dlq {
            &mut self.dlq_counts
        } else {
            &mut self.counts
        }
    }

    /// Returns the locations where the message may be after a crash, given each transaction's
    /// `outcome`.
    pub(super) fn possible_locations(
        &self,
        now: Timestamp,
        max_redeliveries: Option<u32>,
        responses: &Responses,
        guarantees: &Guarantees,
        outcome: impl Fn(&TransactionKey) -> Outcome,
    ) -> LocationSet {
        let mut locations = LocationSet::only(self.base);
        for event in &self.events {
            locations = match event {
                Event::Sent { request_id } => locations.after_move(
                    Location::NotEnqueued,
                    Location::Queue,
                    responses.took_effect(*request_id),
                ),
                Event::SentIn(name) => LocationSet::only(match outcome(name) {
                    Outcome::Committed => Location::Queue,
                    Outcome::Prepared => Location::Prepared,
                    Outcome::RolledBack => Location::NotEnqueued,
                }),
                Event::Dispatched(location) => LocationSet::only(*location),
                Event::Settled { request_id, step } => {
                    let is_certain = guarantees.survives(*step)
                        || (guarantees.writes_survive() && responses.is_confirmed(*request_id));
                    let certain = if is_certain { Some(true) } else { None };
                    locations
                        .after_move(Location::Queue, Location::Consumed, certain)
                        .after_move(Location::Dlq, Location::Consumed, certain)
                }
                Event::SettledIn(name) if outcome(name) == Outcome::Committed => locations
                    .after_move(Location::Queue, Location::Consumed, Some(true))
                    .after_move(Location::Dlq, Location::Consumed, Some(true)),
                Event::SettledIn(_) => locations,
                Event::Poisoned { request_id } => {
                    let certain = if responses.is_confirmed(*request_id) {
                        Some(true)
                    } else {
                        None
                    };
                    locations.after_move(Location::Queue, Location::Dlq, certain)
                }
            };
        }

        if self.may_be_dead_lettered(now, max_redeliveries) {
            locations.after_move(Location::Queue, Location::Dlq, None)
        } else {
            locations
        }
    }

    /// Returns whether the message may have expired or exhausted its redeliveries.
    fn may_be_dead_lettered(&self, now: Timestamp, max_redeliveries: Option<u32>) -> bool {
        self.message.headers().is_expired(now)
            || max_redeliveries
                .is_some_and(|max_redeliveries| self.counts.delivered > max_redeliveries)
    }

    /// Returns the transactions that sent or acknowledged the message.
    pub(super) fn transactions(&self) -> impl Iterator<Item = &TransactionKey> {
        self.events.iter().filter_map(|event| match event {
            Event::SentIn(name) | Event::SettledIn(name) => Some(name),
            _ => None,
        })
    }
}
