//! Tests that message bodies, properties and headers survive a round trip through the broker.

use std::time::Duration;

use corriere_core::AcknowledgeMode::Auto;
use corriere_core::message::{MapBody, StreamBody};
use corriere_core::{Body, DeliveryMode, Message, Priority, SendOptions, Value};

use crate::peer::{Kind, Peer, next, or_timeout};

over_each_peer! {
    all_body_and_property_types_round_trip,
    headers_round_trip,
    ten_megabyte_body_round_trips,
    send_with_an_oversized_header_fails_but_the_connection_stays_open,
}

fn every_value() -> Vec<(&'static str, Value)> {
    vec![
        ("boolean", true.into()),
        ("byte", i8::MIN.into()),
        ("short", i16::MIN.into()),
        ("int", i32::MIN.into()),
        ("long", i64::MIN.into()),
        ("float", f32::MIN_POSITIVE.into()),
        ("double", f64::MAX.into()),
        ("text", "名前 \u{1F980} \0".into()),
        ("long_text", "é".repeat(20_000).into()),
    ]
}

async fn all_body_and_property_types_round_trip(peer: &Peer) {
    let q = peer.queue("q");
    let session = peer.session(Auto).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let (mut map, mut stream) = (MapBody::default(), StreamBody::default());
    for (name, value) in every_value() {
        map.set(name, value.clone()).unwrap();
        stream.push(value);
    }

    map.set("null", Value::Null).unwrap();
    map.set("bytes", Value::Bytes(vec![0, 255].into())).unwrap();
    for mut message in [
        Message::new(Body::Empty),
        Message::new(Body::Text(None)),
        Message::from_text(""),
        Message::from_text("名前 \u{1F980} \0"),
        Message::from_bytes(Vec::new()),
        Message::from_bytes(vec![0, 1, 255]),
        Message::from_map(MapBody::default()),
        Message::from_map(map),
        Message::from_stream(StreamBody::default()),
        Message::from_stream(stream),
        Message::from_object(vec![1, 2, 3], "application/json", "Order"),
    ] {
        for properties in [Vec::new(), Vec::from_iter(every_value())] {
            for (name, value) in properties {
                message.set_property(name, value).unwrap();
            }
            or_timeout(session.send(&q, &message, &SendOptions::default()))
                .await
                .unwrap();
            let received = next(&consumer).await;
            assert_eq!(received.body(), message.body());
            assert_eq!(received.properties(), message.properties());
        }
    }
}

async fn headers_round_trip(peer: &Peer) {
    let (q, replies) = (peer.queue("q"), peer.topic("replies"));
    let session = peer.session(Auto).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let mut message = Message::from_text("m");
    let headers = message.headers_mut();
    headers.correlation_id = Some("order 7".into());
    headers.message_type = Some("order".into());
    headers.reply_to = Some(replies.clone());
    let options = SendOptions::default()
        .with_delivery_mode(DeliveryMode::NonPersistent)
        .with_priority(Priority::new(7).unwrap())
        .with_time_to_live(Duration::from_secs(3_600));
    let id = or_timeout(session.send(&q, &message, &options))
        .await
        .unwrap();
    let received = next(&consumer).await;
    let headers = received.headers();
    assert_eq!(headers.message_id, Some(id));
    assert_eq!(headers.destination, Some(q));
    assert_eq!(headers.reply_to, Some(replies));
    assert_eq!(headers.correlation_id.as_deref(), Some("order 7"));
    assert_eq!(headers.message_type.as_deref(), Some("order"));
    assert_eq!(
        (headers.priority.level(), headers.is_persistent()),
        (7, false)
    );

    let time_to_live = headers
        .expiration
        .map(|expiration| expiration.since(headers.timestamp));
    assert_eq!(time_to_live, Some(Duration::from_secs(3_600)));
    assert_eq!(
        (received.delivery_count(), headers.redelivered()),
        (1, false)
    );
}

async fn ten_megabyte_body_round_trips(peer: &Peer) {
    let q = peer.queue("q");
    let session = peer.session(Auto).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let body: Vec<u8> = (0..10_000_000_u32)
        .map(|index| (index ^ (index >> 8) ^ (index >> 16)) as u8)
        .collect();
    or_timeout(session.send(
        &q,
        &Message::from_bytes(body.clone()),
        &SendOptions::default(),
    ))
    .await
    .unwrap();
    let received = next(&consumer).await;
    assert!(
        received.as_bytes().unwrap().as_bytes()[..] == body[..],
        "the body was corrupted"
    );
}

async fn send_with_an_oversized_header_fails_but_the_connection_stays_open(peer: &Peer) {
    let q = peer.queue("q");
    let session = peer.session(Auto).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let mut message = Message::from_text("m1");
    message.headers_mut().correlation_id = Some("c".repeat(70_000).into());
    for delivery_mode in [DeliveryMode::Persistent, DeliveryMode::NonPersistent] {
        let options = SendOptions::default().with_delivery_mode(delivery_mode);
        let sent = or_timeout(session.send(&q, &message, &options)).await;
        if peer.is_embedded() || peer.kind == Kind::Postgres {
            sent.unwrap();
            next(&consumer).await;
        } else {
            let error = sent.unwrap_err().to_string();
            assert!(error.contains("correlation_id"), "{error}");
        }
    }
    or_timeout(session.send(&q, &Message::from_text("m2"), &SendOptions::default()))
        .await
        .unwrap();
    assert_eq!(next(&consumer).await.as_text().unwrap(), Some("m2"));
}
