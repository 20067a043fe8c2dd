//! Which missing topics the provider creates, and which it leaves to their owners.

use corriere::prelude::*;
use corriere_core::{AcknowledgeMode, ConnectionFactory, SendOptions};
use parking_lot::Mutex;
use rdkafka::admin::{AdminClient, AdminOptions, ResourceSpecifier};
use rdkafka::consumer::{BaseConsumer, Consumer as _};

use crate::identity_provider::{listener_config, sign_token};
use crate::support::fixture::Kafka;
use crate::support::{
    TIMEOUT, connect, create_topics, native_client, next_text, or_timeout, problem, queue, send,
    start, url, wait_until,
};

fn exists(topic: &str) -> bool {
    let consumer: BaseConsumer = native_client("native").create().unwrap();
    consumer
        .fetch_metadata(Some(topic), TIMEOUT)
        .unwrap()
        .topics()[0]
        .error()
        .is_none()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn deleted_topic_is_left_to_its_owner() {
    static HANDLED: Mutex<Vec<u32>> = Mutex::new(Vec::new());
    create_topics(&["vanishing"], 2).await;
    let listener = ListenerDef::new("vanishing", async |number: u32| HANDLED.lock().push(number));
    let app = start(&url(""), listener.queue("vanishing")).await;
    let admin: AdminClient<_> = native_client("admin").create().unwrap();
    admin
        .delete_topics(&["vanishing"], &AdminOptions::new())
        .await
        .unwrap()[0]
        .as_ref()
        .unwrap();

    let is_reported =
        || problem(&app, "vanishing").is_some_and(|it| it.contains("has been deleted on Kafka"));
    wait_until("the listener names the cause", is_reported).await;
    let template = app.template().unwrap();
    let error = template
        .to("vanishing")
        .convert_and_send(&1)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("has been deleted on Kafka"), "{error}");
    assert!(!exists("vanishing"));

    create_topics(&["vanishing"], 2).await;
    template.to("vanishing").convert_and_send(&2).await.unwrap();
    wait_until("the listener has recovered", || *HANDLED.lock() == [2]).await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn answer_creates_no_topic_even_through_the_outbox() {
    let directory = tempfile::tempdir().unwrap();
    let echo = ListenerDef::new("asked", async |number: u32, _inbox: Inbox| number);
    let builder = Application::without_config()
        .set(
            "connection_factories.main.url",
            url("&kafka.group.id=asked"),
        )
        .set(
            "data_sources.db.url",
            format!("sqlite://{}/db?mode=rwc", directory.path().display()),
        )
        .listeners([echo.queue("asked")]);
    let app = or_timeout(builder.start()).await.unwrap();
    let session = connect(&url("")).await.unwrap();
    let answers = session
        .create_consumer(&queue("asked.answers"))
        .await
        .unwrap();
    for (text, reply_to) in [("1", "asked.gone"), ("2", "asked.answers")] {
        let mut request = Message::from_text(text);
        request.headers_mut().reply_to = Some(queue(reply_to));
        session
            .send(&queue("asked"), &request, &SendOptions::default())
            .await
            .unwrap();
    }

    assert_eq!(next_text(&answers).await, "2");
    wait_until("the other answer is dropped", || {
        corriere_core::DiscardReason::DestinationDeleted.total() > 0
    })
    .await;
    or_timeout(app.stop()).await;
    assert!(!exists("asked.gone"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn new_topic_has_three_replicas_on_three_nodes_that_default_to_one() {
    let listeners = "PLAINTEXT://{address},CONTROLLER://{controller},OAUTH://{spare}";
    let config = format!(
        "listeners={listeners}\nadvertised.listeners={listeners}\n\
         listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,OAUTH:SASL_PLAINTEXT\n\
         default.replication.factor=1\nmin.insync.replicas=1\n{}",
        listener_config()
    );
    let kafka = Kafka::start(3, &std::env::temp_dir(), &config);
    let mut native = rdkafka::ClientConfig::new();
    native.set("bootstrap.servers", kafka.servers());
    let admin: AdminClient<_> = native.create().unwrap();
    let metadata = || admin.inner().fetch_metadata(None, TIMEOUT).unwrap();
    wait_until("all nodes have joined", || metadata().brokers().len() == 3).await;

    // A login with a token has its own way to the cluster's settings.
    let with_token = format!(
        "kafka://{}?kafka.sasl.mechanism=OAUTHBEARER",
        kafka.spare_addresses.join(",")
    );
    let token = || async { Ok::<_, String>(sign_token("kafka")) };
    let factory = |url: &str| ConnectionFactory::from_url(url).unwrap();
    for (topic, factory) in [
        ("plain", factory(&kafka.url())),
        ("token", factory(&with_token).with_password_source(token)),
    ] {
        let connection = or_timeout(factory.create_connection()).await.unwrap();
        let session = connection.create_session(AcknowledgeMode::Auto);
        send(&session.await.unwrap(), topic, "m").await.unwrap();

        let metadata = metadata();
        let created = metadata.topics().iter().find(|it| it.name() == topic);
        assert_eq!(created.unwrap().partitions()[0].replicas().len(), 3);
        let resource = ResourceSpecifier::Topic(topic);
        let options = AdminOptions::new();
        let described = admin.describe_configs([&resource], &options);
        let settings = described.await.unwrap().remove(0).unwrap();
        let minimum = settings.get("min.insync.replicas").unwrap();
        assert_eq!(minimum.value.as_deref(), Some("2"));
    }
}
