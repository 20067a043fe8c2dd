//! Kafka Streams copies a record's headers, including its ids, to each record that it derives from
//! it.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use corriere::prelude::*;
use corriere::sql::sqlx::AnyPool;
use parking_lot::Mutex;
use rdkafka::Message as _;
use rdkafka::consumer::{Consumer as _, StreamConsumer};
use rdkafka::message::Header;
use rdkafka::producer::{FutureProducer, FutureRecord};

use crate::support::{SERVER, TIMEOUT, fixture, native_client, or_timeout, url, wait_until};

const ORDERS_TOPIC: &str = "streams.orders";
const LINES_TOPIC: &str = "streams.lines";

static ORDERS: Mutex<Vec<Vec<u32>>> = Mutex::new(Vec::new());
static LINES: Mutex<Vec<u32>> = Mutex::new(Vec::new());

/// Starts the application, which ends when the child is dropped.
fn start_splitter(directory: &Path) -> Child {
    Command::new("java")
        .args([
            "-XX:TieredStopAtLevel=1",
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
        ])
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/java/Splitter.java"
        ))
        .args([&SERVER.kafka.servers(), ORDERS_TOPIC, LINES_TOPIC])
        .arg(directory)
        .env("CLASSPATH", fixture::class_path())
        .stdin(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Publishes the topic's first record again under a new message id, as a relay does after a crash.
async fn repeat_first_order() {
    let config = native_client("streams.relay");
    let (producer, consumer): (FutureProducer, StreamConsumer) =
        (config.create().unwrap(), config.create().unwrap());
    consumer.subscribe(&[ORDERS_TOPIC]).unwrap();
    let first = or_timeout(consumer.recv()).await.unwrap().detach();
    let new_id = Header {
        key: "jms-message-id",
        value: Some("ID:relay:1"),
    };
    let record = FutureRecord::<(), _>::to(ORDERS_TOPIC).payload(first.payload().unwrap());
    producer
        .send(
            record.headers(first.headers().unwrap().clone().insert(new_id)),
            TIMEOUT,
        )
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka and Kafka Streams; run `cargo xtask release-check slow`"]
async fn inbox_handles_each_record_that_kafka_streams_splits_off_and_skips_a_repeated_outbox_row() {
    let directory = tempfile::tempdir().unwrap();
    let orders = ListenerDef::new("orders", async |order: Vec<u32>, _: Inbox| {
        ORDERS.lock().push(order);
    });
    let lines = ListenerDef::new("lines", async |line: u32, _: Inbox| LINES.lock().push(line));
    let builder = Application::without_config()
        .set(
            "connection_factories.main.url",
            url("&kafka.group.id=splits&kafka.partitions=1"),
        )
        .set(
            "data_sources.db.url",
            format!("sqlite:{}", directory.path().join("db").display()),
        )
        .listeners([orders.queue(ORDERS_TOPIC), lines.queue(LINES_TOPIC)]);
    let app = or_timeout(Box::pin(builder.start())).await.unwrap();
    let template = app.template().unwrap();
    let pool = app.bean::<AnyPool>("db").unwrap();

    let mut transaction = pool.begin_write().await.unwrap();
    template
        .to(ORDERS_TOPIC)
        .convert_and_send_in(&mut transaction, &[1, 1, 1])
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    wait_until("the outbox has published its row", || {
        !ORDERS.lock().is_empty()
    })
    .await;
    repeat_first_order().await;
    template
        .to(ORDERS_TOPIC)
        .convert_and_send(&[2, 2, 3])
        .await
        .unwrap();
    wait_until("the last order arrives", || {
        ORDERS.lock().contains(&vec![2, 2, 3])
    })
    .await;
    assert_eq!(*ORDERS.lock(), [[1, 1, 1], [2, 2, 3]]);

    let mut splitter = start_splitter(directory.path());
    wait_until("the last line arrives", || LINES.lock().contains(&3)).await;
    // Nothing shows that the second three lines come from a duplicate.
    assert_eq!(*LINES.lock(), [1, 1, 1, 1, 1, 1, 2, 2, 3]);
    splitter.wait().unwrap();
    or_timeout(app.stop()).await;
}
