//! A wait queue for sends that are blocked by flow control.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;
use std::sync::Arc;

use corriere_core::collections::LookupMap;
use corriere_core::provider::SendMessage;
use corriere_core::{Destination, Message, ProducerId, Timestamp};

use crate::machine::errors::Expected;
use crate::machine::ids::{
    ConnectionKey, NO_CONNECTION, ProducerKey, RequestId, TransactionKey, transaction_key,
};

/// The origin, arrival time and deadline of a send that has not been answered yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendRequest {
    /// A broker-wide sequence number, assigned when the send arrives. A retried send keeps its
    /// number, so that it keeps its place among the blocked sends.
    pub(crate) number: u64,
    pub(crate) id: RequestId,
    pub(crate) connection: ConnectionKey,
    pub(crate) producer: ProducerId,
    pub(crate) arrived_at: Timestamp,
    pub(crate) deadline: Timestamp,
}

impl SendRequest {
    pub(crate) fn producer_key(&self) -> ProducerKey {
        (self.connection, self.producer)
    }
}

/// The resource that a blocked send is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    /// Broker memory, or free capacity in a destination or in the sender's share of a nearly full
    /// store.
    Memory,
    Store,
}

/// Where a message comes from, as far as admission is concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A client, or the broker on its behalf.
    Producer,
    /// A session that has unsettled deliveries, and is therefore assumed to run a handler. It may
    /// overdraw.
    Handler,
    /// The last delivery of a scheduled message. It replaces its job, so it needs no further space
    /// in the store.
    Due,
    /// An import or a copy. Only the limits of the whole broker apply.
    Operator,
    /// A batch of retained messages for one new subscription. Their topics have accepted them
    /// before, so no destination's limits apply. The batch adds `store_bytes` to the store, and may
    /// overdraw if its consumer has nothing else.
    Replay { store_bytes: u64, is_awaited: bool },
}

/// The attributes of a message that decide whether it is admitted.
#[derive(Clone, Debug)]
pub(crate) struct Demand {
    pub(crate) destination: Destination,
    /// The message, on which the recipients of `destination` can depend. `None` for a replay, whose
    /// messages are loaded only once they are admitted.
    pub(crate) message: Option<Arc<Message>>,
    pub(crate) size: u64,
    pub(crate) origin: Origin,
    pub(crate) sender: ConnectionKey,
    /// The user whose shares the message may use.
    pub(crate) user: Arc<str>,
}

impl Demand {
    /// Describes a message that the broker sends itself, on behalf of `owner` if it has one.
    pub(crate) fn internal(
        destination: Destination,
        message: Arc<Message>,
        owner: Option<&str>,
        origin: Origin,
    ) -> Self {
        let (size, user) = (message.size() as u64, owner.unwrap_or_default().into());
        Self {
            destination,
            message: Some(message),
            size,
            origin,
            sender: NO_CONNECTION,
            user,
        }
    }
}

#[derive(Debug)]
pub(crate) struct BlockedSend {
    pub(crate) request: SendRequest,
    pub(crate) send: SendMessage,
    pub(crate) demand: Demand,
}

impl BlockedSend {
    pub(crate) fn transaction(&self) -> Option<TransactionKey> {
        self.send
            .transaction
            .as_ref()
            .map(|id| transaction_key(self.request.connection, id))
    }
}

/// Identifies a FIFO queue of blocked sends. Sends in the same lane are admitted in arrival order,
/// while sends in different lanes can overtake each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Lane {
    /// A lane shared by one user's producers of one destination. FIFO order prevents a stream of
    /// small messages from starving a large message.
    Destination(Destination, Arc<str>),
    /// The lane shared by all sends that are waiting for free space in the store.
    Store,
    /// A lane for the blocked sends of a single producer. They do not wait behind the sends of
    /// other producers.
    Producer(ProducerKey),
}

/// The sends that are blocked by flow control, keyed by arrival number.
///
/// Only the oldest blocked send of each producer is placed in a [`Lane`]. The producer's later
/// sends wait behind that send, even if they target other destinations, because duplicate detection
/// requires each producer's sends to stay in order.
#[derive(Debug, Default)]
pub(crate) struct BlockedSends {
    sends: BTreeMap<u64, (BlockedSend, Lane)>,
    by_producer: BTreeMap<ProducerKey, BTreeSet<u64>>,
    lanes: LookupMap<Lane, BTreeSet<u64>>,
    /// The oldest send of each lane.
    fronts: BTreeSet<u64>,
    by_destination: LookupMap<Destination, BTreeSet<u64>>,
}

impl BlockedSends {
    /// Inserts a blocked send in arrival order. A retried send keeps its original arrival number,
    /// so it is placed ahead of newer sends.
    pub(super) fn insert(&mut self, blocked: BlockedSend, lane: Lane) {
        let (number, producer) = (blocked.request.number, blocked.request.producer_key());
        self.leave_lane(producer);
        self.by_producer.entry(producer).or_default().insert(number);
        self.by_destination
            .entry(blocked.demand.destination.clone())
            .or_default()
            .insert(number);
        self.sends.insert(number, (blocked, lane));
        self.enter_lane(producer);
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<BlockedSend> {
        let producer = self.get(number)?.0.request.producer_key();
        self.leave_lane(producer);
        let (blocked, _) = self.sends.remove(&number)?;
        unindex(
            &mut self.by_destination,
            &blocked.demand.destination,
            number,
        );
        if let Some(numbers) = self.by_producer.get_mut(&producer).expected() {
            numbers.remove(&number);
            if numbers.is_empty() {
                self.by_producer.remove(&producer);
            }
        }
        self.enter_lane(producer);
        Some(blocked)
    }

    /// Returns the arrival number of a producer's oldest send.
    pub(super) fn oldest_number(&self, producer: ProducerKey) -> Option<u64> {
        self.by_producer.get(&producer)?.first().copied()
    }

    fn oldest_of(&self, producer: ProducerKey) -> Option<(u64, Lane)> {
        let number = self.oldest_number(producer)?;
        Some((number, self.get(number).expected()?.1.clone()))
    }

    fn enter_lane(&mut self, producer: ProducerKey) {
        let Some((number, lane)) = self.oldest_of(producer) else {
            return;
        };
        let numbers = self.lanes.entry(lane).or_default();
        if let Some(front) = numbers.first() {
            self.fronts.remove(front);
        }
        numbers.insert(number);
        self.fronts.extend(numbers.first());
    }

    fn leave_lane(&mut self, producer: ProducerKey) {
        let Some((number, lane)) = self.oldest_of(producer) else {
            return;
        };
        unindex(&mut self.lanes, &lane, number);
        self.fronts.remove(&number);
        if let Some(numbers) = self.lanes.get(&lane) {
            self.fronts.extend(numbers.first());
        }
    }

    pub(crate) fn get(&self, number: u64) -> Option<&(BlockedSend, Lane)> {
        self.sends.get(&number)
    }

    /// Returns the oldest send of each [`Lane`] in arrival order, starting at the arrival number
    /// `first`.
    pub(crate) fn fronts(&self, first: u64) -> impl Iterator<Item = &(BlockedSend, Lane)> {
        self.fronts
            .range(first..)
            .filter_map(|number| self.get(*number).expected())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sends.is_empty()
    }

    pub(crate) fn contains_lane(&self, lane: &Lane) -> bool {
        self.lanes.contains_key(lane)
    }

    pub(super) fn contains_producer(&self, producer: ProducerKey) -> bool {
        self.by_producer.contains_key(&producer)
    }

    /// Returns the oldest send whose arrival number is at least `first`.
    pub(crate) fn first_from(&self, first: u64) -> Option<&BlockedSend> {
        self.sends
            .range(first..)
            .next()
            .map(|(_, (blocked, _))| blocked)
    }

    pub(crate) fn oldest_to(&self, destination: &Destination) -> Option<&BlockedSend> {
        self.get(*self.by_destination.get(destination)?.first()?)
            .map(|(blocked, _)| blocked)
    }

    pub(super) fn counts(&self) -> impl Iterator<Item = (&Destination, usize)> {
        self.by_destination
            .iter()
            .map(|(destination, numbers)| (destination, numbers.len()))
    }

    pub(super) fn for_connection(&self, connection: ConnectionKey) -> impl Iterator<Item = u64> {
        let producers = (connection, ProducerId(0))..=(connection, ProducerId(u64::MAX));
        self.by_producer
            .range(producers)
            .flat_map(|(_, producer)| producer.iter().copied())
    }
}

fn unindex<K: Hash + Eq>(index: &mut LookupMap<K, BTreeSet<u64>>, key: &K, number: u64) {
    if index
        .get_mut(key)
        .expected()
        .is_some_and(|numbers| numbers.remove(&number) && numbers.is_empty())
    {
        index.remove(key);
    }
}
