//! Compares the framework on Kafka and NATS with hand-written loops on the same clients.

mod backlog;
mod kafka;
mod nats;

use std::path::Path;

use anyhow::{Result, ensure};
use clap::Subcommand;
use serde_json::Value;

pub(super) use self::kafka::start as start_kafka;
use super::options::Load;

#[derive(Debug, Subcommand)]
pub(crate) enum Scenario {
    /// Measure a template and a listener on Kafka, and an `rdkafka` loop.
    Kafka(Load),
    /// Measure how fast a listener and an `rdkafka` loop drain a topic.
    KafkaBacklog {
        /// URL of a node that is already running and warm.
        #[arg(long)]
        url: Option<String>,
        #[arg(long, default_value_t = 1_500_000)]
        messages: u32,
    },
    /// Measure 64 workers and 1 worker on one Kafka partition, with 1,000 keys and a 10 ms handler.
    KafkaKeys,
    /// Measure a template and a listener on NATS, and an `async-nats` loop.
    Nats(Load),
    /// Measure how fast a listener and an `async-nats` loop drain a stream.
    NatsBacklog {
        #[arg(long, default_value_t = 400_000)]
        messages: u32,
    },
}

impl Scenario {
    pub(super) async fn measure(self, directory: &Path) -> Result<Value> {
        if let Self::Kafka(load) | Self::Nats(load) = &self {
            ensure!(
                load.shape.batch == 1,
                "the hand-written loops do not support --batch"
            );
        }
        match self {
            Self::Kafka(load) => Box::pin(kafka::measure(load, directory)).await,
            Self::KafkaBacklog { url, messages } => {
                Box::pin(kafka::measure_backlog(url, messages, directory)).await
            }
            Self::KafkaKeys => Box::pin(kafka::measure_keys(directory)).await,
            Self::Nats(load) => Box::pin(nats::measure(load, directory)).await,
            Self::NatsBacklog { messages } => {
                Box::pin(nats::measure_backlog(messages, directory)).await
            }
        }
    }
}
