//! Shows the queues in PostgreSQL to the messages API.

use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use corriere_container::messages::{
    Catalog, CatalogProvider, Count, MessagePage, Operation, Query, QueueSummary, QueuedMessage, Source,
    State,
};
use corriere_core::{ConnectionFactory, Destination, Value, dead_letter};
use corriere_postgres::{MessageRow, QueueCounts, Queues, Selection};

inventory::submit!(CatalogProvider(open));

fn open(factory: &ConnectionFactory) -> Option<Arc<dyn Catalog>> {
    Some(Arc::new(PostgresCatalog(Queues::of(factory)?)))
}

#[derive(Debug)]
struct PostgresCatalog(Queues);

impl PostgresCatalog {
    fn summarize(&self, counts: QueueCounts) -> QueueSummary {
        let QueueCounts { queue, topic, subscription, is_consumed, states, is_complete } = counts;
        let address = topic.as_ref().unwrap_or(&queue);
        let destination = if address.contains("://") { address.parse().ok() } else { None };
        let mut summary = QueueSummary::new(queue.clone(), destination);
        summary.subscription = subscription;
        summary.is_unconsumed = !is_consumed;
        summary.has_dead_letters = queue.starts_with("queue://DLQ.");
        for state in State::ALL {
            let mut count = match states.get(state.name()) {
                Some(&(messages, oldest)) => Count::exactly(messages, Some(oldest)),
                None => Count::exactly(0, None),
            };
            count.is_complete = is_complete;
            let selection = Selection { queues: self.0.clone(), queue: queue.clone(), state: state.name() };
            summary.set(state, Some(count), Some(Arc::new(Rows { selection, state })));
        }
        summary
    }
}

#[async_trait]
impl Catalog for PostgresCatalog {
    fn key(&self) -> String {
        format!("{} {}", self.0.url(), self.0.schema())
    }

    async fn queues(&self, expected: &[String], is_watching: bool) -> Result<Vec<QueueSummary>> {
        let queues = self.0.counts(expected, is_watching).await?;
        Ok(queues.into_iter().map(|counts| self.summarize(counts)).collect())
    }

    async fn has_receiver(&self, destination: &Destination) -> Result<bool> {
        Ok(self.0.has_receiver(destination).await?)
    }
}

#[derive(Debug)]
struct Rows {
    selection: Selection,
    state: State,
}

#[async_trait]
impl Source for Rows {
    fn operations(&self) -> &'static [Operation] {
        use Operation::{Delete, List, Purge, RunNow};
        match self.state {
            State::Waiting => &[List, Delete, Purge],
            State::Scheduled | State::Retrying => &[List, RunNow, Delete, Purge],
            _ => &[List],
        }
    }

    async fn list(&self, query: Query<'_>) -> Result<MessagePage> {
        let (after, limit) = (i64::try_from(query.after).unwrap_or(i64::MAX), i32::try_from(query.limit)?);
        let (ids, examined, next) = self.selection.search(query.search, after, limit).await?;
        let mut page = MessagePage::default();
        page.messages = self.selection.read(&ids).await?.into_iter().map(describe).collect();
        page.examined = examined.unsigned_abs();
        page.next = next.map(|id| id.to_string());
        Ok(page)
    }

    async fn get(&self, id: &str) -> Result<Option<QueuedMessage>> {
        let Ok(id) = id.parse::<i64>() else { return Ok(None) };
        Ok(self.selection.read(&[id]).await?.pop().map(describe))
    }

    async fn delete(&self, id: &str) -> Result<bool> {
        let Ok(id) = id.parse::<i64>() else { return Ok(false) };
        Ok(self.selection.delete(&[id]).await? > 0)
    }

    async fn run_now(&self, id: &str) -> Result<bool> {
        let Ok(id) = id.parse::<i64>() else { return Ok(false) };
        Ok(self.selection.run_now(id).await?)
    }

    async fn purge(&self) -> Result<u64> {
        Ok(self.selection.purge().await?)
    }
}

fn describe(row: MessageRow) -> QueuedMessage {
    let mut message = QueuedMessage::new(row.id.to_string(), row.message);
    // A dead letter is a new row, whose headers describe the failure.
    let cause = message.message.properties().get(dead_letter::CAUSE).and_then(Value::as_str);
    message.last_error = row.last_error.or_else(|| cause.map(str::to_owned));
    message.attempts = row.failures.saturating_add(dead_letter::attempts(&message.message).unwrap_or(0));
    message.due_at = row.due_at;
    message
}
