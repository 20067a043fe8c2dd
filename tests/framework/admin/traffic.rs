//! Tests the lists that show who sends and receives messages, and what topics retain.

use corriere::broker::BrokerAccess;
use corriere_core::{AcknowledgeMode, ConnectionFactory};
use corriere_tests::client_helpers::{queue, send_text, wait_until};
use serde_json::json;

use crate::admin::{session, start};

const USERS: &str = "
listen = ['tcp://127.0.0.1:0']
users.shop = { password = 'secret', groups = ['shops'] }
users.ada = { password = 'secret', groups = ['monitors'] }
permissions.queues = { queue = '>', read = ['shops'], write = ['shops'], admin = ['shops'] }
permissions.topics = { topic = '>', read = ['shops'], write = ['shops'], admin = ['shops'] }
permissions.public = { topic = 'state.public', read = ['monitors'], write = ['shops'], admin = ['shops'] }
";

#[tokio::test(flavor = "multi_thread")]
async fn monitor_sees_the_user_and_address_of_producers_and_consumers() {
    let (app, client) = start(USERS).await;
    let (monitor, shop) = (
        client.as_user("ada", "secret"),
        client.as_user("shop", "secret"),
    );
    let url = format!(
        "{}?jms.userName=shop&jms.password=secret",
        app.listen_urls()[0]
    );
    let connection = ConnectionFactory::from_url(&url)
        .unwrap()
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Client)
        .await
        .unwrap();
    let _consumer = session.create_consumer(&queue("orders")).await.unwrap();
    for name in ["orders", "orders,audit", "audit"] {
        send_text(&session, &queue(name), "m").await;
    }
    wait_until("the dispatches", || {
        monitor.get("connections")[0]["dispatched"].as_u64() >= Some(2)
    })
    .await;
    let listed = &monitor.get("connections")[0];
    assert_eq!(listed["sent"], 3);

    let producer = &monitor.get("producers?destination=orders")[0];
    assert_eq!(
        json!([
            producer["connection"],
            producer["user"],
            producer["remote_address"],
            producer["sent"]
        ]),
        json!([listed["id"], "shop", "127.0.0.1", 2])
    );
    let beans = monitor.get("/api/jolokia/read/*:destinationName=orders,*/ProducerCount");
    assert_eq!(
        beans["value"].as_object().unwrap().values().next().unwrap()["ProducerCount"],
        1
    );

    let identity = |it: &serde_json::Value| json!([it["user"], it["remote_address"]]);
    assert_eq!(
        identity(&monitor.get("consumers?destination=orders")[0]),
        identity(listed)
    );
    assert_eq!(
        identity(&shop.get("consumers?destination=orders")[0]),
        json!([null, null])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn sends_of_closed_connections_are_added_up() {
    let (_app, client) = start("").await;
    for _ in 0..3 {
        client.send("queues/orders", 2);
    }
    wait_until("the sum", || client.get("producers")[0]["sent"] == 6).await;
    assert!(client.get("producers")[0]["connection"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_is_counted_for_a_bounded_number_of_destinations() {
    let (app, client) = start("").await;
    let session = session(&app, "").await;
    for number in 0..20 {
        send_text(&session, &queue(&format!("q{number}")), "m").await;
    }
    assert_eq!(client.get("producers").as_array().unwrap().len(), 16);
    assert_eq!(client.get("producers?destination=q19")[0]["sent"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn retained_body_is_shown_only_to_a_reader_of_its_topic() {
    let (_app, client) = start(USERS).await;
    let body = json!({ "messages": [{ "body": { "text": "on" }, "properties": { "ActiveMQ.Retain": true } }] });
    for topic in ["other", "state.public", "state.secret"] {
        client
            .as_user("shop", "secret")
            .ok(&format!("POST topics/{topic}/messages"), &body.to_string());
    }

    let listed = client
        .as_user("ada", "secret")
        .get("mqtt/retained?prefix=state.");
    let rows: Vec<_> = listed
        .as_array()
        .unwrap()
        .iter()
        .map(|it| json!([it["topic"], it["user"], it["preview"]]))
        .collect();
    assert_eq!(
        rows,
        [
            json!(["state.public", "shop", "on"]),
            json!(["state.secret", "shop", null])
        ]
    );
}
