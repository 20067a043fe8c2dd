//! An MQTT 5 client that sends and expects single packets.

use std::num::{NonZeroU16, NonZeroU32};

use bytes::{Bytes, BytesMut};
use corriere_tests::client_helpers::or_timeout;
use rmqtt_codec::types::Publish;
use rmqtt_codec::v5::{
    Codec, Connect, ConnectAck, Disconnect, Packet, PublishAck, PublishAck2, PublishProperties,
    QoS, Subscribe, SubscribeAckReason, SubscriptionOptions,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::codec::{Decoder, Encoder};

pub(crate) struct Device {
    socket: TcpStream,
    codec: Codec,
    input: BytesMut,
}

pub(crate) fn id(number: u16) -> NonZeroU16 {
    NonZeroU16::new(number).unwrap()
}

pub(crate) fn clean(client_id: &str) -> Connect {
    Connect {
        client_id: client_id.into(),
        clean_start: true,
        ..Connect::default()
    }
}

pub(crate) fn persistent(client_id: &str) -> Connect {
    Connect {
        client_id: client_id.into(),
        session_expiry_interval_secs: 3_600,
        ..Connect::default()
    }
}

/// Returns a `PUBLISH` that has the packet id 1, if it needs one.
pub(crate) fn publish(topic: &str, qos: QoS, payload: &str) -> Publish {
    Publish {
        dup: false,
        retain: false,
        qos,
        topic: topic.into(),
        packet_id: if qos == QoS::AtMostOnce {
            None
        } else {
            Some(id(1))
        },
        payload: Bytes::copy_from_slice(payload.as_bytes()),
        properties: Some(PublishProperties::default()),
    }
}

pub(crate) fn puback(packet_id: NonZeroU16) -> Packet {
    Packet::PublishAck(PublishAck {
        packet_id,
        ..PublishAck::default()
    })
}

pub(crate) fn pubrec(packet_id: NonZeroU16) -> Packet {
    Packet::PublishReceived(PublishAck {
        packet_id,
        ..PublishAck::default()
    })
}

pub(crate) fn pubrel(packet_id: NonZeroU16) -> Packet {
    Packet::PublishRelease(PublishAck2 {
        packet_id,
        ..PublishAck2::default()
    })
}

pub(crate) fn pubcomp(packet_id: NonZeroU16) -> Packet {
    Packet::PublishComplete(PublishAck2 {
        packet_id,
        ..PublishAck2::default()
    })
}

pub(crate) async fn socket(url: &str) -> TcpStream {
    let socket = TcpStream::connect(url.split_once("://").unwrap().1)
        .await
        .unwrap();
    socket.set_nodelay(true).unwrap();
    socket
}

impl Device {
    pub(crate) async fn connect(url: &str, connect: Connect) -> (Self, ConnectAck) {
        let mut device = Self {
            socket: socket(url).await,
            codec: Codec::default(),
            input: BytesMut::new(),
        };
        device.send(Packet::Connect(Box::new(connect))).await;
        match device.next().await {
            Packet::ConnectAck(ack) => (device, *ack),
            other => panic!("expected CONNACK, got {other:?}"),
        }
    }

    pub(crate) async fn send(&mut self, packet: Packet) {
        let mut output = BytesMut::new();
        self.codec.encode(packet, &mut output).unwrap();
        self.socket.write_all(&output).await.unwrap();
    }

    /// Returns `None` once the broker has closed the connection.
    async fn try_next(&mut self) -> Option<Packet> {
        loop {
            if let Some((packet, _)) = self.codec.decode(&mut self.input).unwrap() {
                return Some(packet);
            }
            if or_timeout(self.socket.read_buf(&mut self.input))
                .await
                .unwrap()
                == 0
            {
                return None;
            }
        }
    }

    pub(crate) async fn next(&mut self) -> Packet {
        self.try_next().await.expect("the connection is open")
    }

    pub(crate) async fn expect(&mut self, packet: Packet) {
        assert_eq!(self.next().await, packet);
    }

    /// Expects a `PUBLISH` with `payload`.
    pub(crate) async fn receive(&mut self, payload: &str) -> Publish {
        match self.next().await {
            Packet::Publish(publish) => {
                assert_eq!(String::from_utf8_lossy(&publish.payload), payload);
                *publish
            }
            other => panic!("expected `{payload}`, got {other:?}"),
        }
    }

    pub(crate) async fn subscribe(&mut self, filter: &str, qos: QoS) -> SubscribeAckReason {
        self.subscribe_with(
            filter,
            SubscriptionOptions {
                qos,
                ..SubscriptionOptions::default()
            },
        )
        .await
    }

    pub(crate) async fn subscribe_with(
        &mut self,
        filter: &str,
        options: SubscriptionOptions,
    ) -> SubscribeAckReason {
        let topic_filters = vec![(filter.into(), options)];
        let subscribe = Subscribe {
            packet_id: id(9),
            id: None,
            user_properties: Vec::new(),
            topic_filters,
        };
        self.send(Packet::Subscribe(subscribe)).await;
        match self.next().await {
            Packet::SubscribeAck(ack) => ack.status[0],
            other => panic!("expected SUBACK, got {other:?}"),
        }
    }

    /// Subscribes to `filters` with the lowest quality of service and the subscription identifier
    /// `number`.
    pub(crate) async fn subscribe_with_id(&mut self, filters: &[String], number: u32) {
        let options = SubscriptionOptions {
            qos: QoS::AtMostOnce,
            ..SubscriptionOptions::default()
        };
        let topic_filters = filters
            .iter()
            .map(|filter| (filter.as_str().into(), options))
            .collect();
        let subscribe = Subscribe {
            packet_id: id(9),
            id: NonZeroU32::new(number),
            user_properties: Vec::new(),
            topic_filters,
        };
        self.send(Packet::Subscribe(subscribe)).await;
        let Packet::SubscribeAck(ack) = self.next().await else {
            panic!("expected SUBACK")
        };

        assert_eq!(
            ack.status,
            vec![SubscribeAckReason::GrantedQos0; filters.len()]
        );
    }

    /// Publishes a message and completes its exchange.
    pub(crate) async fn publish(&mut self, publish: Publish) {
        let qos = publish.qos;
        self.send(Packet::Publish(Box::new(publish))).await;
        match qos {
            QoS::AtMostOnce => {}
            QoS::AtLeastOnce => self.expect(puback(id(1))).await,
            QoS::ExactlyOnce => {
                self.expect(pubrec(id(1))).await;
                self.send(pubrel(id(1))).await;
                self.expect(pubcomp(id(1))).await;
            }
        }
    }

    /// Disconnects, and waits until the broker has closed the session's connection.
    pub(crate) async fn disconnect(mut self) {
        self.send(Packet::Disconnect(Disconnect::default())).await;
        assert_eq!(self.try_next().await, None);
    }
}
