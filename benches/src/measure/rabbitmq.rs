//! Compares the framework on RabbitMQ with a hand-written `lapin` loop that gives the same
//! guarantees.

#[path = "../../../tests/src/rabbitmq.rs"]
#[allow(
    dead_code,
    unreachable_pub,
    reason = "the file is shared with the integration tests"
)]
pub(super) mod fixture;

use std::path::Path;

use anyhow::{Result, ensure};
use futures_util::TryStreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions,
    ConfirmSelectOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties};
use serde_json::Value;

use super::framework;
use super::options::{Load, unused_name};
use crate::driver::{self, Encoder, Meter, Producer, Shape, Stamp};

/// The prefetch count of the hand-written `lapin` consumer. It is larger than the framework's
/// default, so that it never limits the baseline.
const PREFETCH: u16 = 1_000;
/// The minimum warm-up, which is needed because RabbitMQ loads its code lazily.
const WARM_UP_SECONDS: f64 = 1.5;

pub(super) async fn measure(mut load: Load, directory: &Path) -> Result<Value> {
    ensure!(
        load.shape.batch == 1,
        "the `lapin` loop does not support --batch"
    );
    ensure!(
        load.pipeline.is_none(),
        "the `lapin` loop does not support --pipeline"
    );
    let mut broker = None;
    let url = load.shape.url.get_or_insert_with(|| {
        broker
            .insert(fixture::RabbitMq::start(1, directory, ""))
            .url(0)
    });
    let amqp_url = url.replacen("rabbitmq", "amqp", 1);
    load.shape.persistent = true;
    load.shape.warm_up = load.shape.warm_up.max(WARM_UP_SECONDS);
    let mut result = framework::measure(&load, directory).await?;
    result["lapin_msgs_per_s"] =
        Box::pin(lapin_loop(&load.shape, &amqp_url)).await?["msgs_per_s"].take();
    Ok(result)
}

async fn lapin_loop(shape: &Shape, url: &str) -> Result<Value> {
    let (meter, queue) = (
        Meter::leak(shape.payload, shape.window, 1),
        unused_name("lapin"),
    );
    let connect = async || {
        Connection::connect(url, ConnectionProperties::default())
            .await?
            .create_channel()
            .await
    };
    let (consumer, publisher) = (connect().await?, connect().await?);
    let mut arguments = FieldTable::default();
    arguments.insert(
        "x-queue-type".into(),
        AMQPValue::LongString("quorum".into()),
    );
    let durable = QueueDeclareOptions {
        durable: true,
        ..QueueDeclareOptions::default()
    };
    consumer
        .queue_declare(queue.into(), durable, arguments)
        .await?;
    consumer
        .basic_qos(PREFETCH, BasicQosOptions::default())
        .await?;
    let deliveries = consumer
        .basic_consume(
            queue.into(),
            "".into(),
            BasicConsumeOptions::default(),
            FieldTable::default(),
        )
        .await?;
    let receiver = tokio::spawn(deliveries.try_for_each(move |delivery| async move {
        meter.record_body(&delivery.data);
        delivery.ack(BasicAckOptions::default()).await.map(drop)
    }));
    publisher
        .confirm_select(ConfirmSelectOptions::default())
        .await?;
    let producer = LapinProducer {
        channel: publisher,
        queue,
        encoder: Encoder::new(shape.json, &meter.padding),
    };
    let producers = vec![producer; shape.producers as usize];
    let result = driver::run(shape, meter, producers).await;
    receiver.abort();
    result
}

#[derive(Clone)]
struct LapinProducer {
    channel: Channel,
    queue: &'static str,
    encoder: Encoder,
}

impl Producer for LapinProducer {
    async fn send(&mut self, stamp: Stamp) -> Result<()> {
        let text = self.encoder.encode(stamp)?;
        let options = BasicPublishOptions {
            mandatory: true,
            immediate: false,
        };
        let persistent = BasicProperties::default().with_delivery_mode(2);
        let confirm = self
            .channel
            .basic_publish(
                "".into(),
                self.queue.into(),
                options,
                text.as_bytes(),
                persistent,
            )
            .await?;
        ensure!(
            confirm.await? == Confirmation::Ack(None),
            "RabbitMQ rejected a message"
        );
        Ok(())
    }
}
