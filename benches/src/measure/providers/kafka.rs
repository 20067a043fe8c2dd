//! Measures the Kafka provider on one node and one partition.

#[path = "../../../../tests/src/kafka.rs"]
#[allow(dead_code, unreachable_pub, reason = "the file is shared with the integration tests")]
mod fixture;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use corriere::prelude::*;
use rdkafka::consumer::{Consumer, StreamConsumer};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Message as _};
use serde_json::{Value, json};

use self::fixture::Kafka;
use super::backlog::Backlog;
use crate::driver::{self, Meter, Order, Producer, Shape, Stamp};
use crate::measure::framework;
use crate::measure::options::Load;
use crate::measure::rabbitmq::fixture::free_port;

const JVM_WARM_UP_SECONDS: f64 = 4.0;
const BACKLOG_MESSAGES: u32 = 200_000;
const HANDLER_TIME: Duration = Duration::from_millis(10);
const MESSAGES_PER_WORKER: u32 = 300;

pub(super) async fn measure(mut load: Load, directory: &Path) -> Result<Value> {
    let kafka = Kafka::start(1, directory, "auto.create.topics.enable=true");
    load.shape.url = Some(kafka.url());
    load.shape.persistent = true;
    load.shape.warm_up = load.shape.warm_up.max(JVM_WARM_UP_SECONDS);
    // Otherwise the client that runs second would find a faster JVM.
    hand_written_loop(&load.shape, &kafka, "warm-up").await?;
    framework::measure(&load, directory).await?;
    let mut result = framework::measure(&load, directory).await?;
    result["loop_msgs_per_s"] = hand_written_loop(&load.shape, &kafka, "loop").await?["msgs_per_s"].take();
    Ok(result)
}

async fn hand_written_loop(shape: &Shape, kafka: &Kafka, topic: &'static str) -> Result<Value> {
    let meter = Meter::leak(shape.payload, shape.window, 1);
    let producer: FutureProducer = ClientConfig::new()
        .set("bootstrap.servers", kafka.servers())
        .set("enable.idempotence", "true")
        .set("linger.ms", "0")
        .create()?;
    let senders = (0..shape.producers).map(|_| Sender { producer: producer.clone(), topic, meter }).collect();
    let handle = move |payload: &[u8]| {
        meter.record_text(str::from_utf8(payload)?);
        anyhow::Ok(())
    };
    consume_during(kafka, topic, handle, driver::run(shape, meter, senders)).await
}

async fn consume_during<T>(
    kafka: &Kafka,
    topic: &str,
    handle: impl Fn(&[u8]) -> Result<()> + Send + 'static,
    measurement: impl Future<Output = Result<T>>,
) -> Result<T> {
    let consumer: StreamConsumer = ClientConfig::new()
        .set("bootstrap.servers", kafka.servers())
        .set("group.id", topic)
        .set("topic.metadata.refresh.interval.ms", "1000")
        .set("fetch.queue.backoff.ms", "10")
        .set("auto.offset.reset", "earliest")
        .set("enable.auto.offset.store", "false")
        .set("auto.commit.interval.ms", "100")
        .create()?;
    consumer.subscribe(&[topic])?;
    let receiver = tokio::spawn(consume(consumer, handle));
    let result = measurement.await;
    receiver.abort();
    // The consumer must leave its group before the node stops.
    receiver.await.unwrap_or(Ok(()))?;
    result
}

async fn consume(consumer: StreamConsumer, handle: impl Fn(&[u8]) -> Result<()>) -> Result<()> {
    loop {
        // The topic is missing until the first send. The meter notices any error that loses a record.
        if let Ok(record) = consumer.recv().await {
            handle(record.payload().unwrap_or_default())?;
            consumer.store_offset_from_message(&record)?;
        }
    }
}

struct Sender {
    producer: FutureProducer,
    topic: &'static str,
    meter: &'static Meter,
}

impl Producer for Sender {
    async fn send(&mut self, stamp: Stamp) -> Result<()> {
        let text = stamp.to_text(&self.meter.padding);
        let record = FutureRecord::<(), _>::to(self.topic).payload(&text);
        self.producer.send(record, Duration::ZERO).await.map_err(|(error, _)| error)?;
        Ok(())
    }
}

pub(super) async fn measure_backlog(directory: &Path) -> Result<Value> {
    let kafka = Kafka::start(1, directory, "");
    drain_by_hand(&kafka, "warm-up", BACKLOG_MESSAGES / 4).await?;
    let backlog = Backlog::fill(&kafka.url(), "listener", BACKLOG_MESSAGES, false).await?;
    let listener = backlog.drain(backlog.listener("listener")).await?;
    let by_hand = drain_by_hand(&kafka, "loop", BACKLOG_MESSAGES).await?;
    Ok(json!({ "msgs_per_s": listener, "loop_msgs_per_s": by_hand }))
}

async fn drain_by_hand(kafka: &Kafka, topic: &'static str, messages: u32) -> Result<f64> {
    let backlog = Backlog::fill(&kafka.url(), topic, messages, false).await?;
    consume_during(kafka, topic, move |payload| backlog.record_json(payload), backlog.rate()).await
}

pub(super) async fn measure_keys(directory: &Path) -> Result<Value> {
    let kafka = Kafka::start(1, directory, "");
    let one = drain_keys(&kafka.url(), "one", 1).await?;
    let many = drain_keys(&kafka.url(), "many", 64).await?;
    Ok(json!({ "msgs_per_s": many, "one_worker_msgs_per_s": one }))
}

/// Fills a queue, and returns the rate at which `workers` drain it, from the first delivery to the last.
async fn drain_keys(url: &str, queue: &'static str, workers: u32) -> Result<f64> {
    let backlog = Backlog::fill(url, queue, workers * MESSAGES_PER_WORKER, true).await?;
    let handler = async move |order: Order| {
        backlog.record(&order);
        tokio::time::sleep(HANDLER_TIME).await;
    };
    let listener =
        ListenerDef::new("keys", handler).queue(queue).set("concurrency", format!("{workers}-{workers}"));
    backlog.drain(listener).await
}
