//! Measures the Kafka provider on one node and one partition.

#[path = "../../../../tests/src/kafka.rs"]
#[allow(dead_code, unreachable_pub, reason = "the file is shared with the integration tests")]
mod fixture;

use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use corriere::prelude::*;
use futures_util::future::try_join_all;
use rdkafka::consumer::{Consumer, StreamConsumer};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Message as _};
use serde_json::{Value, json};

use self::fixture::Kafka;
use crate::driver::{self, Meter, Producer, Shape, Stamp};
use crate::measure::framework;
use crate::measure::options::Load;
use crate::measure::rabbitmq::fixture::free_port;

const JVM_WARM_UP_SECONDS: f64 = 4.0;
const KEYS: u32 = 1_000;
const HANDLER_TIME: Duration = Duration::from_millis(10);
const MESSAGES_PER_WORKER: u32 = 300;

pub(super) async fn measure(mut load: Load, directory: &Path) -> Result<Value> {
    let kafka = Kafka::start(1, directory, "auto.create.topics.enable=true");
    load.shape.url = Some(kafka.url());
    load.shape.persistent = true;
    load.shape.warm_up = load.shape.warm_up.max(JVM_WARM_UP_SECONDS);
    // Otherwise the client that runs second would find a faster JVM.
    hand_written_loop(&load.shape, &kafka, "warm-up").await?;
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
    let consumer: StreamConsumer = ClientConfig::new()
        .set("bootstrap.servers", kafka.servers())
        .set("group.id", topic)
        .set("topic.metadata.refresh.interval.ms", "1000")
        .set("auto.offset.reset", "earliest")
        .set("enable.auto.offset.store", "false")
        .set("auto.commit.interval.ms", "100")
        .create()?;
    consumer.subscribe(&[topic])?;
    let receiver = tokio::spawn(consume(consumer, meter));
    let senders = (0..shape.producers).map(|_| Sender { producer: producer.clone(), topic, meter }).collect();
    let result = driver::run(shape, meter, senders).await;
    receiver.abort();
    // The consumer must leave its group before the node stops.
    receiver.await.unwrap_or(Ok(()))?;
    result
}

async fn consume(consumer: StreamConsumer, meter: &Meter) -> Result<()> {
    loop {
        // The topic is missing until the first send. The meter notices any error that loses a record.
        if let Ok(record) = consumer.recv().await {
            meter.record_text(str::from_utf8(record.payload().unwrap_or_default())?);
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

pub(super) async fn measure_keys(directory: &Path) -> Result<Value> {
    let kafka = Kafka::start(1, directory, "");
    let one = drain_keys(&kafka.url(), "one", 1).await?;
    let many = drain_keys(&kafka.url(), "many", 64).await?;
    Ok(json!({ "msgs_per_s": many, "one_worker_msgs_per_s": one }))
}

/// Fills a queue, and returns the rate at which `workers` drain it, from the first delivery to the last.
async fn drain_keys(url: &str, queue: &'static str, workers: u32) -> Result<f64> {
    let (meter, messages) = (Meter::leak(1_024, 0, 1), workers * MESSAGES_PER_WORKER);
    let builder = || Application::builder().set("connection_factories.main.url", url);
    let app = builder().listeners(Vec::<ListenerDef>::new()).start().await?;
    let template = app.template()?;
    let send_key = async |key: u32| {
        for sequence in (key..messages).step_by(KEYS as usize) {
            let text = Stamp { sequence, ..Stamp::default() }.to_text(&meter.padding);
            template.to(queue).group(key.to_string()).convert_and_send(&text).await?;
        }
        anyhow::Ok(())
    };
    try_join_all((0..KEYS).map(&send_key)).await?;
    app.stop().await;

    let begin: &'static OnceLock<Instant> = Box::leak(Box::default());
    let handler = async move |text: String| {
        begin.get_or_init(Instant::now);
        tokio::time::sleep(HANDLER_TIME).await;
        meter.record_text(&text);
    };
    let listener =
        ListenerDef::new("keys", handler).queue(queue).set("concurrency", format!("{workers}-{workers}"));
    let app = builder().listeners([listener]).start().await?;
    let (_, end) = meter.wait_for(&[messages]).await?;
    app.stop().await;
    let elapsed = end - *begin.get().context("no message arrived")?;
    Ok((f64::from(messages) / elapsed.as_secs_f64()).round())
}
