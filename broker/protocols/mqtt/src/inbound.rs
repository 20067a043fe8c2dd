//! The messages that a client publishes.
//!
//! The broker stores an exactly-once message atomically with its packet id, and `PUBREC` follows
//! that write. `PUBCOMP` follows the write that frees the id. A crash can therefore neither let a
//! repetition through, nor make a new message look like one.

use std::collections::{BTreeSet, VecDeque};
use std::num::NonZeroU16;

use corriere_broker_net::driver::Cost;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::provider::{Confirmation, MAILBOX_STATE_KEY, Receipt, SendMessage};
use corriere_core::{Destination, Value};
use rmqtt_codec::types::Publish;
use rmqtt_codec::v5::{Packet, PublishAck, PublishAck2, PublishAck2Reason, PublishAckReason, QoS};

use crate::codec::Codec;
use crate::error::{Code, Error, Result};
use crate::link::{Link, Operation, StateKey};
use crate::message::Publisher;

/// The number of unanswered packets that an at-most-once message is compared with. Clients rarely
/// have more than 20.
const ORDERED_PACKETS: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Ack,
    Received,
    Complete(PublishAck2Reason),
}

#[derive(Debug)]
struct Response {
    kind: Kind,
    packet_id: NonZeroU16,
    /// The topic of a `PUBLISH`.
    topic: Option<Destination>,
    /// Why a `PUBLISH` was not submitted to the broker.
    refusal: Option<Box<Error>>,
    /// `None` until the broker has answered.
    outcome: Option<Result>,
}

#[derive(Debug)]
pub(crate) struct Inbound {
    publisher: Publisher,
    /// The packet ids of the exactly-once messages that await `PUBREL`.
    received: BTreeSet<NonZeroU16>,
    /// The responses in the order of their requests, which MQTT requires.
    responses: VecDeque<Response>,
    /// The number of the first element of `responses`.
    first_response: u64,
    /// The number of a response that took too long. No message waits for another until it has been
    /// sent.
    overdue: Option<u64>,
}

impl Inbound {
    pub(crate) fn new(publisher: Publisher) -> Self {
        Self {
            publisher,
            received: BTreeSet::new(),
            responses: VecDeque::new(),
            first_response: 0,
            overdue: None,
        }
    }

    /// Restores a packet id of the previous connection.
    pub(crate) fn resume(&mut self, packet_id: NonZeroU16) {
        self.received.insert(packet_id);
    }

    /// Returns whether `publish` needs no write, and so could overtake a message of its topic that
    /// is being stored.
    pub(crate) fn would_overtake(&mut self, publish: &Publish) -> bool {
        if publish.packet_id.is_some()
            || self.responses.is_empty()
            || self.overdue == Some(self.first_response)
        {
            return false;
        }
        let Ok(topic) = self.publisher.topic_of(publish) else {
            return false;
        };
        let mut recent = self.responses.iter().rev().take(ORDERED_PACKETS);
        recent.any(|it| it.outcome.is_none() && it.topic.as_ref() == Some(&topic))
    }

    pub(crate) fn mark_overdue(&mut self) {
        self.overdue = Some(self.first_response);
    }

    pub(crate) fn publish(&mut self, publish: &Publish, link: &mut Link) -> Result {
        let mut message = match self.publisher.decode(publish, link.upstream.now()) {
            Ok(message) => message,
            Err(error) => return self.refuse(publish, error, link),
        };
        let topic = message.headers().destination.as_ref();
        let operation = match publish.packet_id {
            None => Operation::Publish,
            Some(id) if publish.qos == QoS::AtLeastOnce => self.enqueue(Kind::Ack, id, topic),
            Some(id) => {
                let operation = self.enqueue(Kind::Received, id, topic);
                if !self.received.insert(id) {
                    respond_in_turn(operation, link);
                    return Ok(());
                }
                if link.is_durable {
                    let key = Value::Int(StateKey::Received(id).number().cast_signed());
                    message
                        .properties_mut_unchecked()
                        .set_unchecked(MAILBOX_STATE_KEY, key);
                }
                operation
            }
        };

        // MQTT 3 cannot reject a message, so a full broker slows the client instead.
        let cost = Cost {
            bytes: message.size(),
            is_async_send: true,
            has_no_timeout: true,
        };
        let receipt = link
            .upstream
            .send(message, None, Some(SendMessage::NO_TIMEOUT));
        link.driver.track(operation, receipt, cost);
        Ok(())
    }

    /// Answers a well-formed packet whose message cannot be stored as if the broker had rejected
    /// it.
    fn refuse(&mut self, publish: &Publish, error: Error, link: &mut Link) -> Result {
        let (Some(id), Code::InvalidTopic | Code::InvalidPayload) = (publish.packet_id, error.code)
        else {
            return Err(error);
        };
        let kind = if publish.qos == QoS::AtLeastOnce {
            Kind::Ack
        } else {
            Kind::Received
        };
        let operation = self.enqueue(kind, id, None);
        if let Some(response) = self.responses.back_mut() {
            response.refusal = Some(Box::new(error));
        }
        respond_in_turn(operation, link);
        Ok(())
    }

    /// Handles `PUBREL`.
    pub(crate) fn release(&mut self, id: NonZeroU16, link: &mut Link) {
        let is_known = self.received.remove(&id);
        let reason = if is_known {
            PublishAck2Reason::Success
        } else {
            PublishAck2Reason::PacketIdNotFound
        };
        let operation = self.enqueue(Kind::Complete(reason), id, None);
        if is_known && link.is_durable {
            link.put(operation, StateKey::Received(id), None, None);
        } else {
            respond_in_turn(operation, link);
        }
    }

    fn enqueue(
        &mut self,
        kind: Kind,
        packet_id: NonZeroU16,
        topic: Option<&Destination>,
    ) -> Operation {
        self.responses.push_back(Response {
            kind,
            packet_id,
            topic: topic.cloned(),
            refusal: None,
            outcome: None,
        });
        Operation::Respond(self.first_response + self.responses.len() as u64 - 1)
    }

    /// Records the outcome for the response `number`, and encodes the responses that are due. Fails
    /// if the client can learn of a failure only from the end of its connection. No later response
    /// is then sent.
    pub(crate) fn complete(&mut self, number: u64, outcome: Result, codec: &mut Codec) -> Result {
        if let Some(response) = self
            .responses
            .get_mut((number - self.first_response) as usize)
        {
            response.outcome = Some(response.refusal.take().map_or(outcome, |error| Err(*error)));
        }

        while let Some(Response {
            kind,
            packet_id,
            outcome: Some(outcome),
            ..
        }) = self.responses.front()
        {
            let (kind, packet_id) = (*kind, *packet_id);
            let mut ack = PublishAck {
                packet_id,
                ..PublishAck::default()
            };
            if let Err(error) = outcome {
                if error.is_silent || !codec.is_v5() || matches!(kind, Kind::Complete(_)) {
                    return Err(error.clone());
                }
                ack.reason_code = error.reason(PublishAckReason::UnspecifiedError);
                ack.reason_string = codec.reason_string(error);
                if kind == Kind::Received {
                    self.received.remove(&packet_id);
                }
            }
            codec.encode(match kind {
                Kind::Ack => Packet::PublishAck(ack),
                Kind::Received => Packet::PublishReceived(ack),
                Kind::Complete(reason_code) => Packet::PublishComplete(PublishAck2 {
                    packet_id,
                    reason_code,
                    ..PublishAck2::default()
                }),
            });
            self.responses.pop_front();
            self.first_response += 1;
        }
        Ok(())
    }

    pub(crate) fn has_many_waiting(&self) -> bool {
        self.responses.len() > 2 * usize::from(u16::MAX)
    }

    pub(crate) fn free_spare_memory(&mut self) {
        self.responses.shrink_to_fit();
    }
}

/// Completes a request that needs nothing from the broker.
fn respond_in_turn(operation: Operation, link: &mut Link) {
    link.driver.track(
        operation,
        Receipt::ready(Ok(Confirmation::Done)),
        Cost::default(),
    );
}
