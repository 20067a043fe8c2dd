//! Tests that messages are unchanged after being written to the store and read back.

use std::time::Duration;

use corriere_core::AcknowledgeMode::Client;
use corriere_core::message::{MapBody, Priority, StreamBody};
use corriere_core::{Body, Message, SendOptions, Value};

use crate::durability::support::{Shutdown, TestEnv, next, or_timeout, queue};

fn bodies() -> Vec<Message> {
    let mut map = MapBody::default();
    map.set("null", Value::Null).unwrap();
    map.set("number", i64::MIN).unwrap();
    map.set("bytes", vec![0_u8, 255]).unwrap();
    let mut stream = StreamBody::default();
    stream.push("item");
    stream.push(-0.0_f64);
    vec![
        Message::new(Body::Empty),
        Message::new(Body::Text(None)),
        Message::from_text(""),
        Message::from_text("名前 \u{1F980}\0"),
        Message::from_bytes(Vec::new()),
        Message::from_bytes(vec![7; 100_000]),
        Message::from_map(MapBody::default()),
        Message::from_map(map),
        Message::from_stream(StreamBody::default()),
        Message::from_stream(stream),
        Message::from_object(vec![1, 2, 3], "application/json", "Order"),
    ]
}

#[tokio::test]
async fn headers_properties_and_bodies_survive_restart() {
    for mut env in [TestEnv::on_disk(), TestEnv::simulated()] {
        let q = queue("q");
        let broker = env.start();
        let session = broker.session(Client).await;
        let options = SendOptions::default()
            .with_priority(Priority::new(4).unwrap())
            .with_time_to_live(Duration::from_secs(1_000));
        for mut message in bodies() {
            message.set_property("yes", true).unwrap();
            message.set_property("byte", -1_i8).unwrap();
            message.set_property("short", i16::MIN).unwrap();
            message.set_property("int", i32::MAX).unwrap();
            message.set_property("long", i64::MAX).unwrap();
            message.set_property("float", f32::MIN_POSITIVE).unwrap();
            message.set_property("double", f64::MAX).unwrap();
            message.set_property("text", "größer").unwrap();
            let headers = message.headers_mut();
            headers.correlation_id = Some("it's".into());
            headers.reply_to = Some(queue("replies"));
            or_timeout(session.send(&q, &message, &options))
                .await
                .unwrap();
        }
        let consumer = session
            .create_consumer_with_prefetch(&q, 100)
            .await
            .unwrap();
        let mut sent = Vec::new();
        for _ in bodies() {
            sent.push(next(&consumer).await.into_message());
        }
        let broker = env.restart(broker, Shutdown::Stop);
        let consumer = broker.consumer(Client, &q).await;
        for (sent, original) in sent.iter().zip(bodies()) {
            let received = next(&consumer).await.into_message();
            assert_eq!(received.body(), original.body());
            assert_eq!(received.properties(), sent.properties());
            assert_eq!(received.headers().delivery_count, 2);
            let mut headers = received.headers().clone();
            headers.delivery_count = 1;
            assert_eq!(headers, *sent.headers());
            or_timeout(consumer.session().acknowledge()).await.unwrap();
        }
        broker.stop();
    }
}
