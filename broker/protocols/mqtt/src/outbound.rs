//! The messages that a client receives.
//!
//! A delivery from the broker first *waits* for the client's receive maximum. It is then *planned*:
//! it gets its quality of service and its packet id. Finally it is encoded, and remains a *flight*
//! until the client has acknowledged it.
//!
//! For exactly-once delivery, a durable session stores the packet id before it sends `PUBLISH`, so
//! that a redelivery has the same id even after a crash. It sends `PUBREL` only after one write has
//! removed the message and marked the id as released.

use std::collections::{BTreeMap, VecDeque};
use std::num::{NonZeroU16, NonZeroU32};

use bytes::{Buf, BufMut, Bytes};
use corriere_broker_net::driver::Writer;
use corriere_broker_net::release_subscription;
use corriere_core::provider::{AcceptorCommand, AckKind, Command, Dispatch};
use corriere_core::{DiscardReason, SubscriptionId, Timestamp};
use rmqtt_codec::v5::{Packet, PublishAck2, PublishAck2Reason, QoS};

use crate::codec::Codec;
use crate::filters::Filters;
use crate::link::{Link, MAILBOX, Operation, StateKey};
use crate::message;

/// The most messages that await the client's acknowledgement, whatever its receive maximum.
pub(crate) const MAX_IN_FLIGHT: u16 = 1_000;

/// The size at which a batch of packets is written to the socket.
const BATCH_BYTES: usize = 64 * 1024;

/// The stored size of a flight, and of an element of [`StateKey::Unacknowledged`].
const FLIGHT_BYTES: usize = 18;
const UNACKNOWLEDGED_BYTES: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// An earlier connection has used the packet id, and the broker has not redelivered the message
    /// yet.
    Resumed,
    /// The packet id is being stored.
    Recording,
    Planned,
    /// Awaits `PUBACK` or `PUBREC`.
    Sent,
    /// The message is being removed from the store.
    Releasing,
    /// Awaits `PUBCOMP`.
    Released,
}

/// A packet id that is in use.
#[derive(Clone, Copy, Debug)]
struct Flight {
    stage: Stage,
    qos: QoS,
    /// The consumer and the number of the delivery. The number is 0 if this connection has not had
    /// the delivery.
    delivery: (SubscriptionId, u64),
    fingerprint: u64,
    priority: u8,
    /// The position among the session's flights, in which `PUBREL` is repeated.
    order: u64,
}

impl Flight {
    fn to_stored(self) -> Bytes {
        let mut stored: Vec<u8> = Vec::with_capacity(FLIGHT_BYTES);
        stored.put_u64(self.fingerprint);
        stored.put_u64(self.order);
        stored.put_u8(self.priority);
        stored.put_u8(u8::from(self.stage == Stage::Releasing));
        stored.into()
    }

    fn from_stored(mut stored: &[u8]) -> Option<Self> {
        if stored.len() < FLIGHT_BYTES {
            return None;
        }
        let (fingerprint, order, priority) = (stored.get_u64(), stored.get_u64(), stored.get_u8());
        let stage = if stored.get_u8() == 0 {
            Stage::Resumed
        } else {
            Stage::Released
        };
        Some(Self {
            stage,
            qos: QoS::ExactlyOnce,
            delivery: (MAILBOX, 0),
            fingerprint,
            priority,
            order,
        })
    }
}

/// How to send a delivery.
#[derive(Debug)]
struct Plan {
    qos: QoS,
    packet_id: Option<NonZeroU16>,
    is_duplicate: bool,
    is_retained: bool,
    subscription_ids: Vec<NonZeroU32>,
}

#[derive(Debug)]
pub(crate) struct Outbound {
    /// The number of the last delivery that was sent from each open consumer.
    consumers: BTreeMap<SubscriptionId, u64>,
    waiting: VecDeque<Dispatch>,
    planned: VecDeque<(Dispatch, Plan)>,
    flights: BTreeMap<NonZeroU16, Flight>,
    /// The fingerprints and packet ids of the flights in [`Stage::Resumed`], oldest first.
    resumed: Vec<(u64, NonZeroU16)>,
    receive_maximum: usize,
    last_packet_id: NonZeroU16,
    last_order: u64,
    /// Whether the mailbox has the entry [`StateKey::Unacknowledged`].
    has_stored_ids: bool,
    /// A run of deliveries whose acknowledgement has not been submitted yet.
    settled: Option<(SubscriptionId, u64, u64)>,
}

impl Outbound {
    pub(crate) fn new(receive_maximum: u16) -> Self {
        Self {
            consumers: BTreeMap::from([(MAILBOX, 0)]),
            waiting: VecDeque::new(),
            planned: VecDeque::new(),
            flights: BTreeMap::new(),
            resumed: Vec::new(),
            receive_maximum: receive_maximum.min(MAX_IN_FLIGHT).into(),
            last_packet_id: NonZeroU16::MAX,
            last_order: 0,
            has_stored_ids: false,
            settled: None,
        }
    }

    /// Restores an entry [`StateKey::Sent`].
    pub(crate) fn resume_flight(&mut self, id: NonZeroU16, stored: &[u8]) {
        if let Some(flight) = Flight::from_stored(stored) {
            self.last_order = self.last_order.max(flight.order);
            self.flights.insert(id, flight);
        }
    }

    /// Restores the entry [`StateKey::Unacknowledged`]. It can be out of date, so call this after
    /// the other flights.
    pub(crate) fn resume_unacknowledged(&mut self, mut stored: &[u8]) {
        self.has_stored_ids = true;
        while stored.len() >= UNACKNOWLEDGED_BYTES {
            let (id, fingerprint) = (stored.get_u16(), stored.get_u64());
            let (stage, qos, delivery) = (Stage::Resumed, QoS::AtLeastOnce, (MAILBOX, 0));
            if let Some(id) = NonZeroU16::new(id) {
                let flight = Flight {
                    stage,
                    qos,
                    delivery,
                    fingerprint,
                    priority: 0,
                    order: 0,
                };
                self.flights.entry(id).or_insert(flight);
            }
        }
    }

    /// Repeats `PUBREL` for the restored flights that need it, and expects the messages of the
    /// others.
    pub(crate) fn finish_resuming(&mut self, codec: &mut Codec) {
        let mut flights: Vec<_> = self.flights.iter().collect();
        flights.sort_by_key(|(_, flight)| flight.order);
        for (id, flight) in flights {
            if flight.stage == Stage::Released {
                encode_release(*id, codec);
            } else {
                self.resumed.push((flight.fingerprint, *id));
            }
        }
    }

    pub(crate) fn add_consumer(&mut self, consumer: SubscriptionId) {
        self.consumers.insert(consumer, 0);
    }

    /// Closes the consumer of a shared subscription. The client can still acknowledge what it has
    /// received, and the rest goes to the other members of the group.
    pub(crate) fn close_consumer(&mut self, subscription: SubscriptionId, link: &Link) {
        let Some(last_delivered) = self.consumers.remove(&subscription) else {
            return;
        };
        self.flush_settled(link);
        self.waiting
            .retain(|dispatch| dispatch.subscription != subscription);
        self.planned
            .retain(|(dispatch, _)| dispatch.subscription != subscription);
        self.flights
            .retain(|_, flight| flight.delivery.0 != subscription || flight.stage == Stage::Sent);
        link.upstream.submit_oneway(Command::CloseSubscription {
            subscription,
            last_delivered,
        });
    }

    pub(crate) fn receive(&mut self, batch: Vec<Dispatch>) {
        self.waiting.extend(
            batch
                .into_iter()
                .filter(|it| self.consumers.contains_key(&it.subscription)),
        );
    }

    pub(crate) fn has_unacked(&self) -> bool {
        self.flights.len() > self.resumed.len()
    }

    /// Encodes the next batch of deliveries.
    pub(crate) fn encode(
        &mut self,
        filters: &Filters,
        link: &mut Link,
        codec: &mut Codec,
        writer: &mut Writer,
    ) {
        if self.waiting.is_empty() && self.planned.is_empty() {
            return;
        }
        let (now, limit) = (link.upstream.now(), codec.output.len() + BATCH_BYTES);
        let mut written = BTreeMap::new();

        // A delivery that cannot be sent frees its packet id for the next one, so planning and
        // sending alternate.
        loop {
            while self.plan_next(filters, link, now) {}
            let Some((dispatch, plan)) = self.planned.pop_front_if(|(dispatch, plan)| {
                let flight = plan.packet_id.and_then(|id| self.flights.get(&id));
                codec.output.len() < limit
                    && flight.is_none_or(|flight| flight.stage == Stage::Planned)
                    && writer.try_reserve(dispatch.message.size())
            }) else {
                break;
            };
            if plan.packet_id.is_some() {
                written.insert(dispatch.subscription, dispatch.number);
            }
            self.send(&dispatch, plan, link, codec, now);
        }

        self.flush_settled(link);
        for (subscription, number) in written {
            link.upstream
                .submit_oneway(Command::Acceptor(AcceptorCommand::MarkWritten {
                    subscription,
                    number,
                }));
        }

        if self.waiting.is_empty() && self.planned.is_empty() {
            // A client that only receives never becomes idle for the reader.
            self.waiting.shrink_to(4);
            self.planned.shrink_to(4);
        }
    }

    /// Plans or drops the first waiting delivery. Returns `false` if there is none, or if it must
    /// go on waiting.
    fn plan_next(&mut self, filters: &Filters, link: &mut Link, now: Timestamp) -> bool {
        let Some(dispatch) = self.waiting.pop_front() else {
            return false;
        };
        let (consumer, number, message) =
            (dispatch.subscription, dispatch.number, &*dispatch.message);
        let matched = filters.find(consumer, message);
        let resumed = self.find_resumed(&dispatch);
        let qos = match (resumed, &matched) {
            // A delivery that has begun is completed, even if the message has expired or the filter
            // has gone.
            (Some((_, flight)), _) => flight.qos,
            (None, _) if message.headers().is_expired(now) => {
                link.settle(consumer, number, number, AckKind::Expired);
                return true;
            }
            (None, Some(matched)) => matched.qos.min(message::qos_of(message)),
            (None, None) => {
                if let Some(topic) = &message.headers().destination {
                    DiscardReason::NoSubscriber.record(topic, 1);
                }
                self.settle((consumer, number), link);
                return true;
            }
        };
        let mut packet_id = None;
        if let Some((id, flight)) = resumed
            && self.has_room()
        {
            self.resumed.retain(|(_, other)| *other != id);
            self.flights.insert(
                id,
                Flight {
                    stage: Stage::Planned,
                    delivery: (consumer, number),
                    ..flight
                },
            );
            packet_id = Some(id);
        } else if qos != QoS::AtMostOnce {
            if !self.has_room() {
                self.waiting.push_front(dispatch);
                return false;
            }
            packet_id = Some(self.begin_flight(&dispatch, qos, link));
        }

        let keeps_flag = matched.as_ref().is_some_and(|it| it.retain_as_published);
        let plan = Plan {
            qos,
            packet_id,
            is_duplicate: resumed.is_some()
                || (qos == QoS::AtLeastOnce && dispatch.delivery_count > 1),
            is_retained: message::is_replayed(message)
                || (keeps_flag && message::was_published_to_retain(message)),
            subscription_ids: matched.map_or_default(|it| it.ids),
        };
        self.planned.push_back((dispatch, plan));
        true
    }

    fn find_resumed(&self, dispatch: &Dispatch) -> Option<(NonZeroU16, Flight)> {
        if self.resumed.is_empty() || dispatch.subscription != MAILBOX {
            return None;
        }
        let fingerprint = message::fingerprint(&dispatch.message);
        let (_, id) = self
            .resumed
            .iter()
            .find(|(other, _)| *other == fingerprint)?;
        Some((*id, *self.flights.get(id)?))
    }

    fn has_room(&self) -> bool {
        self.flights.len() - self.resumed.len() < self.receive_maximum
            && self.flights.len() < usize::from(u16::MAX)
    }

    fn begin_flight(&mut self, dispatch: &Dispatch, qos: QoS, link: &mut Link) -> NonZeroU16 {
        let priority = dispatch.message.headers().priority.level();
        if dispatch.subscription == MAILBOX && dispatch.delivery_count == 1 {
            self.end_overtaken_flights(qos, priority, link);
        }
        let mut id = self.last_packet_id;
        loop {
            id = id.checked_add(1).unwrap_or(NonZeroU16::MIN);
            if !self.flights.contains_key(&id) {
                break;
            }
        }

        (self.last_packet_id, self.last_order) = (id, self.last_order + 1);
        let is_recorded = qos == QoS::ExactlyOnce && link.is_durable;
        let flight = Flight {
            stage: if is_recorded {
                Stage::Recording
            } else {
                Stage::Planned
            },
            qos,
            delivery: (dispatch.subscription, dispatch.number),
            fingerprint: if link.is_durable {
                message::fingerprint(&dispatch.message)
            } else {
                0
            },
            priority,
            order: self.last_order,
        };
        if is_recorded {
            link.put(
                Operation::Recorded(id),
                StateKey::Sent(id),
                Some(flight.to_stored()),
                None,
            );
        }
        self.flights.insert(id, flight);
        id
    }

    /// Ends the resumed flights whose messages would have come before a new message with `qos` and
    /// `priority`. Those messages have expired or were purged. The client may hold such a packet
    /// id, so it must see `PUBREL` before the id is used again.
    fn end_overtaken_flights(&mut self, qos: QoS, priority: u8, link: &mut Link) {
        for (fingerprint, id) in std::mem::take(&mut self.resumed) {
            let Some(flight) = self.flights.get_mut(&id) else {
                continue;
            };
            if flight.qos == QoS::AtLeastOnce {
                self.flights.remove(&id);
            } else if qos == QoS::ExactlyOnce && flight.priority >= priority {
                flight.stage = Stage::Releasing;
                link.put(
                    Operation::Released(id),
                    StateKey::Sent(id),
                    Some(flight.to_stored()),
                    None,
                );
            } else {
                self.resumed.push((fingerprint, id));
            }
        }
    }

    fn send(
        &mut self,
        dispatch: &Dispatch,
        plan: Plan,
        link: &mut Link,
        codec: &mut Codec,
        now: Timestamp,
    ) {
        let (consumer, number) = (dispatch.subscription, dispatch.number);
        let mut publish = message::encode(&dispatch.message);
        (publish.qos, publish.packet_id) = (plan.qos, plan.packet_id);
        (publish.dup, publish.retain) = (plan.is_duplicate, plan.is_retained);
        if codec.is_v5() {
            let mut properties = message::encode_properties(&dispatch.message, now);
            properties.subscription_ids = plan.subscription_ids;
            publish.properties = Some(properties);
        }

        if !codec.encode(Packet::Publish(Box::new(publish))) {
            let reason = "the message exceeds the MQTT client's maximum packet size".into();
            link.settle(consumer, number, number, AckKind::Undeliverable { reason });
            if let Some(id) = plan.packet_id {
                self.end_flight(id, None, link);
            }
            return;
        }

        self.consumers.insert(consumer, number);
        match plan.packet_id {
            Some(id) => self.set_stage(id, Stage::Sent),
            None => self.settle((consumer, number), link),
        }
    }

    fn set_stage(&mut self, id: NonZeroU16, stage: Stage) {
        if let Some(flight) = self.flights.get_mut(&id) {
            flight.stage = stage;
        }
    }

    /// Frees a packet id, and acknowledges `delivery`.
    fn end_flight(
        &mut self,
        id: NonZeroU16,
        delivery: Option<(SubscriptionId, u64)>,
        link: &mut Link,
    ) {
        let Some(flight) = self.flights.remove(&id) else {
            return;
        };
        if flight.qos == QoS::ExactlyOnce && link.is_durable {
            link.put(
                Operation::Update,
                StateKey::Sent(id),
                None,
                delivery.map(|(_, number)| number),
            );
        } else if let Some(delivery) = delivery {
            self.settle(delivery, link);
        }
    }

    /// Acknowledges a delivery at the next [`Self::flush_settled`], together with its neighbours.
    fn settle(&mut self, (consumer, number): (SubscriptionId, u64), link: &Link) {
        if let Some((run_consumer, _, last)) = &mut self.settled
            && *run_consumer == consumer
            && *last + 1 == number
        {
            *last = number;
        } else {
            self.flush_settled(link);
            self.settled = Some((consumer, number, number));
        }
    }

    pub(crate) fn flush_settled(&mut self, link: &Link) {
        if let Some((consumer, first, last)) = self.settled.take() {
            link.settle(consumer, first, last, AckKind::Individual);
        }
    }

    /// Returns the flight `id` if it has this quality of service and stage. Other acknowledgements
    /// are ignored, because a client can repeat those of its previous connection.
    fn flight(&self, id: NonZeroU16, qos: QoS, stage: Stage) -> Option<Flight> {
        self.flights
            .get(&id)
            .copied()
            .filter(|flight| flight.qos == qos && flight.stage == stage)
    }

    /// Handles `PUBACK`, or a `PUBREC` that refuses the message.
    pub(crate) fn on_final_ack(
        &mut self,
        id: NonZeroU16,
        qos: QoS,
        is_refused: bool,
        link: &mut Link,
    ) {
        let Some(flight) = self.flight(id, qos, Stage::Sent) else {
            return;
        };
        if is_refused {
            DiscardReason::Application.record("an MQTT session", 1);
        }
        self.end_flight(id, Some(flight.delivery), link);
    }

    /// Handles `PUBREC`.
    pub(crate) fn on_received(&mut self, id: NonZeroU16, link: &mut Link, codec: &mut Codec) {
        if !self.flights.contains_key(&id) {
            // The client keeps the packet id until it is released.
            let reason_code = PublishAck2Reason::PacketIdNotFound;
            codec.encode(Packet::PublishRelease(PublishAck2 {
                packet_id: id,
                reason_code,
                ..PublishAck2::default()
            }));
            return;
        }
        if self.flight(id, QoS::ExactlyOnce, Stage::Released).is_some() {
            return encode_release(id, codec);
        }
        let Some(flight) = self.flight(id, QoS::ExactlyOnce, Stage::Sent) else {
            return;
        };
        if !link.is_durable {
            self.settle(flight.delivery, link);
            return self.on_released(id, codec);
        }

        self.last_order += 1;
        let flight = Flight {
            stage: Stage::Releasing,
            order: self.last_order,
            ..flight
        };
        self.flights.insert(id, flight);
        link.put(
            Operation::Released(id),
            StateKey::Sent(id),
            Some(flight.to_stored()),
            Some(flight.delivery.1),
        );
    }

    /// Handles `PUBCOMP`.
    pub(crate) fn on_complete(&mut self, id: NonZeroU16, link: &mut Link) {
        if self.flight(id, QoS::ExactlyOnce, Stage::Released).is_some() {
            self.end_flight(id, None, link);
        }
    }

    /// Continues after [`Operation::Recorded`].
    pub(crate) fn on_recorded(&mut self, id: NonZeroU16) {
        self.set_stage(id, Stage::Planned);
    }

    /// Continues after [`Operation::Released`].
    pub(crate) fn on_released(&mut self, id: NonZeroU16, codec: &mut Codec) {
        self.set_stage(id, Stage::Released);
        encode_release(id, codec);
    }

    /// Returns the unacknowledged messages to the broker. Devices lose their connections routinely,
    /// so this does not count as a failed delivery.
    pub(crate) fn close(&mut self, link: &mut Link) {
        self.flush_settled(link);
        let mut ids: Vec<u8> = Vec::new();
        for (id, flight) in &self.flights {
            if flight.qos == QoS::AtLeastOnce && flight.delivery.0 == MAILBOX {
                ids.put_u16(id.get());
                ids.put_u64(flight.fingerprint);
            }
        }

        if link.is_durable && !ids.is_empty() {
            link.put(
                Operation::Update,
                StateKey::Unacknowledged,
                Some(ids.into()),
                None,
            );
        } else if self.has_stored_ids {
            link.put(Operation::Update, StateKey::Unacknowledged, None, None);
        }

        (self.waiting, self.planned) = (VecDeque::new(), VecDeque::new());
        for (consumer, last) in std::mem::take(&mut self.consumers) {
            let seen = (last > 0).then_some((1, last));
            drop(release_subscription(
                link.upstream.connection(),
                consumer,
                seen,
            ));
        }
    }
}

fn encode_release(packet_id: NonZeroU16, codec: &mut Codec) {
    codec.encode(Packet::PublishRelease(PublishAck2 {
        packet_id,
        ..PublishAck2::default()
    }));
}
