//! Counts the crashes that a message causes, in the metadata of its JetStream consumer.
//!
//! The delivery count of NATS cannot tell them from the restarts of processes that had only
//! prefetched the message. A suspect's count therefore rises before its handler starts, and is
//! removed if the process survives.

use std::collections::HashMap;

use async_nats::jetstream::consumer::Config;

use super::metadata::ConsumerMetadata;
use crate::consumers::Consumer;
use crate::error::Failure;

/// The start of a metadata key, which ends with the message's position in the stream.
const KEY_PREFIX: &str = "corriere.crashes.";

pub(super) struct CrashCounts {
    consumer: Consumer,
    /// The counts when the receiver opened, by position. That is recent enough, because each crash
    /// causes a restart.
    counts: HashMap<u64, u32>,
    running: Option<u64>,
}

#[derive(Clone, Copy)]
enum Change {
    Increment,
    Decrement,
    Remove,
}

impl CrashCounts {
    pub(super) fn new(consumer: Consumer, config: &Config) -> Self {
        let counts = config.metadata.iter().filter_map(|(key, count)| {
            Some((
                key.strip_prefix(KEY_PREFIX)?.parse::<u64>().ok()?,
                count.parse::<u32>().ok()?,
            ))
        });
        Self {
            consumer,
            counts: counts.collect(),
            running: None,
        }
    }

    pub(super) fn get(&self, position: u64) -> u32 {
        self.counts.get(&position).copied().unwrap_or(0)
    }

    /// Records which suspect a crash would now count against.
    ///
    /// The previous suspect loses its count, unless it `has_only_waited` without running.
    pub(super) async fn set_running(&mut self, position: Option<u64>, has_only_waited: bool) {
        if self.running == position {
            return;
        }
        match self.running {
            Some(waiting) if has_only_waited => self.store(waiting, Change::Decrement).await,
            Some(survived) => {
                self.counts.remove(&survived);
                self.store(survived, Change::Remove).await;
            }
            None => {}
        }
        if let Some(position) = position {
            self.store(position, Change::Increment).await;
        }
        self.running = position;
    }

    /// Removes the count of an acknowledged message.
    pub(super) async fn forget(&mut self, position: u64) {
        if self.counts.remove(&position).is_some() {
            self.store(position, Change::Remove).await;
        }
    }

    async fn store(&self, position: u64, change: Change) {
        if let Err(failure) = Box::pin(self.try_store(position, change)).await {
            tracing::warn!(consumer = self.consumer.name, position, %failure, "cannot store the crash count of a message");
        }
    }

    async fn try_store(&self, position: u64, change: Change) -> Result<(), Failure> {
        let mut metadata = ConsumerMetadata::read(&self.consumer).await?;
        let key = format!("{KEY_PREFIX}{position}");
        let count: u32 = metadata
            .entries()
            .remove(&key)
            .and_then(|count| count.parse().ok())
            .unwrap_or(0);
        let count = match change {
            Change::Increment => count.saturating_add(1),
            Change::Decrement => count.saturating_sub(1),
            Change::Remove => 0,
        };
        if count > 0 {
            metadata.entries().insert(key, count.to_string());
        }
        metadata.write(&self.consumer).await
    }
}
