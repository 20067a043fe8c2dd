//! What the clients may expect of each message, given the responses and deliveries that they have
//! seen.

use std::collections::BTreeMap;

use corriere_broker_simulation::CrashMode;
use corriere_core::{DeliveryMode, Destination, Message, MessageId};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Neither its send nor the commit of its transaction has been requested.
    Uncommitted,
    /// An unconfirmed request adds or removes it.
    Unknown,
    Present,
    Gone,
}

#[derive(Debug)]
struct Record {
    producer: u64,
    is_persistent: bool,
    state: State,
    deliveries: u32,
}

/// The effect of a send, an acknowledgement or a commit.
#[derive(Default)]
pub(super) struct Change {
    sends: Vec<u64>,
    /// The acknowledged messages, each with its number of deliveries at that time.
    acks: Vec<(u64, u32)>,
    is_transaction: bool,
}

/// Knows a message by its sequence number, which starts at 1 and is unique among all producers.
#[derive(Default)]
pub(super) struct Ledger {
    records: Vec<Record>,
    /// The latest message of each producer and delivery mode that the worker (`true`) or the
    /// bystander has received.
    latest: BTreeMap<(bool, u64, bool), u64>,
    /// The messages whose confirmed acknowledgement a power failure may undo.
    unsynced: Vec<u64>,
    /// The transactions whose commit was interrupted by a crash.
    interrupted: Vec<Change>,
}

impl Ledger {
    fn get(&self, number: u64) -> &Record {
        &self.records[number as usize - 1]
    }

    fn get_mut(&mut self, number: u64) -> &mut Record {
        &mut self.records[number as usize - 1]
    }

    fn advance(&mut self, number: u64, from: State, to: State) {
        let record = self.get_mut(number);
        if record.state == from {
            record.state = to;
        }
    }

    pub(super) fn create(
        &mut self,
        to: &Destination,
        producer: u64,
        is_persistent: bool,
    ) -> (u64, Message) {
        self.records.push(Record {
            producer,
            is_persistent,
            state: State::Uncommitted,
            deliveries: 0,
        });
        let (sequence, mut message) = (self.records.len() as u64, Message::from_text("m"));
        let headers = message.headers_mut();
        headers.destination = Some(to.clone());
        headers.message_id = Some(MessageId::new(
            format!("ID:producer-{producer}").into(),
            sequence,
        ));
        headers.delivery_mode = if is_persistent {
            DeliveryMode::Persistent
        } else {
            DeliveryMode::NonPersistent
        };
        (sequence, message)
    }

    pub(super) fn change(&self, sends: Vec<u64>, acks: &[u64], is_transaction: bool) -> Change {
        let acks = acks
            .iter()
            .map(|&number| (number, self.get(number).deliveries))
            .collect();
        Change {
            sends,
            acks,
            is_transaction,
        }
    }

    /// Returns whether `change` includes a persistent message.
    pub(super) fn is_persistent(&self, change: &Change) -> bool {
        let mut numbers = change
            .sends
            .iter()
            .chain(change.acks.iter().map(|(number, _)| number));
        numbers.any(|&number| self.get(number).is_persistent)
    }

    /// Records that a client has requested `change`.
    pub(super) fn begin(&mut self, change: &Change) {
        for &number in &change.sends {
            self.advance(number, State::Uncommitted, State::Unknown);
        }
        for &(number, _) in &change.acks {
            self.advance(number, State::Present, State::Unknown);
        }
    }

    pub(super) fn confirm(&mut self, change: &Change) {
        for &number in &change.sends {
            // A consumer can be faster than the response.
            if self.get(number).deliveries == 0 {
                self.advance(number, State::Unknown, State::Present);
            }
        }
        for &(number, deliveries) in &change.acks {
            let record = self.get_mut(number);
            assert_eq!(
                record.deliveries, deliveries,
                "acknowledged message {number} was delivered again"
            );
            record.state = State::Gone;
            if !change.is_transaction {
                self.unsynced.push(number);
            }
        }
    }

    /// Checks a delivery, and returns the number of its message.
    pub(super) fn deliver(&mut self, message: &Message, is_worker: bool) -> u64 {
        let number = message.headers().message_id.as_ref().unwrap().sequence;
        let record = self.get_mut(number);
        assert!(
            matches!(record.state, State::Present | State::Unknown),
            "{number} was delivered: {record:?}"
        );
        record.state = State::Present;
        record.deliveries += 1;
        let stream = (is_worker, record.producer, record.is_persistent);
        // The bystander may have received newer messages while the worker held this one.
        if is_worker || record.deliveries == 1 {
            let previous = self.latest.insert(stream, number);
            assert!(
                previous < Some(number),
                "{number} was delivered after {previous:?}"
            );
        }
        number
    }

    /// Allows the worker to receive its messages again.
    pub(super) fn restart_worker_order(&mut self) {
        self.latest.retain(|(is_worker, ..), _| !is_worker);
    }

    pub(super) fn forget_unsynced(&mut self) {
        self.unsynced.clear();
    }

    pub(super) fn crash(&mut self, unconfirmed: impl Iterator<Item = Change>, mode: CrashMode) {
        self.interrupted
            .extend(unconfirmed.filter(|change| change.is_transaction));
        if mode != CrashMode::Process {
            for number in std::mem::take(&mut self.unsynced) {
                self.advance(number, State::Gone, State::Unknown);
            }
        }
        for record in self
            .records
            .iter_mut()
            .filter(|record| !record.is_persistent)
        {
            record.state = State::Gone;
        }
    }

    /// Checks that `received`, which is everything that the broker holds, lacks no message and
    /// contains no part of a transaction without the rest.
    pub(super) fn audit(&mut self, received: &[u64]) {
        let mut is_received = vec![false; self.records.len()];
        for &number in received {
            is_received[number as usize - 1] = true;
        }
        for (index, record) in self.records.iter_mut().enumerate() {
            if !is_received[index] {
                assert!(
                    record.state != State::Present,
                    "{} is lost: {record:?}",
                    index + 1
                );
                record.state = State::Gone;
            }
        }

        for change in std::mem::take(&mut self.interrupted) {
            let sends = change
                .sends
                .iter()
                .map(|&number| (number, self.get(number).deliveries > 0));
            let acks = change
                .acks
                .iter()
                .map(|&(number, count)| (number, self.get(number).deliveries == count));
            let (done, undone): (Vec<_>, Vec<_>) = sends
                .chain(acks)
                .filter(|(number, _)| self.get(*number).is_persistent)
                .partition(|it| it.1);
            assert!(
                done.is_empty() || undone.is_empty(),
                "a commit took effect for {} messages, but not for {}",
                done.len(),
                undone.len()
            );
        }
    }
}
