//! Translates a connected client's packets into provider SPI commands.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use corriere_broker_net::driver::{Outcome, Writer};
use corriere_core::provider::{Event, MailboxCommand, MailboxContents, MailboxFilter, Receipt};
use corriere_core::{Destination, DiscardReason};
use rmqtt_codec::v5::{
    Disconnect, DisconnectReasonCode, Packet, QoS, RetainHandling, Subscribe, SubscribeAck,
    SubscribeAckReason, SubscriptionOptions, Unsubscribe, UnsubscribeAck, UnsubscribeAckReason,
};

use crate::codec::Codec;
use crate::error::{Code, Error, Result};
use crate::filters::{Filters, Options};
use crate::inbound::Inbound;
use crate::link::{Link, MAILBOX, Operation, StateKey};
use crate::outbound::Outbound;
use crate::topic;

/// The prefetch of a shared subscription. It is small, so that a slow member holds back little from
/// the others.
const GROUP_PREFETCH: u16 = 32;

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) link: Link,
    pub(crate) filters: Filters,
    pub(crate) inbound: Inbound,
    pub(crate) outbound: Outbound,
    pub(crate) receive_maximum: u16,
    /// Whether `CONNECT` had a session expiry interval, which `DISCONNECT` may change only then.
    pub(crate) has_expiry: bool,
}

impl Session {
    /// Restores a resumed session. A subscription that the broker refuses now is removed.
    pub(crate) async fn resume(&mut self, contents: MailboxContents) -> Result {
        for (key, value) in &contents.state {
            match StateKey::from_number(*key) {
                Some(StateKey::Received(id)) => self.inbound.resume(id),
                Some(StateKey::Sent(id)) => self.outbound.resume_flight(id, value),
                Some(StateKey::Unacknowledged) => self.outbound.resume_unacknowledged(value),
                None => {}
            }
        }

        let mut requests = Vec::new();
        for filter in contents.filters {
            requests.push((
                self.bind(filter.clone(), RetainHandling::NoAtSubscribe),
                filter,
            ));
        }

        for (receipt, filter) in requests {
            let Err(error) = receipt.await.map_err(Error::from) else {
                continue;
            };
            if !matches!(error.code, Code::NotAuthorized | Code::InvalidTopic) {
                return Err(error);
            }
            tracing::warn!(%error, "removing a subscription from a resumed MQTT session");
            self.unbind(filter.topic, filter.group).1.await?;
        }
        Ok(())
    }

    /// Handles any packet except `SUBSCRIBE`, `UNSUBSCRIBE` and `DISCONNECT`.
    pub(crate) fn handle(&mut self, packet: Packet, codec: &mut Codec) -> Result {
        let Self {
            link,
            inbound,
            outbound,
            ..
        } = self;
        match packet {
            Packet::Publish(publish) => inbound.publish(&publish, link)?,
            Packet::PublishRelease(release) => inbound.release(release.packet_id, link),
            Packet::PublishAck(ack) => {
                outbound.on_final_ack(
                    ack.packet_id,
                    QoS::AtLeastOnce,
                    is_failure(ack.reason_code),
                    link,
                );
            }
            Packet::PublishReceived(ack) if is_failure(ack.reason_code) => {
                outbound.on_final_ack(ack.packet_id, QoS::ExactlyOnce, true, link);
            }
            Packet::PublishReceived(ack) => outbound.on_received(ack.packet_id, link, codec),
            Packet::PublishComplete(ack) => outbound.on_complete(ack.packet_id, link),
            Packet::PingRequest => _ = codec.encode(Packet::PingResponse),
            _ => {
                return Err(Error::new(
                    Code::ProtocolError,
                    "a connected client may not send this packet",
                ));
            }
        }

        if inbound.has_many_waiting() {
            return Err(Error::new(
                Code::ProtocolError,
                "more packets await a response than there are ids",
            ));
        }
        Ok(())
    }

    /// Adds the subscriptions and waits for the broker, so that `SUBACK` precedes their first
    /// message.
    pub(crate) async fn subscribe(&mut self, packet: Subscribe, codec: &mut Codec) -> Result {
        let mut requests = Vec::new();
        for (text, options) in &packet.topic_filters {
            requests.push(match to_filter(text, *options, packet.id) {
                Ok(filter) => Ok((self.bind(filter.clone(), options.retain_handling), filter)),
                Err(error) if error.code == Code::ProtocolError => return Err(error),
                Err(error) => Err(error),
            });
        }

        let packet_id = packet.packet_id;
        let mut ack = SubscribeAck {
            packet_id,
            properties: Vec::new(),
            reason_string: None,
            status: Vec::new(),
        };
        for request in requests {
            let granted = match request {
                Ok((receipt, filter)) => self.finish_binding(receipt, filter).await,
                Err(error) => Err(error),
            };
            ack.status.push(match granted {
                Ok(QoS::AtMostOnce) => SubscribeAckReason::GrantedQos0,
                Ok(QoS::AtLeastOnce) => SubscribeAckReason::GrantedQos1,
                Ok(QoS::ExactlyOnce) => SubscribeAckReason::GrantedQos2,
                Err(error) if error.is_silent => return Err(error),
                Err(error) => {
                    tracing::debug!(%error, "MQTT subscription rejected");
                    ack.reason_string = codec.reason_string(&error);
                    if error.code == Code::InvalidTopic {
                        SubscribeAckReason::TopicFilterInvalid
                    } else {
                        error.reason(SubscribeAckReason::UnspecifiedError)
                    }
                }
            });
        }
        codec.encode(Packet::SubscribeAck(ack));
        Ok(())
    }

    fn bind(&mut self, filter: MailboxFilter, handling: RetainHandling) -> Receipt {
        let added = self.filters.insert(
            &filter.topic,
            filter.group.as_ref(),
            Options::from_bits(filter.options),
        );
        let mut consumer = None;
        if let Some(added) = added
            && added != MAILBOX
        {
            self.outbound.add_consumer(added);
            consumer = Some((added, u32::from(self.receive_maximum.min(GROUP_PREFETCH))));
        }

        let replays_retained = match handling {
            RetainHandling::AtSubscribe => filter.group.is_none(),
            RetainHandling::AtSubscribeNew => added == Some(MAILBOX),
            RetainHandling::NoAtSubscribe => false,
        };
        self.link.submit(MailboxCommand::Bind {
            filter,
            replays_retained,
            consumer,
        })
    }

    /// Returns the granted quality of service. A subscription that has failed is removed, even if
    /// it existed before.
    async fn finish_binding(&mut self, receipt: Receipt, filter: MailboxFilter) -> Result<QoS> {
        if let Err(error) = receipt.await {
            self.unbind(filter.topic, filter.group).1.await?;
            return Err(error.into());
        }
        Ok(Options::from_bits(filter.options).qos)
    }

    /// Also returns whether the subscription existed.
    fn unbind(&mut self, topic: Destination, group: Option<Arc<str>>) -> (bool, Receipt) {
        let removed = self.filters.remove(&topic, group.as_ref());
        if let Some(consumer) = removed
            && consumer != MAILBOX
        {
            self.outbound.close_consumer(consumer, &self.link);
        }
        (
            removed.is_some(),
            self.link.submit(MailboxCommand::Unbind { topic, group }),
        )
    }

    pub(crate) async fn unsubscribe(&mut self, packet: Unsubscribe, codec: &mut Codec) -> Result {
        let (mut status, mut receipts) = (Vec::new(), Vec::new());
        for text in packet.topic_filters {
            let Ok((topic, group)) = topic::parse_filter(&text) else {
                status.push(UnsubscribeAckReason::TopicFilterInvalid);
                continue;
            };
            self.filters.drop_leftovers();
            let (existed, receipt) = self.unbind(topic, group);
            status.push(if existed {
                UnsubscribeAckReason::Success
            } else {
                UnsubscribeAckReason::NoSubscriptionExisted
            });
            receipts.push(receipt);
        }

        for receipt in receipts {
            receipt.await?;
        }
        let ack = UnsubscribeAck {
            packet_id: packet.packet_id,
            properties: Vec::new(),
            reason_string: None,
            status,
        };
        codec.encode(Packet::UnsubscribeAck(ack));
        Ok(())
    }

    pub(crate) fn disconnect(&mut self, packet: &Disconnect) -> Result {
        if !self.has_expiry
            && packet
                .session_expiry_interval_secs
                .is_some_and(|seconds| seconds > 0)
        {
            let text = "DISCONNECT cannot set a session expiry interval if CONNECT had none";
            return Err(Error::new(Code::ProtocolError, text));
        }
        let expiry = packet.session_expiry_interval_secs.map(session_expiry);
        let keeps_will = packet.reason_code != DisconnectReasonCode::NormalDisconnection;
        self.link.track(
            Operation::Update,
            MailboxCommand::Leave { expiry, keeps_will },
        );
        Ok(())
    }

    /// Handles a delivery or an event from the broker.
    pub(crate) fn receive(&mut self, item: corriere_broker_net::Inbound) -> Result {
        match item {
            corriere_broker_net::Inbound::Dispatch(batch) => self.outbound.receive(batch),
            corriere_broker_net::Inbound::Event(
                Event::ConnectionLost { error }
                | Event::CommandFailed { error }
                | Event::SubscriptionEnded { error, .. },
            ) => return Err(error.into()),
            corriere_broker_net::Inbound::Event(_) => {}
        }
        Ok(())
    }

    pub(crate) fn encode_deliveries(&mut self, codec: &mut Codec, writer: &mut Writer) {
        self.outbound
            .encode(&self.filters, &mut self.link, codec, writer);
    }

    pub(crate) fn complete(
        &mut self,
        operation: Operation,
        outcome: Outcome,
        codec: &mut Codec,
    ) -> Result {
        let outcome = outcome.map(drop).map_err(Error::from);
        match (operation, outcome) {
            (Operation::Respond(number), outcome) => {
                return self.inbound.complete(number, outcome, codec);
            }
            (Operation::Publish, Err(error)) => {
                DiscardReason::SendFailed.record("an MQTT publisher", 1);
                return Err(error);
            }
            (_, Err(error)) => return Err(error),
            (Operation::Recorded(id), Ok(())) => self.outbound.on_recorded(id),
            (Operation::Released(id), Ok(())) => self.outbound.on_released(id, codec),
            (Operation::Publish | Operation::Update, Ok(())) => {}
        }
        Ok(())
    }

    /// Handles the commands that have already completed.
    pub(crate) fn complete_ready(&mut self, codec: &mut Codec) -> Result {
        while let Some((operation, outcome)) = self.link.driver.try_next_completed() {
            self.complete(operation, outcome, codec)?;
        }
        Ok(())
    }
}

/// Converts a session expiry interval, in which the largest value means forever.
pub(crate) fn session_expiry(seconds: u32) -> Duration {
    if seconds == u32::MAX {
        Duration::MAX
    } else {
        Duration::from_secs(seconds.into())
    }
}

fn is_failure(reason: impl Into<u8>) -> bool {
    let code: u8 = reason.into();
    code >= Code::Unspecified as u8
}

fn to_filter(
    text: &str,
    requested: SubscriptionOptions,
    id: Option<NonZeroU32>,
) -> Result<MailboxFilter> {
    let (topic, group) = topic::parse_filter(text)?;
    let SubscriptionOptions {
        mut qos,
        no_local,
        retain_as_published,
        ..
    } = requested;
    if group.is_some() {
        if no_local {
            return Err(Error::new(
                Code::ProtocolError,
                "a shared subscription cannot set No Local",
            ));
        }
        // The unacknowledged messages of a member that disconnects go to the others, which is not
        // exactly once.
        qos = qos.min(QoS::AtLeastOnce);
    }

    let options = Options {
        qos,
        no_local,
        retain_as_published,
        id,
    }
    .to_bits();
    Ok(MailboxFilter {
        topic,
        group,
        collects_offline: qos != QoS::AtMostOnce,
        options,
    })
}
