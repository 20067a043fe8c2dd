//! Reads and writes the metadata of a JetStream consumer, which is all that its processes can share
//! about a message.

use std::collections::HashMap;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::consumers::Consumer;
use crate::error::Failure;

/// A consumer's metadata, with the rest of its configuration, which an update must repeat.
#[derive(Deserialize)]
pub(super) struct ConsumerMetadata {
    config: RawConfig,
    ack_floor: AckFloor,
}

/// A consumer's configuration, including the settings that `async-nats` does not know.
#[derive(Deserialize, Serialize)]
struct RawConfig {
    #[serde(default)]
    metadata: HashMap<String, String>,
    #[serde(flatten)]
    settings: Map<String, Value>,
}

#[derive(Deserialize)]
struct AckFloor {
    stream_seq: u64,
}

impl ConsumerMetadata {
    pub(super) async fn read(consumer: &Consumer) -> Result<Self, Failure> {
        consumer
            .connection
            .call(&consumer.operation("INFO"), None)
            .await
    }

    pub(super) fn entries(&mut self) -> &mut HashMap<String, String> {
        &mut self.config.metadata
    }

    /// Returns the position in the stream up to which all messages are acknowledged.
    pub(super) fn ack_floor(&self) -> u64 {
        self.ack_floor.stream_seq
    }

    /// NATS has no conditional update, so a process that writes at the same moment can undo this
    /// one.
    pub(super) async fn write(self, consumer: &Consumer) -> Result<(), Failure> {
        let request =
            json!({ "stream_name": consumer.stream, "action": "update", "config": self.config });
        consumer
            .connection
            .call::<IgnoredAny>(&consumer.operation("CREATE"), Some(request))
            .await?;
        Ok(())
    }
}
