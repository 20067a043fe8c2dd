//! Keeps a job's progress in a data source, and sends its occurrences through the outbox.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::client::set_send_headers;
use corriere_core::{Destination, MessageId, SendOptions, Timestamp};
use corriere_sql::{JobRow, Outbox};

use super::occurrence::message_for;
use super::store::{JobStore, Progress};

#[derive(Debug)]
pub(crate) struct SqlStore {
    row: JobRow,
    queue: Destination,
}

impl SqlStore {
    pub(crate) fn new(outbox: &Outbox, queue: Destination) -> Self {
        Self { row: outbox.job(queue.name()), queue }
    }
}

#[async_trait]
impl JobStore for SqlStore {
    async fn load(&self, now: Timestamp) -> Result<Progress> {
        let ([claimed, completed, failed], is_running) = self.row.load(now).await?;
        Ok(Progress { claimed, completed, failed, is_running })
    }

    async fn claim(&self, previous: Timestamp, occurrence: Timestamp) -> Result<()> {
        let mut message = message_for(occurrence);
        // The id becomes the inbox key, so an occurrence takes effect once even if clocks disagree by hours.
        let id = MessageId { producer: "ID:job".into(), sequence: occurrence.0 };
        set_send_headers(&mut message, &self.queue, &id, &SendOptions::default(), occurrence);
        Ok(self.row.claim(previous, occurrence, message).await?)
    }

    async fn reset(&self, previous: Timestamp, now: Timestamp) -> Result<()> {
        Ok(self.row.reset(previous, now).await?)
    }

    async fn lease(&self, holder: &str) -> Result<bool> {
        Ok(self.row.lease(holder).await?)
    }

    fn renewal_interval(&self) -> Duration {
        self.row.lease_duration() / 3
    }

    async fn finish(&self, holder: &str, completed: Timestamp, failed: Timestamp) -> Result<()> {
        Ok(self.row.finish(holder, completed, failed).await?)
    }
}
