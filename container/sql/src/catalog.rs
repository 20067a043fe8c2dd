//! Shows the queues in PostgreSQL to the operators' API.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use corriere_container::internal::{QueueSummaryInternals, QueuedMessageInternals};
use corriere_container::service::messages::{Catalog, CatalogProvider};
use corriere_container::service::source::{Listing, Query, Source, row_ids};
use corriere_container::service::{Backend, Count, Operation, QueueSummary, QueuedMessage, State};
use corriere_core::{ConnectionFactory, Destination, Value, dead_letter};
use corriere_postgres::{MessageRow, QueueCounts, Queues, Selection, StateCount};

/// The most messages, and the most bytes of their payloads, that one page reads from the database.
const MAX_READ_MESSAGES: usize = 1_000;
const MAX_READ_BYTES: i64 = 8 << 20;

inventory::submit!(CatalogProvider(open));

fn open(factory: &ConnectionFactory) -> Option<Arc<dyn Catalog>> {
    Some(Arc::new(PostgresCatalog(Queues::of(factory)?)))
}

#[derive(Debug)]
struct PostgresCatalog(Queues);

impl PostgresCatalog {
    fn summarize(&self, counts: QueueCounts) -> QueueSummary {
        let QueueCounts { queue, topic, subscription, is_consumed, states } = counts;
        let address = topic.as_ref().unwrap_or(&queue);
        let destination = if address.contains("://") { address.parse().ok() } else { None };
        let mut summary = QueueSummary::new(queue.clone(), destination);
        summary.subscription = subscription;
        summary.is_unconsumed = !is_consumed;
        summary.is_dead_letter_queue = queue.starts_with("queue://DLQ.");
        for state in [State::Waiting, State::Scheduled, State::Retrying, State::Running] {
            let selection = Selection { queues: self.0.clone(), queue: queue.clone(), state: state.name() };
            summary.set(
                state,
                Some(count_of(states.get(state.name()))),
                Some(Arc::new(Rows { selection, state })),
            );
        }
        summary
    }
}

fn count_of(counted: Option<&StateCount>) -> Count {
    let mut count = Count::default();
    count.is_complete = counted.is_none_or(|counted| counted.is_complete);
    if let Some(counted) = counted {
        count.messages = counted.messages;
        count.oldest = counted.oldest;
        count.due = counted.due;
        count.due_for = counted.due_for;
    }
    count
}

#[async_trait]
impl Catalog for PostgresCatalog {
    fn key(&self) -> String {
        format!("{} {}", self.0.url(), self.0.schema())
    }

    async fn queues(&self, expected: &[String], max_age: Duration) -> Result<Vec<QueueSummary>> {
        let queues = self.0.counts(expected, max_age).await?;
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

impl Rows {
    /// Returns the ids that the database can select by itself, the number of messages that it has examined, and the id
    /// after which the next page begins.
    async fn find(&self, query: &Query, must_read: bool) -> Result<(Vec<i64>, i64, Option<i64>)> {
        let after = i64::try_from(query.after).unwrap_or(i64::MAX);
        let limit = if must_read { query.limit.min(MAX_READ_MESSAGES) } else { query.limit };
        let mut ids = match query.row_ids() {
            Some(ids) => signed(ids),
            None if query.search.is_none() && !must_read => {
                self.selection.ids(after, i32::try_from(limit)? + 1).await?
            }
            None => {
                let max_bytes = if must_read { MAX_READ_BYTES } else { i64::MAX };
                return Ok(self
                    .selection
                    .search(query.search.as_deref(), after, limit.try_into()?, max_bytes)
                    .await?);
            }
        };
        let has_more = ids.len() > limit;
        ids.truncate(limit);
        let next = if has_more { ids.last().copied() } else { None };
        let examined = ids.len().try_into()?;
        Ok((ids, examined, next))
    }
}

#[async_trait]
impl Source for Rows {
    fn backend(&self) -> Backend {
        Backend::Database
    }

    fn operations(&self) -> &'static [Operation] {
        match self.state {
            State::Waiting => &[Operation::List, Operation::Delete],
            State::Scheduled | State::Retrying => &[Operation::List, Operation::RunNow, Operation::Delete],
            _ => &[Operation::List],
        }
    }

    async fn list(&self, query: &Query) -> Result<Listing> {
        let must_read = !query.is_count || query.cause.is_some() || query.ids.is_some();
        let (ids, examined, next) = self.find(query, must_read).await?;
        let mut listing = Listing {
            examined: examined.unsigned_abs(),
            next: next.map(i64::unsigned_abs),
            ..Listing::default()
        };
        if !must_read {
            listing.ids = ids.iter().map(i64::to_string).collect();
            return Ok(listing);
        }
        listing.messages = self.selection.read(&ids).await?.into_iter().map(describe).collect();
        // The database has applied the search, unless the ids were given.
        listing
            .messages
            .retain(|it| if query.ids.is_some() { query.selects(it) } else { query.has_cause_of(it) });
        listing.ids = listing.messages.iter().map(|message| message.id.clone()).collect();
        Ok(listing)
    }

    async fn apply(&self, operation: Operation, ids: &[String]) -> Result<u64> {
        let ids = signed(row_ids(ids));
        if operation == Operation::RunNow {
            return Ok(self.selection.run_now(&ids).await?);
        }
        Ok(self.selection.delete(&ids).await?)
    }
}

fn signed(ids: Vec<u64>) -> Vec<i64> {
    ids.into_iter().map(u64::cast_signed).collect()
}

fn describe(row: MessageRow) -> QueuedMessage {
    let mut message = QueuedMessage::new(row.id.to_string(), row.message);
    // A dead letter is a new row, whose headers describe the failure.
    let cause = message.message.properties().get(dead_letter::CAUSE).and_then(Value::as_str);
    message.last_error = row.last_error.or_else(|| cause.map(str::to_owned));
    message.attempts =
        Some(row.failures.saturating_add(dead_letter::attempts(&message.message).unwrap_or(0)));
    message.due_at = row.due_at;
    message
}
