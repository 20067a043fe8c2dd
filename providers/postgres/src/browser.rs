//! Browses a queue.

use std::collections::VecDeque;
use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::internal::MessageInternals;
use corriere_core::provider::ProviderError;
use corriere_core::{Destination, Message, NativeRecord};
use corriere_provider_kit::Browser;
use sqlx::Row;

use crate::client::Client;
use crate::failure::Failure;
use crate::instance::Instance;
use crate::record::{IS_REDELIVERED, decode, stored};

const PAGE_MESSAGES: usize = 32;

/// The ids of the messages that a queue had when browsing began.
///
/// A database cursor is not used, because it would hold a connection and keep vacuum from removing
/// dead rows.
pub(crate) struct Snapshot {
    instance: Arc<Instance>,
    client: Arc<Client>,
    ids: VecDeque<i64>,
}

impl Snapshot {
    pub(crate) async fn take(
        instance: Arc<Instance>,
        client: Arc<Client>,
        queue: &Destination,
    ) -> Result<Self, ProviderError> {
        // Include the scheduled messages that are due, whose state changes only at a claim.
        let list = "SELECT ARRAY (SELECT id FROM corriere.queue_contents($1) WHERE state <> 'scheduled' \
                    OR id IN (SELECT id FROM corriere.queue_messages \
                    WHERE queue = $1 AND state = 'scheduled' AND due_at <= now()) \
                    ORDER BY priority DESC, id)";
        let row = instance
            .fetch_one(
                &client,
                instance.database.statement(list).bind(queue.to_string()),
            )
            .await;
        let row = row.map_err(|failure| client.error(failure))?;
        let ids: Vec<i64> = row.try_get(0).map_err(|error| client.error(error))?;
        Ok(Self {
            instance,
            client,
            ids: ids.into(),
        })
    }

    async fn read(&self, ids: Vec<i64>) -> Result<Vec<Message>, Failure> {
        let database = &self.instance.database;
        let statement = database
            .statement(
                "SELECT id, queue, failures, flags, headers, body FROM corriere.queue_read($1)",
            )
            .bind(ids);

        let mut messages = Vec::new();
        for row in self.instance.fetch_all(&self.client, statement).await? {
            let failures: i32 = row.try_get("failures")?;
            let flags: i16 = row.try_get("flags")?;
            let delivery_count = failures
                .unsigned_abs()
                .max((flags & IS_REDELIVERED != 0).into())
                + 1;
            // Skip a damaged message. The consumer that receives it will dead-letter it.
            if let Some(mut message) = decode(&stored(&row)?) {
                let id: i64 = row.try_get("id")?;
                let queue: &str = row.try_get("queue")?;
                message.set_native_record(NativeRecord::new(
                    queue.into(),
                    None,
                    id.cast_unsigned(),
                    None,
                    None,
                ));
                messages.push(message.received(delivery_count));
            }
        }

        Ok(messages)
    }
}

#[async_trait]
impl Browser for Snapshot {
    async fn next_page(&mut self) -> Result<Vec<Message>, ProviderError> {
        while !self.ids.is_empty() {
            let ids = self
                .ids
                .drain(..self.ids.len().min(PAGE_MESSAGES))
                .collect();
            let page = self
                .read(ids)
                .await
                .map_err(|failure| self.client.error(failure))?;
            if !page.is_empty() {
                return Ok(page);
            }
        }
        Ok(Vec::new())
    }
}
