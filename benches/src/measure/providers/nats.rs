//! Measures the NATS provider on one server that fsyncs each message.

use std::path::Path;

use anyhow::{Result, anyhow};
use async_nats::HeaderMap;
use async_nats::header::NATS_MESSAGE_ID;
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::{self, stream};
use futures_util::TryStreamExt;
use serde_json::Value;

use crate::driver::{self, Meter, Producer, Shape, Stamp};
use crate::measure::framework;
use crate::measure::options::Load;
use crate::measure::programs::Server;

/// The name of the loop's stream, subject and consumer.
const NAME: &str = "loop";

pub(super) async fn measure(mut load: Load, directory: &Path) -> Result<Value> {
    let server = Server::start_nats(1, true, directory)?.remove(0);
    load.shape.url = Some(server.url.clone());
    load.shape.persistent = true;
    let mut result = framework::measure(&load, directory).await?;
    result["loop_msgs_per_s"] =
        Box::pin(hand_written_loop(&load.shape, &server.url)).await?["msgs_per_s"].take();
    Ok(result)
}

async fn hand_written_loop(shape: &Shape, url: &str) -> Result<Value> {
    let meter = Meter::leak(shape.payload, shape.window, 1);
    let receiving = jetstream::new(async_nats::connect(url).await?);
    let sending = jetstream::new(async_nats::connect(url).await?);
    let stream = stream::Config {
        name: NAME.to_owned(),
        retention: stream::RetentionPolicy::WorkQueue,
        ..stream::Config::default()
    };
    let consumer =
        pull::Config { durable_name: Some(NAME.to_owned()), max_ack_pending: -1, ..pull::Config::default() };
    let consumer = receiving.create_stream(stream).await?.create_consumer(consumer).await?;
    let receiver = tokio::spawn(consume(consumer.messages().await?, meter));
    let senders = (0..shape.producers)
        .map(|id| Sender { context: sending.clone(), meter, id: id.to_string(), sent: 0 })
        .collect();
    tokio::select! {
        result = driver::run(shape, meter, senders) => result,
        failure = receiver => failure?,
    }
}

async fn consume(mut messages: pull::Stream, meter: &Meter) -> Result<Value> {
    while let Some(message) = messages.try_next().await? {
        meter.record_text(str::from_utf8(&message.payload)?);
        message.ack().await.map_err(|error| anyhow!(error))?;
    }
    Err(anyhow!("NATS ended the consumer"))
}

struct Sender {
    context: jetstream::Context,
    meter: &'static Meter,
    id: String,
    sent: u64,
}

impl Producer for Sender {
    async fn send(&mut self, stamp: Stamp) -> Result<()> {
        // As in the provider, the id makes it safe to repeat a send.
        self.sent += 1;
        let mut headers = HeaderMap::new();
        headers.insert(NATS_MESSAGE_ID, format!("{}-{}", self.id, self.sent));
        let payload = stamp.to_text(&self.meter.padding).into();
        self.context.publish_with_headers(NAME, headers, payload).await?.await?;
        Ok(())
    }
}
