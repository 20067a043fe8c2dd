//! Exposes the queues in PostgreSQL to the operators' API.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use corriere_container::internal::{QueueSummaryInternals, QueuedMessageInternals};
use corriere_container::service::condition;
use corriere_container::service::messages::{Catalog, CatalogProvider};
use corriere_container::service::source::{
    Listing, ListingBuilder, MAX_EXAMINED_MESSAGES, MAX_PAGE_BYTES, Query, Source,
};
use corriere_container::service::{Backend, Count, Operation, QueueSummary, QueuedMessage, State};
use corriere_core::{ConnectionFactory, Destination, Value, dead_letter};
use corriere_postgres::{MessageRow, Prefilter, QueueCounts, Queues, RowId, Selection, StateCount};

/// The maximum number of messages that one statement reads.
const MAX_READ_MESSAGES: usize = 250;
/// The maximum number of payload bytes that are read for one page. The limit does not apply if the
/// query names the ids.
const MAX_READ_BYTES: i64 = 8 << 20;

inventory::submit!(CatalogProvider(open));

fn open(factory: &ConnectionFactory) -> Option<Arc<dyn Catalog>> {
    Some(Arc::new(PostgresCatalog(Queues::of(factory)?)))
}

#[derive(Debug)]
struct PostgresCatalog(Queues);

impl PostgresCatalog {
    fn summarize(&self, counts: QueueCounts) -> QueueSummary {
        let QueueCounts {
            queue,
            topic,
            subscription,
            is_consumed,
            states,
        } = counts;
        let address = topic.as_ref().unwrap_or(&queue);
        let destination = if address.contains("://") {
            address.parse().ok()
        } else {
            None
        };
        let mut summary = QueueSummary::new(queue.clone(), destination);
        summary.subscription = subscription;
        summary.is_unconsumed = !is_consumed;
        summary.is_dead_letter_queue = queue.starts_with("queue://DLQ.");

        for state in [
            State::Waiting,
            State::Scheduled,
            State::Retrying,
            State::Running,
        ] {
            let selection = Selection {
                queues: self.0.clone(),
                queue: queue.clone(),
                state: state.name(),
            };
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
        Ok(queues
            .into_iter()
            .map(|counts| self.summarize(counts))
            .collect())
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

/// The rows that may belong to a page. Each row must still be read to find out whether it matches
/// the query.
struct Candidates {
    positions: Vec<i64>,
    /// The number of rows that the database has ruled out.
    excluded: u64,
    /// The position after which there are more candidates.
    next: Option<i64>,
}

impl Rows {
    /// Answers a count that has no condition, without reading any payload.
    async fn count_all(&self, after: i64, limit: usize) -> Result<Listing> {
        let (ids, next) = self.selection.ids(after, limit.try_into()?).await?;
        Ok(Listing {
            ids: ids.iter().map(RowId::to_string).collect(),
            examined: ids.len() as u64,
            next: next.map(i64::unsigned_abs),
            ..Listing::default()
        })
    }

    async fn candidates(&self, query: &Query, after: i64, limit: usize) -> Result<Candidates> {
        if let Some(ids) = &query.ids {
            let ids = ids.iter().filter_map(|id| RowId::parse(id));
            let mut positions = Vec::from_iter(ids.map(|id| id.position).filter(|it| *it > after));
            positions.sort_unstable();
            positions.dedup();
            return Ok(Candidates {
                positions,
                excluded: 0,
                next: None,
            });
        }

        let prefilter =
            condition::Prefilter::ignoring_case(&query.conditions).map(|it| Prefilter {
                text: it.text,
                may_be_escaped: it.may_be_escaped,
                is_free_text: it.is_free_text,
            });
        let (positions, examined, next) = self
            .selection
            .search(prefilter, after, limit.try_into()?, MAX_READ_BYTES)
            .await?;
        Ok(Candidates {
            excluded: examined.unsigned_abs() - positions.len() as u64,
            positions,
            next,
        })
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
            State::Scheduled | State::Retrying => {
                &[Operation::List, Operation::RunNow, Operation::Delete]
            }
            _ => &[Operation::List],
        }
    }

    async fn list(&self, query: &Query) -> Result<Listing> {
        let after = i64::try_from(query.after).unwrap_or(i64::MAX);
        let selects_all =
            query.conditions.is_empty() && query.cause.is_none() && query.ids.is_none();
        if selects_all && query.is_count {
            return self.count_all(after, query.limit).await;
        }

        // If each candidate is expected to match, there is no need to read beyond the page.
        let all_match = query.cause.is_none() && query.conditions.is_empty();
        let limit = if all_match {
            query.limit
        } else {
            MAX_EXAMINED_MESSAGES as usize
        };
        let candidates = self.candidates(query, after, limit).await?;

        let mut builder = ListingBuilder::new(query, MAX_PAGE_BYTES);
        for positions in candidates
            .positions
            .chunks(limit.clamp(1, MAX_READ_MESSAGES))
        {
            for row in self.selection.read(positions).await? {
                if !builder.examine(row.id.position.unsigned_abs(), describe(row)) {
                    return Ok(builder.finish());
                }
            }
        }

        let mut listing = builder.finish();
        listing.examined += candidates.excluded;
        listing.next = candidates.next.map(i64::unsigned_abs);
        Ok(listing)
    }

    async fn apply(&self, operation: Operation, ids: &[String]) -> Result<u64> {
        let ids = Vec::from_iter(ids.iter().filter_map(|id| RowId::parse(id)));
        if operation == Operation::RunNow {
            return Ok(self.selection.run_now(&ids).await?);
        }
        Ok(self.selection.delete(&ids).await?)
    }
}

fn describe(row: MessageRow) -> QueuedMessage {
    let mut message = QueuedMessage::new(row.id.to_string(), row.message);
    // Dead-lettering inserts a new row, so the error of a dead letter comes from its properties
    // instead of the row's columns.
    let cause = message
        .message
        .properties()
        .get(dead_letter::CAUSE)
        .and_then(Value::as_str);
    message.last_error = row.last_error.or_else(|| cause.map(str::to_owned));
    message.attempts = Some(
        row.failures
            .saturating_add(dead_letter::attempts(&message.message).unwrap_or(0)),
    );
    message.due_at = row.due_at;
    message
}
