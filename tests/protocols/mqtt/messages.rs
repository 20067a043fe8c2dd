//! Transports, versions, and the mapping to JMS.

use std::num::NonZeroU32;
use std::sync::Arc;

use bytes::Bytes;
use corriere::broker::BrokerAccess;
use corriere_core::{AcknowledgeMode, Destination, Message};
use corriere_tests::broker_helpers::vm_connection;
use corriere_tests::client_helpers::{next, or_timeout};
use futures_util::{SinkExt, StreamExt};
use rmqtt_codec::types::Publish;
use rmqtt_codec::v5::{
    Connect, DisconnectReasonCode, Packet, PublishProperties, QoS, SubscriptionOptions,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::{self, ClientRequestBuilder};

use super::client::{Device, clean, publish, socket};
use super::start;

/// `CONNECT`, `SUBSCRIBE` to `a/+` with `QoS` 0, and `PUBLISH` to `a/b` with `QoS` 0, in MQTT
/// 3.1.1.
const V3_REQUESTS: &[u8] =
    b"\x10\x0d\0\x04MQTT\x04\x02\0\x3c\0\x01c\x82\x08\0\x01\0\x03a/+\0\x30\x07\0\x03a/bhi";
const V3_RESPONSES: &[u8] = b"\x20\x02\0\0\x90\x03\0\x01\0\x30\x07\0\x03a/bhi";

#[tokio::test]
async fn auto_listener_serves_mqtt_3_over_tcp_and_websocket() {
    let (app, url) = start("auto", "").await;
    let (mut plain, mut received) = (socket(&url).await, vec![0; V3_RESPONSES.len()]);
    plain.write_all(V3_REQUESTS).await.unwrap();
    or_timeout(plain.read_exact(&mut received)).await.unwrap();
    assert_eq!(received, V3_RESPONSES);

    let request =
        ClientRequestBuilder::new("ws://127.0.0.1/mqtt".parse().unwrap()).with_sub_protocol("mqtt");
    let (mut browser, _) = Box::pin(client_async(request, socket(&url).await))
        .await
        .unwrap();
    browser
        .send(tungstenite::Message::binary(V3_REQUESTS))
        .await
        .unwrap();
    received.clear();
    while received.len() < V3_RESPONSES.len() {
        received.extend_from_slice(
            &or_timeout(browser.next())
                .await
                .unwrap()
                .unwrap()
                .into_data(),
        );
    }
    assert_eq!(received, V3_RESPONSES);
    drop((plain, browser));
    drop(app.stop().await);
}

#[tokio::test]
async fn jms_consumer_receives_a_request_and_answers_it() {
    let (app, url) = start("mqtt", "").await;
    let connection = vm_connection(app.broker().unwrap(), "").await;
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let consumer = session
        .create_consumer(&Destination::topic("sensors.>").unwrap())
        .await
        .unwrap();
    let (mut device, _) = Device::connect(&url, clean("kitchen")).await;
    device
        .subscribe("thermostats/kitchen", QoS::AtLeastOnce)
        .await;
    let properties = PublishProperties {
        response_topic: Some("thermostats/kitchen".into()),
        correlation_data: Some(Bytes::from_static(b"\0\xff")),
        user_properties: vec![("unit".into(), "celsius".into())],
        ..PublishProperties::default()
    };
    let request = publish("sensors/kitchen", QoS::AtLeastOnce, "17");
    device
        .publish(Publish {
            properties: Some(properties),
            ..request
        })
        .await;

    let delivery = next(&consumer).await;
    let (request, mut reply) = (delivery.message(), Message::from_text("heat"));
    assert_eq!(
        request.headers().destination,
        Some(Destination::topic("sensors.kitchen").unwrap())
    );
    assert_eq!(request.as_bytes().unwrap().as_bytes(), "17");
    assert_eq!(
        request.property::<String>("unit").unwrap().as_deref(),
        Some("celsius")
    );
    reply.headers_mut().correlation_id = request.headers().correlation_id.as_ref().map(Arc::clone);
    let producer = session
        .create_producer(request.headers().reply_to.as_ref())
        .await
        .unwrap();
    producer.send(&reply).await.unwrap();

    let answer = device.receive("heat").await;
    assert_eq!(answer.qos, QoS::AtLeastOnce);
    assert_eq!(
        answer.properties.unwrap().correlation_data,
        Some(Bytes::from_static(b"\0\xff"))
    );
    drop(device);
    drop(app.stop().await);
}

#[tokio::test]
async fn subscription_options_and_packet_size_decide_what_a_client_receives() {
    let (app, url) = start("mqtt", "").await;
    let small = Connect {
        max_packet_size: NonZeroU32::new(100),
        ..clean("small")
    };
    let (mut device, _) = Device::connect(&url, small).await;
    let (mut other, _) = Device::connect(&url, clean("other")).await;
    other
        .publish(Publish {
            retain: true,
            ..publish("a", QoS::AtLeastOnce, "retained")
        })
        .await;
    device
        .subscribe_with(
            "#",
            SubscriptionOptions {
                no_local: true,
                ..SubscriptionOptions::default()
            },
        )
        .await;
    let replayed = device.receive("retained").await;
    assert_eq!((replayed.retain, replayed.qos), (true, QoS::AtMostOnce));

    device.publish(publish("a", QoS::AtLeastOnce, "own")).await;
    other
        .publish(publish("$system", QoS::AtLeastOnce, "hidden"))
        .await;
    other
        .publish(publish("a", QoS::AtLeastOnce, &"large".repeat(20)))
        .await;
    other
        .publish(Publish {
            retain: true,
            ..publish("a", QoS::AtLeastOnce, "live")
        })
        .await;
    assert!(!device.receive("live").await.retain);

    // An acknowledgement can report a message that cannot be stored, so the connection stays open.
    other
        .send(Packet::Publish(Box::new(publish(
            "a\tb",
            QoS::AtLeastOnce,
            "tab",
        ))))
        .await;
    let Packet::PublishAck(refusal) = other.next().await else {
        panic!("expected PUBACK")
    };
    assert_eq!(
        refusal.reason_code,
        rmqtt_codec::v5::PublishAckReason::TopicNameInvalid
    );
    other.publish(publish("a", QoS::AtLeastOnce, "next")).await;
    device.receive("next").await;

    other
        .publish(publish("a/+", QoS::AtMostOnce, "wildcard"))
        .await;
    let Packet::Disconnect(refusal) = other.next().await else {
        panic!("expected DISCONNECT")
    };
    assert_eq!(refusal.reason_code, DisconnectReasonCode::TopicNameInvalid);
    drop((device, other));
    drop(app.stop().await);
}
