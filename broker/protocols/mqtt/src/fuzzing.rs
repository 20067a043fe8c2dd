//! The entry point of the fuzz target.

use bytes::BytesMut;
use corriere_core::Timestamp;
use rmqtt_codec::types::Publish;
use rmqtt_codec::v5::Packet;

use crate::codec::Codec;
use crate::message::{self, Publisher};
use crate::{handshake, topic};

/// Decodes `input` as the bytes of one connection, and converts its messages in both directions.
///
/// # Panics
/// Panics if it finds a bug.
pub fn fuzz(input: &[u8]) {
    let (mut codec, mut buffer) = (Codec::default(), BytesMut::new());
    let mut publisher = Publisher::new("fuzz".into());
    // Small pieces also exercise incomplete packets.
    for piece in input.chunks(7) {
        buffer.extend_from_slice(piece);
        loop {
            match codec.decode(&mut buffer) {
                Ok(Some(Packet::Connect(connect))) => {
                    if let Some(will) = &connect.last_will {
                        convert(&handshake::to_publish(will), &mut publisher, &mut codec);
                    }
                }
                Ok(Some(Packet::Publish(publish))) => convert(&publish, &mut publisher, &mut codec),
                Ok(Some(Packet::Subscribe(subscribe))) => {
                    for (filter, _) in &subscribe.topic_filters {
                        let _ = topic::parse_filter(filter);
                    }
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
}

/// Checks that a subscriber would receive what was published.
fn convert(published: &Publish, publisher: &mut Publisher, codec: &mut Codec) {
    let Ok(message) = publisher.decode(published, Timestamp(1)) else {
        return;
    };
    let mut delivered = message::encode(&message);
    let properties = message::encode_properties(&message, Timestamp(1));
    assert_eq!(delivered.payload, published.payload);
    if !published.topic.is_empty() {
        assert_eq!(*delivered.topic, *published.topic);
    }
    if let Some(original) = &published.properties {
        assert_eq!(properties.correlation_data, original.correlation_data);
        assert_eq!(properties.user_properties, original.user_properties);
    }
    delivered.properties = Some(properties);
    codec.encode(Packet::Publish(Box::new(delivered)));
    codec.output.clear();
}
