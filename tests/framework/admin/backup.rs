//! Tests exporting and importing messages through the admin API.

use std::sync::Arc;
use std::time::Duration;

use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::{MapBody, StreamBody};
use corriere_core::{
    Body, ConsumerOptions, DeliveryMode, Destination, Message, Priority, SendOptions, Value,
};
use corriere_tests::admin_client::{AdminClient, admin_application};
use corriere_tests::broker_helpers::assert_conserved;
use corriere_tests::client_helpers::{queue, send_text};
use serde_json::json;

use crate::admin::{session, start};

fn message_of_every_type() -> Vec<Message> {
    let values = [
        Value::Null,
        Value::Boolean(true),
        Value::Byte(i8::MIN),
        Value::Short(1),
        Value::Char(0xd800),
        Value::Int(1),
        Value::Long(1),
        Value::Long(i64::MAX),
        Value::Float(0.1),
        Value::Float(f32::NAN),
        Value::Double(-0.0),
        Value::Double(f64::NEG_INFINITY),
        Value::Double(1.0 / 3e300),
        Value::from("line\n\0\"é😀"),
        Value::Bytes(vec![0, 255].into()),
    ];
    let (mut map, mut stream, mut plain) =
        (MapBody::new(), StreamBody::new(), Message::new(Body::Empty));
    for (index, value) in values.into_iter().enumerate() {
        map.set_unchecked(index.to_string(), value.clone());
        stream.push(value.clone());
        plain
            .properties_mut_unchecked()
            .set_unchecked(format!("wire-name.{index}"), value);
    }

    plain.headers_mut().correlation_id = Some("correlation".into());
    plain.headers_mut().message_type = Some("type".into());
    plain.headers_mut().reply_to = Some("temp-topic://ID:peer:1".parse().unwrap());
    let bodies = [
        Body::Text(None),
        Body::text(""),
        Body::bytes(vec![0, 255]),
        Body::Map(map),
        Body::Stream(stream),
    ];
    bodies
        .into_iter()
        .map(Message::new)
        .chain([plain, Message::from_object(vec![1], "a/b", "Order")])
        .collect()
}

async fn contents(app: &Application) -> Vec<Vec<Arc<Message>>> {
    let broker = app.broker().unwrap();
    let subscriptions =
        ["early", "late"].map(|name| broker.subscription("shop", name).unwrap().browse());
    let mut all = Vec::new();
    for mut cursor in subscriptions
        .into_iter()
        .chain([broker.browse(&queue("work"))])
    {
        let mut messages = Vec::new();
        while let Some(message) = cursor.next().await {
            messages.push(message.unwrap());
        }
        all.push(messages);
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn imported_messages_and_subscriptions_match_the_export() {
    let (source, client) = start("").await;
    let (subscriber, producer) = (
        session(&source, "jms.clientID=shop").await,
        session(&source, "").await,
    );
    let topic = Destination::topic("news").unwrap();
    subscriber
        .create_durable_consumer(&topic, "early")
        .await
        .unwrap()
        .close()
        .await
        .unwrap();
    send_text(&producer, &topic, "only for the early subscription").await;
    let selector = "JMSPriority = 6".parse().ok();
    let options = ConsumerOptions::default()
        .with_selector(selector)
        .with_no_local(true);
    // The messages of this subscription are in flight during the export.
    let _late = subscriber
        .create_durable_consumer_with(&topic, "late", &options)
        .await
        .unwrap();
    let pattern = Destination::topic("news.>").unwrap();
    subscriber
        .create_shared_durable_consumer(&pattern, "workers")
        .await
        .unwrap()
        .close()
        .await
        .unwrap();
    let time_to_live = Some(Duration::from_secs(3600));
    let options = SendOptions::default()
        .with_priority(Priority::new(6).ok())
        .with_time_to_live(time_to_live);
    for message in message_of_every_type() {
        producer
            .send(&queue("work"), &message, &options)
            .await
            .unwrap();
        producer.send(&topic, &message, &options).await.unwrap();
    }
    // The target's memory limit is smaller than this backlog.
    client.send("queues/work", 1000);
    let (_, export) = client.call("GET export", "");

    let directory = tempfile::tempdir().unwrap();
    let config = format!(
        "memory_limit = '64KiB'\ndata_directory = '{}'",
        directory.path().display()
    );
    let start_target = async || {
        admin_application(&config)
            .set("broker.name", "restored")
            .start()
            .await
            .unwrap()
    };
    let target = start_target().await;
    let bystander = session(&target, "")
        .await
        .create_consumer(&topic)
        .await
        .unwrap();
    let result = AdminClient::new(&target).ok("POST import", &export);
    assert_eq!(
        result,
        json!({ "queues": 1, "subscriptions": 3, "messages": 1029 })
    );
    assert!(bystander.receive_no_wait().await.unwrap().is_none());
    assert_conserved(target.broker().unwrap());
    target.stop().await;

    let target = start_target().await;
    assert_eq!(contents(&target).await, contents(&source).await);
    let client = AdminClient::new(&target);
    assert!(
        client
            .call("GET export", "")
            .1
            .lines()
            .skip(1)
            .eq(export.lines().skip(1))
    );
    let (status, error) = client.call(
        "POST import",
        &export.replace("JMSPriority = 6", "JMSPriority = 7"),
    );
    assert!(
        status == 409 && error.contains("exists with other settings"),
        "{error}"
    );
    target.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn preserved_ids_survive_import_and_export_and_select_messages() {
    let (app, client) = start("").await;
    let message = |sequence| json!({ "message": { "id": "ID:AMQP_ULONG:1", "send_id": format!("ID:p:1:1:{sequence}"), "amqp_sections": "AA==" } });
    let header = json!({ "header": { "version": 1, "broker": "other", "time": 0 } });
    let records = [
        header,
        json!({ "queue": { "name": "work" } }),
        message(1),
        message(2),
        json!({ "end": { "messages": 2 } }),
    ];
    client.ok(
        "POST import",
        &records.map(|record| record.to_string()).join("\n"),
    );
    assert_eq!(
        client.ok("POST queues/work/purge", r#"{"ids": ["ID:p:1:1:2"]}"#)["done"],
        1
    );

    let (_, export) = client.call("GET export", "");
    assert!(
        export.contains(r#""id":"ID:AMQP_ULONG:1","send_id":"ID:p:1:1:1""#)
            && export.contains("AA=="),
        "{export}"
    );
    assert_eq!(
        client.ok("POST queues/work/purge", r#"{"ids": ["ID:AMQP_ULONG:1"]}"#)["done"],
        1
    );
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn import_restores_purged_messages_in_order_without_rejecting_them_as_duplicates() {
    let (app, client) = start("").await;
    client.send("queues/work", 2);
    client.send("queues/other", 1);
    let options = SendOptions::default().with_delivery_mode(DeliveryMode::NonPersistent);
    session(&app, "")
        .await
        .send(&queue("work"), &Message::from_text("last"), &options)
        .await
        .unwrap();
    let (_, export) = client.call("GET export?destination=work", "");
    client.ok("POST queues/work/purge", "{}");
    assert_eq!(client.ok("POST import", &export)["messages"], 3);
    assert_eq!(client.texts("work"), ["m0", "m1", "last"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn import_into_a_full_broker_reports_the_number_of_imported_messages() {
    let ((_source, source), (_target, target)) =
        (start("").await, start("memory_limit = '4KiB'").await);
    source.send("queues/work", 100);
    let (status, error) = target.call("POST import", &source.call("GET export", "").1);
    let expected = format!("({} messages were imported)", target.texts("work").len());
    assert!(status == 507 && error.contains(&expected), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn import_retains_messages_without_publishing_them_or_replacing_newer_ones() {
    let ((_source, source), (app, target)) = (start("").await, start("").await);
    for (client, topic, text) in [
        (&source, "a", "old"),
        (&source, "b", "old"),
        (&target, "b", "new"),
    ] {
        let body = json!({ "messages": [{ "body": { "text": text }, "properties": { "ActiveMQ.Retain": true } }] });
        client.ok(&format!("POST topics/{topic}/messages"), &body.to_string());
    }
    let session = session(&app, "").await;
    let subscriber = session
        .create_consumer(&Destination::topic("a").unwrap())
        .await
        .unwrap();

    assert_eq!(
        target.ok("POST import", &source.call("GET export", "").1)["messages"],
        2
    );
    let retained = target.get("mqtt/retained");
    assert_eq!(retained[0]["preview"], "old");
    assert_eq!(retained[1]["preview"], "new");
    assert!(subscriber.receive_no_wait().await.unwrap().is_none());
}
