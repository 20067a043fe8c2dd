//! Lets an operator search and change the messages of a queue.

use corriere_core::provider::ProviderError;
use corriere_core::{DiscardReason, Message, Timestamp};
use sqlx::FromRow;
use sqlx::postgres::PgRow;

use crate::database::Statement;
use crate::failure::Failure;
use crate::queues::Queues;
use crate::record::{decode, report_discarded, stored};

/// The messages of one queue in one state. Each method fails if the database is unavailable.
#[derive(Debug)]
pub struct Selection {
    /// The queues of the database.
    pub queues: Queues,
    /// The value of the column `queue`.
    pub queue: String,
    /// The state of the messages: `waiting`, `scheduled`, `retrying` or `running`.
    pub state: &'static str,
}

/// A stored message.
#[derive(Debug)]
pub struct MessageRow {
    /// The row's id.
    pub id: i64,
    /// The number of failed attempts.
    pub failures: u32,
    /// The error of the last failed attempt.
    pub last_error: Option<String>,
    /// The end of the message's delay.
    pub due_at: Option<Timestamp>,
    /// The message, or only its bytes if the row is damaged.
    pub message: Message,
}

impl Selection {
    /// Returns the ids above `after` that match, the number of examined messages, and where to continue. It stops at
    /// `limit` matches, or when their payloads have `max_bytes`.
    pub async fn search(
        &self,
        text: Option<&str>,
        after: i64,
        limit: i32,
        max_bytes: i64,
    ) -> Result<(Vec<i64>, i64, Option<i64>), ProviderError> {
        let statement = self.statement("SELECT * FROM corriere.queue_search($1, $2, $3, $4, $5, $6)");
        self.fetch(statement.bind(text).bind(after).bind(limit).bind(max_bytes)).await
    }

    /// Returns the first `limit` ids above `after`, without reading any payload.
    pub async fn ids(&self, after: i64, limit: i32) -> Result<Vec<i64>, ProviderError> {
        let statement = self.statement("SELECT corriere.queue_in_state($1, $2, $3, $4)");
        let (ids,) = self.fetch(statement.bind(after).bind(limit)).await?;
        Ok(ids)
    }

    /// Returns the messages among `ids` that are still in the queue.
    pub async fn read(&self, ids: &[i64]) -> Result<Vec<MessageRow>, ProviderError> {
        let statement = self.statement(
            "SELECT id, failures, last_error, (extract(epoch FROM due_at) * 1000)::bigint, headers, body \
             FROM corriere.queue_read($3), corriere.queue_held_up(now()) AS held_up \
             WHERE queue = $1 AND corriere.queue_shown_state(state, delayed_as, due_at, consumer = ANY (held_up)) = $2",
        );
        let rows = self.queues.instance().database.fetch_all(statement.bind(ids)).await;
        rows.and_then(|rows| rows.iter().map(message_row).collect())
            .map_err(|failure| self.queues.error(failure))
    }

    /// Ends the delays of the messages among `ids` that are not about to run, and returns their number.
    pub async fn run_now(&self, ids: &[i64]) -> Result<u64, ProviderError> {
        let (count,): (i64,) =
            self.fetch(self.statement("SELECT corriere.queue_run_now($1, $2, $3)").bind(ids)).await?;
        self.queues.instance().announce_returns();
        Ok(count.unsigned_abs())
    }

    /// Deletes the messages among `ids` that are not about to run, and returns their number.
    pub async fn delete(&self, ids: &[i64]) -> Result<u64, ProviderError> {
        let (count,): (i64,) =
            self.fetch(self.statement("SELECT corriere.queue_delete($1, $2, $3)").bind(ids)).await?;
        report_discarded(DiscardReason::Purged, &self.queue, count);
        // The groups of the deleted messages can continue.
        self.queues.instance().announce_returns();
        Ok(count.unsigned_abs())
    }

    fn statement(&self, sql: &'static str) -> Statement {
        self.queues.instance().database.statement(sql).bind(&self.queue).bind(self.state)
    }

    async fn fetch<T: for<'r> FromRow<'r, PgRow>>(&self, statement: Statement) -> Result<T, ProviderError> {
        let row = self.queues.instance().database.fetch_one(statement).await;
        row.and_then(|row| Ok(T::from_row(&row)?)).map_err(|failure| self.queues.error(failure))
    }
}

fn message_row(row: &PgRow) -> Result<MessageRow, Failure> {
    let (id, failures, last_error, due_ms): (i64, i32, Option<String>, Option<i64>) = FromRow::from_row(row)?;
    let stored = stored(row)?;
    Ok(MessageRow {
        id,
        failures: failures.unsigned_abs(),
        last_error,
        due_at: due_ms.map(|millis| Timestamp(millis.unsigned_abs())),
        message: decode(&stored).unwrap_or_else(|| Message::from_bytes(stored.body)),
    })
}
