//! Takeover, wills, flow control, shared subscriptions and permissions.

use std::time::{Duration, Instant};

use bytes::Bytes;
use corriere::broker::BrokerAccess;
use corriere_broker::internal::BrokerInternals;
use rmqtt_codec::v5::{
    Connect, ConnectAckReason, DisconnectReasonCode, LastWill, Packet, PublishAckReason, QoS,
    SubscribeAckReason,
};

use super::client::{Device, clean, id, persistent, puback, publish, pubrec};
use super::start;

fn with_will(connect: Connect, topic: &str, payload: &'static str) -> Connect {
    let will = LastWill {
        qos: QoS::AtMostOnce,
        retain: false,
        topic: topic.into(),
        message: Bytes::from_static(payload.as_bytes()),
        will_delay_interval_sec: None,
        correlation_data: None,
        message_expiry_interval: None,
        content_type: None,
        user_properties: Vec::new(),
        is_utf8_payload: None,
        response_topic: None,
    };
    Connect {
        last_will: Some(will),
        ..connect
    }
}

#[tokio::test]
async fn takeover_resends_unacknowledged_messages_with_their_packet_ids() {
    let (app, url) = start("mqtt", "").await;
    let (mut sender, _) = Device::connect(&url, clean("sender")).await;
    let connect = Connect {
        receive_max: Some(id(1)),
        ..persistent("device")
    };
    let (mut first, _) = Device::connect(&url, connect.clone()).await;
    first.subscribe("a", QoS::AtLeastOnce).await;
    for payload in ["one", "two", "three"] {
        sender
            .publish(publish("a", QoS::AtLeastOnce, payload))
            .await;
    }
    let one = first.receive("one").await;
    first.send(puback(one.packet_id.unwrap())).await;
    let two = first.receive("two").await;

    let (mut second, ack) = Device::connect(&url, connect).await;
    assert!(ack.session_present);
    // The receive maximum has held back the third message.
    let Packet::Disconnect(closed) = first.next().await else {
        panic!("expected DISCONNECT")
    };
    assert_eq!(closed.reason_code, DisconnectReasonCode::SessionTakenOver);
    let again = second.receive("two").await;
    assert_eq!((again.dup, again.packet_id), (true, two.packet_id));
    second.send(puback(again.packet_id.unwrap())).await;
    assert!(!second.receive("three").await.dup);

    let (third, ack) = Device::connect(&url, clean("device")).await;
    assert!(!ack.session_present && app.broker().unwrap().durable_subscriptions().is_empty());
    drop((sender, first, second, third));
    drop(app.stop().await);
}

#[tokio::test]
async fn at_most_once_message_waits_for_the_write_of_an_earlier_one_on_its_topic() {
    let directory = tempfile::tempdir().unwrap();
    let (app, url) = start(
        "mqtt",
        &format!("data_directory = '{}'", directory.path().display()),
    )
    .await;
    let (mut lamp, _) = Device::connect(&url, persistent("lamp")).await;
    lamp.subscribe("light", QoS::AtLeastOnce).await;
    let (mut switch, _) = Device::connect(&url, clean("switch")).await;
    let started = Instant::now();
    switch
        .send(Packet::Publish(Box::new(publish(
            "light",
            QoS::AtLeastOnce,
            "on",
        ))))
        .await;
    switch
        .publish(publish("light", QoS::AtMostOnce, "off"))
        .await;
    let Packet::Publish(first) = lamp.next().await else {
        panic!("expected PUBLISH")
    };

    // The wait has a limit, which a slow disk can reach.
    assert!(first.payload == "on" || started.elapsed() >= Duration::from_secs(1));
    drop((lamp, switch));
    drop(app.stop().await);
}

#[tokio::test]
async fn will_is_published_only_without_a_normal_disconnect() {
    let (app, url) = start("mqtt", "").await;
    let (mut watcher, _) = Device::connect(&url, clean("watcher")).await;
    watcher.subscribe("status", QoS::AtMostOnce).await;
    Device::connect(&url, with_will(clean("polite"), "status", "polite"))
        .await
        .0
        .disconnect()
        .await;
    drop(Device::connect(&url, with_will(clean("lost"), "status", "lost")).await);
    watcher.receive("lost").await;
    drop(watcher);
    drop(app.stop().await);
}

#[tokio::test]
async fn shared_subscription_passes_the_messages_of_a_lost_member_to_another() {
    let (app, url) = start("mqtt", "").await;
    let (mut sender, _) = Device::connect(&url, clean("sender")).await;
    let (mut lost, _) = Device::connect(&url, clean("lost")).await;
    assert_eq!(
        lost.subscribe("$share/g/jobs/#", QoS::ExactlyOnce).await,
        SubscribeAckReason::GrantedQos1
    );
    sender
        .publish(publish("jobs/1", QoS::AtLeastOnce, "job"))
        .await;
    lost.receive("job").await;
    let (mut other, _) = Device::connect(&url, persistent("other")).await;
    other.subscribe("$share/g/jobs/#", QoS::AtLeastOnce).await;
    drop(lost);
    assert_eq!(other.receive("job").await.topic.as_str(), "jobs/1");
    drop((sender, other));
    drop(app.stop().await);
}

#[tokio::test]
async fn permissions_apply_and_sessions_belong_to_their_users() {
    let keys = "users.ada = { password = 'secret' }
        users.eve = { password = 'secret' }
        permissions.public = { topic = 'public.>', read = ['*'], write = ['*'] }";
    let (app, url) = start("mqtt", keys).await;
    let login = |user: &str| Connect {
        username: Some(user.into()),
        password: Some(Bytes::from_static(b"secret")),
        ..persistent("device")
    };
    for refused in [clean("device"), with_will(login("ada"), "private", "will")] {
        assert_eq!(
            Device::connect(&url, refused).await.1.reason_code,
            ConnectAckReason::NotAuthorized
        );
    }
    let (mut ada, _) = Device::connect(&url, login("ada")).await;
    assert_eq!(
        ada.subscribe("#", QoS::AtMostOnce).await,
        SubscribeAckReason::NotAuthorized
    );
    assert_eq!(
        ada.subscribe("public/#", QoS::AtMostOnce).await,
        SubscribeAckReason::GrantedQos0
    );

    let (mut eve, ack) = Device::connect(&url, login("eve")).await;
    assert!(!ack.session_present);
    eve.send(Packet::Publish(Box::new(publish(
        "private",
        QoS::AtLeastOnce,
        "denied",
    ))))
    .await;
    let Packet::PublishAck(refusal) = eve.next().await else {
        panic!("expected PUBACK")
    };
    assert_eq!(refusal.reason_code, PublishAckReason::NotAuthorized);
    eve.publish(publish("public/news", QoS::AtLeastOnce, "allowed"))
        .await;
    ada.receive("allowed").await;
    drop((ada, eve));
    drop(app.stop().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn ordinary_session_counts_as_one_durable_subscription_in_quotas_and_monitoring() {
    let (app, url) = start("mqtt", "quotas.durable_subscriptions = 1").await;
    let (mut device, _) = Device::connect(&url, persistent("device")).await;
    for n in 0..8 {
        let granted = device
            .subscribe(
                &format!("site/device-0001/commands/{n}/+"),
                QoS::AtLeastOnce,
            )
            .await;
        assert_eq!(granted, SubscribeAckReason::GrantedQos1);
    }
    device.disconnect().await;
    let (mut sender, _) = Device::connect(&url, clean("sender")).await;
    sender
        .publish(publish(
            "site/device-0001/commands/0/light",
            QoS::AtLeastOnce,
            "on",
        ))
        .await;

    let all = app.broker().unwrap().status().destinations;
    let sessions = all
        .iter()
        .find(|it| it.destination.name() == "$corriere.mailbox.>")
        .unwrap();
    assert_eq!(sessions.stats.pending, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_packet_id_is_released() {
    let (_app, url) = start("mqtt", "").await;
    let (mut device, _) = Device::connect(&url, clean("device")).await;
    device.send(pubrec(id(9))).await;
    assert!(matches!(device.next().await, Packet::PublishRelease(it) if it.packet_id == id(9)));
}

#[tokio::test(flavor = "multi_thread")]
async fn message_gets_the_ids_of_exactly_the_filters_that_match_among_many() {
    let (_app, url) = start("mqtt", "").await;
    let (mut device, _) = Device::connect(&url, clean("device")).await;
    let filters = [
        "#", "a/#", "a/+", "+/b", "a/b/#", "a/+/c", "+/+/+", "a/b/+/#", "ab/#", "+", "a//#", "a/b",
    ];
    for (id, filter) in (1..).zip(filters) {
        device.subscribe_with_id(&[filter.to_owned()], id).await;
    }

    for batch in 0..20 {
        device
            .subscribe_with_id(
                &Vec::from_iter((0..100).map(|it| format!("a/{batch}-{it}/#"))),
                99,
            )
            .await;
    }

    for (topic, expected) in [
        ("a", &[1, 2, 10][..]),
        ("a/b", &[1, 2, 3, 4, 5, 12]),
        ("a/b/c", &[1, 2, 5, 6, 7, 8]),
        ("a//c", &[1, 2, 6, 7, 11]),
        ("ab/b", &[1, 4, 9]),
        ("a/7-7/x/y", &[1, 2, 99]),
    ] {
        device.publish(publish(topic, QoS::AtMostOnce, topic)).await;
        let ids = device
            .receive(topic)
            .await
            .properties
            .unwrap()
            .subscription_ids;
        let mut ids: Vec<u32> = ids.into_iter().map(Into::into).collect();
        ids.sort_unstable();
        assert_eq!(ids, expected, "{topic}");
    }
}
