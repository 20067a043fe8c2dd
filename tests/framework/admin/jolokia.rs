//! Tests the read-only Jolokia endpoint.

use corriere::broker::BrokerAccess;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Destination};
use corriere_tests::admin_client::AdminClient;
use serde_json::{Value, json};

use crate::admin::start;

/// What ActiveMQ 5.17.2 answered through Jolokia 2.6.0 with `canonicalNaming=true`, after the sends
/// of the test.
const RECORDED: &str = include_str!("jolokia_answers.jsonl");

#[tokio::test(flavor = "multi_thread")]
async fn answers_equal_those_of_activemq() {
    let (app, client) = start("").await;
    for (path, count) in [
        ("queues/orders", 3),
        ("queues/a%2Fb:c=d", 1),
        ("topics/prices", 1),
    ] {
        client.send(path, count);
    }

    for line in RECORDED
        .replace("localhost", app.broker().unwrap().name())
        .lines()
    {
        let expected: Value = serde_json::from_str(line).unwrap();
        let actual = client.get(&format!(
            "/api/jolokia/{}",
            expected["path"].as_str().unwrap()
        ));
        for key in ["status", "value", "error_type"] {
            assert_eq!(actual[key], expected[key], "{actual}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bulk_request_reads_only_what_the_user_may_see_and_changes_nothing() {
    let (app, client) = start(
        "users.ada = { password = 'secret', groups = ['admins'] }
         users.bob = { password = 'secret' }
         permissions.orders = { queue = 'orders', read = ['shop'] }",
    )
    .await;
    let [ada, bob] = ["ada", "bob"].map(|name| client.as_user(name, "secret"));
    ada.send("queues/orders", 2);
    let name = app.broker().unwrap().name();
    let mbean = format!(
        "org.apache.activemq:type=Broker,brokerName={name},destinationType=Queue,destinationName=orders"
    );
    let requests = json!([
        { "type": "exec", "mbean": mbean, "operation": "purge" },
        { "type": "READ", "mbean": mbean, "attribute": ["QueueSize", "Unknown"] },
        { "type": "read", "mbean": "malformed" },
    ]);
    let post = |client: &AdminClient| {
        // ActiveMQ requires this header, so scripts send it.
        let headers = [("origin", "http://localhost")];
        let response = client.exchange(
            "POST /api/jolokia/?ignoreErrors=true",
            &headers,
            &requests.to_string(),
        );
        serde_json::from_str::<Value>(response.body()).unwrap()
    };
    let answers = post(&ada);
    assert_eq!(answers[0]["status"], 403, "{answers}");
    assert_eq!(answers[1]["value"], json!({ "QueueSize": 2 }));
    assert_eq!(answers[1]["request"], requests[1]);
    assert_eq!(answers[2]["status"], 400);
    assert_eq!(post(&bob)[1]["status"], 404);
    assert_eq!(client.call("GET /api/jolokia/version", "").0, 401);
}

fn broker_bean(name: &str) -> String {
    format!("org.apache.activemq:type=Broker,brokerName={name}")
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_that_does_not_exist_now_is_empty_and_is_not_created() {
    let (app, client) = start("").await;
    let name = app.broker().unwrap().name();
    let read = |broker: &str, queue: &str| {
        let bean = format!(
            "{},destinationType=Queue,destinationName={queue}",
            broker_bean(broker)
        );
        client.get(&format!("/api/jolokia/read/{bean}/QueueSize"))
    };
    let answer = read(name, "idle");
    assert_eq!(
        (&answer["status"], &answer["value"]),
        (&json!(200), &json!(0)),
        "{answer}"
    );
    assert_eq!(read("another", "idle")["status"], 404);
    assert_eq!(read(name, "idle*")["status"], 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn health_bean_can_be_read_and_asked() {
    let (app, client) = start("").await;
    let bean = format!(
        "{},service=Health",
        broker_bean(app.broker().unwrap().name())
    );
    for (path, expected) in [
        (format!("read/{bean}/CurrentStatus"), json!("Good")),
        (format!("exec/{bean}/healthStatus"), json!("Good")),
        (format!("exec/{bean}/healthList()"), json!([])),
    ] {
        assert_eq!(
            client.get(&format!("/api/jolokia/{path}"))["value"],
            expected,
            "{path}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriptions_and_consumers_have_beans() {
    let (app, client) = start("").await;
    let name = app.broker().unwrap().name();
    let factory =
        ConnectionFactory::from_url(&format!("vm://{name}?jms.clientID=billing")).unwrap();
    let connection = factory.create_connection().await.unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let durable = session
        .create_durable_consumer(&Destination::topic("news").unwrap(), "all")
        .await
        .unwrap();
    durable.close().await.unwrap();
    let _consumer = session
        .create_consumer(&Destination::queue("orders").unwrap())
        .await
        .unwrap();
    client.send("topics/news", 2);

    let read = |bean: &str, attributes: &str| {
        client.get(&format!("/api/jolokia/read/{bean}/{attributes}"))["value"].take()
    };
    let broker = broker_bean(name);
    let subscription = format!(
        "org.apache.activemq:brokerName={name},clientId=billing,consumerId=Durable(billing_all),destinationName=news,\
         destinationType=Topic,endpoint=Consumer,type=Broker"
    );
    assert_eq!(
        read(&broker, "InactiveDurableTopicSubscribers"),
        json!([{ "objectName": subscription }])
    );
    assert_eq!(
        read(&subscription, "SubscriptionName,Active,PendingQueueSize"),
        json!({ "SubscriptionName": "all", "Active": false, "PendingQueueSize": 2 })
    );
    let consumers = read(
        &format!("{broker},destinationType=Queue,destinationName=orders"),
        "Subscriptions",
    );
    assert_eq!(consumers, read(&broker, "QueueSubscribers"));
    assert_eq!(
        read(
            consumers[0]["objectName"].as_str().unwrap(),
            "ClientId,DestinationName,Durable"
        ),
        json!({ "ClientId": "billing", "DestinationName": "orders", "Durable": false })
    );
}
