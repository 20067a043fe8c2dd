//! Topics and records that other clients share.

use std::process::Command;

use corriere::prelude::*;
use rdkafka::Message as _;
use rdkafka::consumer::{Consumer as _, StreamConsumer};
use rdkafka::message::{Header, Headers as _, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord, Producer as _};

use crate::support::{
    SERVER, TIMEOUT, connect, fixture, native_client, next_text, or_timeout, queue, send, start,
    url, wait_for_lag,
};

#[derive(Deserialize)]
struct Order {
    item: String,
}

#[derive(Serialize)]
struct Invoice {
    item: String,
}

struct SpringOrders;

#[jms_listener(queue = "spring.orders")]
impl SpringOrders {
    #[jms_handler(type_id = "SpringPeer$Order")]
    async fn bill(
        order: Order,
        #[header("JMSXGroupID")] key: String,
        template: Bean<JmsTemplate>,
    ) -> anyhow::Result<()> {
        template
            .to("spring.invoices")
            .group(key)
            .convert_and_send(&Invoice { item: order.item })
            .await?;
        Ok(())
    }
}

#[jms_listener(queue = "spring.questions")]
async fn double(number: u32) -> u32 {
    2 * number
}

/// Creates the topic of a queue.
async fn declare(session: &Session, name: &str) {
    session
        .create_consumer_with_prefetch(&queue(name), 0)
        .await
        .unwrap()
        .close()
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka and Spring Kafka; run `cargo xtask interop`"]
async fn spring_kafka_and_a_listener_agree_on_types_keys_partitions_and_replies() {
    let url = url("&kafka.partitions=7");
    let config = format!(
        "[connection_factories.main]\nurl = '{url}&kafka.group.id=neighbour'\n\
         [message_converters.typed]\ntype = 'json'\ntype_id_mappings = {{ Invoice = 'SpringPeer$Invoice' }}\n\
         [templates.jms_template]\nmessage_converter = 'typed'"
    );
    let document = corriere::config::Document::from_text("config.toml", &config).unwrap();
    let app = Application::from_document(document)
        .listeners([SpringOrders::DEF, double::DEF])
        .start()
        .await
        .unwrap();
    let session = connect(&url).await.unwrap();
    declare(&session, "spring.invoices").await;
    declare(&session, "spring.answers").await;

    let classes = tempfile::tempdir().unwrap();
    let class_path = std::env::join_paths([&*fixture::class_path(), classes.path()]).unwrap();
    let mut javac = Command::new("javac");
    let mut java = Command::new("java");
    javac
        .args(["-J-XX:TieredStopAtLevel=1", "-proc:none", "-d"])
        .arg(classes.path());
    javac.arg(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/java/SpringPeer.java"
    ));
    java.args([
        "-XX:TieredStopAtLevel=1",
        "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
        "SpringPeer",
    ]);
    java.arg(SERVER.kafka.servers())
        .args(["spring.orders", "spring.invoices", "7"]);
    let [_, printed] = [javac, java].map(|mut command| {
        let output = command.env("CLASSPATH", &class_path).output().unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    });
    for item in ["gzip", "lz4", "none", "snappy", "zstd"] {
        assert!(
            printed.contains(&format!("key-{item} Invoice[item={item}] true")),
            "{printed}"
        );
    }
    assert!(printed.contains("answer 42"), "{printed}");
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn dead_letter_keeps_the_bytes_of_a_record_that_is_too_large_to_send() {
    let session = connect(&url("")).await.unwrap();
    let binary = &[0_u8, 255][..];
    let payload = "x".repeat(2_000_000);
    let error = send(&session, "large", &payload)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("`kafka.message.max.bytes` (1000000)"),
        "{error}"
    );

    declare(&session, "DLQ.large").await;
    let app = start(
        &url(""),
        ListenerDef::new("numbers", async |_: u32| {}).queue("large"),
    )
    .await;
    let mut config = native_client("large");
    config
        .set("message.max.bytes", "3000000")
        .set("compression.type", "lz4");
    let (producer, consumer): (FutureProducer, StreamConsumer) =
        (config.create().unwrap(), config.create().unwrap());
    let header = Header {
        key: "trace",
        value: Some(binary),
    };
    let record = FutureRecord::to("large").key(binary).payload(&payload);
    producer
        .send(
            record.headers(OwnedHeaders::new().insert(header.clone())),
            TIMEOUT,
        )
        .await
        .unwrap();

    consumer.subscribe(&["DLQ.large"]).unwrap();
    let letter = or_timeout(consumer.recv()).await.unwrap();
    assert!(letter.key() == Some(binary) && letter.payload() == Some(payload.as_bytes()));
    assert!(
        letter
            .headers()
            .unwrap()
            .iter()
            .any(|other| other == header)
    );
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn forwarded_record_keeps_its_key() {
    let session = connect(&url("")).await.unwrap();
    declare(&session, "keyed.out").await;
    let listener = ListenerDef::new("forward", async |number: u32| number).queue("keyed.in");
    let app = start(&url(""), listener.set("send_to", "keyed.out")).await;
    let config = native_client("keyed");
    let (producer, consumer): (FutureProducer, StreamConsumer) =
        (config.create().unwrap(), config.create().unwrap());
    consumer.subscribe(&["keyed.out"]).unwrap();
    for key in [&b"text"[..], &[0, 255]] {
        producer
            .send(FutureRecord::to("keyed.in").key(key).payload("1"), TIMEOUT)
            .await
            .unwrap();
        let output = or_timeout(consumer.recv()).await.unwrap();
        assert_eq!(output.key(), Some(key));
        assert!(
            output
                .headers()
                .unwrap()
                .iter()
                .all(|header| !header.key.starts_with("JMS"))
        );
    }
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn expired_record_is_dead_lettered() {
    let app = start(
        &url(""),
        ListenerDef::new("quotes", async |_: u32| {}).queue("quotes"),
    )
    .await;
    let producer: FutureProducer = native_client("quotes").create().unwrap();
    let headers = OwnedHeaders::new().insert(Header {
        key: "jms-expiration",
        value: Some("1"),
    });
    producer
        .send(
            FutureRecord::<(), _>::to("quotes")
                .payload("1")
                .headers(headers),
            TIMEOUT,
        )
        .await
        .unwrap();

    let session = connect(&url("")).await.unwrap();
    let consumer = session.create_consumer(&queue("DLQ.quotes")).await.unwrap();
    let letter = or_timeout(consumer.receive()).await.unwrap().unwrap();
    let cause = letter
        .message()
        .property::<String>("dlqDeliveryFailureCause")
        .unwrap()
        .unwrap();
    assert!(cause.starts_with("expired "), "{cause}");
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn creation_of_topics_can_be_turned_off() {
    let session = connect(&url("&jms.createDestinations=false"))
        .await
        .unwrap();
    let error = send(&session, "managed", "m")
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("`create_destinations` is `false`"),
        "{error}"
    );
    declare(&connect(&url("")).await.unwrap(), "managed").await;
    send(&session, "managed", "m").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn new_group_begins_at_the_start_position() {
    send(&connect(&url("")).await.unwrap(), "history", "old")
        .await
        .unwrap();
    for (start, expected) in [
        ("earliest", "old"),
        ("2001-01-01T00:00:00Z", "old"),
        ("latest", "latest"),
        ("2999-01-01T00:00:00Z", "2999-01-01T00:00:00Z"),
    ] {
        let session = connect(&url(&format!(
            "&kafka.start={start}&kafka.group.id={start}"
        )))
        .await
        .unwrap();
        let consumer = session.create_consumer(&queue("history")).await.unwrap();
        send(&session, "history", start).await.unwrap();
        assert_eq!(next_text(&consumer).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn aborted_records_are_skipped_and_leave_no_lag() {
    let session = connect(&url("")).await.unwrap();
    send(&session, "aborts", "first").await.unwrap();
    let consumer = session.create_consumer(&queue("aborts")).await.unwrap();
    wait_for_lag("aborts", 1).await;

    let producer: FutureProducer = native_client("aborts")
        .set("transactional.id", "aborts")
        .create()
        .unwrap();
    producer.init_transactions(TIMEOUT).unwrap();
    for text in ["aborted", "committed"] {
        producer.begin_transaction().unwrap();
        producer
            .send(FutureRecord::<(), _>::to("aborts").payload(text), TIMEOUT)
            .await
            .unwrap();
        match text {
            "aborted" => producer.abort_transaction(TIMEOUT).unwrap(),
            _ => producer.commit_transaction(TIMEOUT).unwrap(),
        }
    }
    assert_eq!(next_text(&consumer).await, "first");
    let delivery = or_timeout(consumer.receive()).await.unwrap().unwrap();
    assert_eq!(
        delivery.body(),
        Message::from_bytes(b"committed".to_vec()).body()
    );
    wait_for_lag("aborts", 0).await;
}
