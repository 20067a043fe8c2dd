//! Measures the NATS provider on one server. It does not fsync, because the disk would hide the
//! cost of the client.

use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use async_nats::HeaderMap;
use async_nats::header::NATS_MESSAGE_ID;
use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::{self, stream};
use futures_util::TryStreamExt;
use serde_json::{Value, json};

use super::backlog::Backlog;
use crate::driver::{self, Encoder, Meter, Producer, Shape, Stamp};
use crate::measure::framework;
use crate::measure::options::Load;
use crate::measure::programs::Server;

/// The name of the loop's stream, subject and consumer.
const NAME: &str = "loop";

pub(super) async fn measure(mut load: Load, directory: &Path) -> Result<Value> {
    ensure!(
        load.shape.url.is_none(),
        "the `async-nats` loop does not support --url"
    );
    let server = Server::start_nats(1, false, directory)?.remove(0);
    load.shape.url = Some(server.url.clone());
    load.shape.persistent = true;
    let mut result = framework::measure(&load, directory).await?;
    result["loop_msgs_per_s"] =
        Box::pin(hand_written_loop(&load.shape, &server.url)).await?["msgs_per_s"].take();
    Ok(result)
}

pub(super) async fn measure_backlog(messages: u32, directory: &Path) -> Result<Value> {
    let server = Server::start_nats(1, false, directory)?.remove(0);
    let backlog = Backlog::fill(&server.url, "listener", messages, false).await?;
    let listener = backlog.drain(backlog.listener("listener")).await?;

    let consumer = Box::pin(create_consumer(&server.url)).await?;
    let backlog = Backlog::fill(&server.url, NAME, messages, false).await?;
    let receiver = tokio::spawn(consume(consumer.messages().await?, move |payload| {
        backlog.record_json(payload)
    }));
    let by_hand = tokio::select! {
        rate = backlog.rate() => rate?,
        failure = receiver => return failure?,
    };
    Ok(json!({ "msgs_per_s": listener, "loop_msgs_per_s": by_hand }))
}

async fn create_consumer(url: &str) -> Result<PullConsumer> {
    let receiving = jetstream::new(async_nats::connect(url).await?);
    let stream = stream::Config {
        name: NAME.to_owned(),
        retention: stream::RetentionPolicy::WorkQueue,
        ..stream::Config::default()
    };
    let consumer = pull::Config {
        durable_name: Some(NAME.to_owned()),
        max_ack_pending: -1,
        ..pull::Config::default()
    };
    Ok(receiving
        .create_stream(stream)
        .await?
        .create_consumer(consumer)
        .await?)
}

async fn hand_written_loop(shape: &Shape, url: &str) -> Result<Value> {
    let meter = Meter::leak(shape.payload, shape.window, 1);
    let consumer = Box::pin(create_consumer(url)).await?;
    let receiver = tokio::spawn(consume(consumer.messages().await?, move |payload| {
        meter.record_body(payload);
        Ok(())
    }));
    let sending = jetstream::new(async_nats::connect(url).await?);
    let encoder = Encoder::new(shape.json, &meter.padding);
    let senders = (0..shape.producers)
        .map(|id| Sender {
            context: sending.clone(),
            encoder: encoder.clone(),
            id: id.to_string(),
            sent: 0,
        })
        .collect();
    tokio::select! {
        result = driver::run(shape, meter, senders) => result,
        failure = receiver => failure?,
    }
}

async fn consume(
    mut messages: pull::Stream,
    handle: impl Fn(&[u8]) -> Result<()>,
) -> Result<Value> {
    while let Some(message) = messages.try_next().await? {
        handle(&message.payload)?;
        message.ack().await.map_err(|error| anyhow!(error))?;
    }
    Err(anyhow!("NATS ended the consumer"))
}

struct Sender {
    context: jetstream::Context,
    encoder: Encoder,
    id: String,
    sent: u64,
}

impl Producer for Sender {
    async fn send(&mut self, stamp: Stamp) -> Result<()> {
        // As in the provider, the id makes it safe to repeat a send.
        self.sent += 1;
        let mut headers = HeaderMap::new();
        headers.insert(NATS_MESSAGE_ID, format!("{}-{}", self.id, self.sent));
        let payload = self.encoder.encode(stamp)?.into();
        self.context
            .publish_with_headers(NAME, headers, payload)
            .await?
            .await?;
        Ok(())
    }
}
