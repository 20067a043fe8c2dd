//! Lets an operator search and change the messages of a queue.

use std::fmt;

use corriere_core::provider::ProviderError;
use corriere_core::{DiscardReason, Message, Timestamp};
use sqlx::FromRow;
use sqlx::postgres::PgRow;

use crate::database::Statement;
use crate::failure::Failure;
use crate::queues::Queues;
use crate::record::{decode, report_discarded, stored};

/// The number of messages that one search for free text examines.
const MAX_EXAMINED_MESSAGES: i32 = 50_000;
/// The total size of the payloads after which a search for free text ends.
const MAX_EXAMINED_BYTES: i64 = 256 << 20;
/// The number of messages that one statement examines. `queue_read` is slow for many more.
const BATCH_MESSAGES: usize = 500;
/// Tells for each message whether it may contain `$2`, which is ASCII in lower case, or has the
/// escape `$3`. A payload can quadruple as text, so a large one is left to the caller.
const MAY_CONTAIN: &str = r#"SELECT id, octet_length(body)::bigint, CASE
    WHEN octet_length(body) > 1048576 OR position($3 IN body) > 0 THEN true
    ELSE strpos(lower((encode(body, 'escape') || headers) COLLATE "C"), $2) > 0 END
    FROM corriere.queue_read($1)"#;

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

/// The id by which an operator names a message.
///
/// A message that replaces another can inherit its position in the queue. The position alone would
/// then let an action touch a message that the operator has never seen.
#[derive(Clone, Copy, Debug)]
pub struct RowId {
    /// The column `id`, which orders the queue.
    pub position: i64,
    /// The column `revision`, if the message has inherited its position.
    revision: Option<i64>,
}

impl RowId {
    /// Parses the forms `17` and `17.20`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let Some((position, revision)) = text.split_once('.') else {
            return Some(Self {
                position: text.parse().ok()?,
                revision: None,
            });
        };
        Some(Self {
            position: position.parse().ok()?,
            revision: Some(revision.parse().ok()?),
        })
    }

    fn from_row(row: &PgRow) -> Result<Self, Failure> {
        let (position, revision) = FromRow::from_row(row)?;
        Ok(Self { position, revision })
    }
}

impl fmt::Display for RowId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.revision {
            Some(revision) => write!(f, "{}.{revision}", self.position),
            None => write!(f, "{}", self.position),
        }
    }
}

/// A search condition that the database applies, so that it need not send every message to this
/// process.
#[derive(Clone, Copy, Debug)]
pub struct Prefilter<'a> {
    /// A message id, a correlation id, a group, or a part of the payload.
    pub text: &'a str,
    /// Whether any payload with JSON's `\u00` escapes also matches, because the payload could
    /// contain the search text in escaped form.
    pub may_be_escaped: bool,
    /// Whether the text is ASCII that matches in either letter case, and in any part of a header.
    pub is_free_text: bool,
}

/// A stored message.
#[derive(Debug)]
pub struct MessageRow {
    /// The row's id.
    pub id: RowId,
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
    /// Searches the messages whose positions are above `after`.
    ///
    /// Returns the positions of the matches, the number of examined messages, and the position
    /// after which to continue. The search stops at `limit` matches, or when the matches' payloads
    /// add up to `max_bytes`.
    pub async fn search(
        &self,
        prefilter: Option<Prefilter<'_>>,
        after: i64,
        limit: i32,
        max_bytes: i64,
    ) -> Result<(Vec<i64>, i64, Option<i64>), ProviderError> {
        if let Some(prefilter) = prefilter
            && prefilter.is_free_text
        {
            return self
                .search_text(prefilter.text, after, limit, max_bytes)
                .await;
        }
        let statement =
            self.statement("SELECT * FROM corriere.queue_search($1, $2, $3, $4, $5, $6, $7)");
        let statement = statement
            .bind(prefilter.map(|it| it.text))
            .bind(prefilter.is_some_and(|it| it.may_be_escaped));
        self.fetch(statement.bind(after).bind(limit).bind(max_bytes))
            .await
    }

    /// Does for free text what the routine `queue_search` does for an exact value.
    async fn search_text(
        &self,
        text: &str,
        after: i64,
        limit: i32,
        max_bytes: i64,
    ) -> Result<(Vec<i64>, i64, Option<i64>), ProviderError> {
        let (positions, next) = self.positions(after, MAX_EXAMINED_MESSAGES).await?;
        let database = &self.queues.instance().database;
        let mut found = Vec::new();
        let mut found_bytes = 0;
        let mut examined = 0;
        let mut examined_bytes = 0;
        let mut last = after;

        for batch in positions.chunks(BATCH_MESSAGES) {
            let statement = database
                .statement(MAY_CONTAIN)
                .bind(batch)
                .bind(text.to_ascii_lowercase())
                .bind(br"\u00".as_slice());
            let convert = |row: &PgRow| Ok(<(i64, i64, bool)>::from_row(row)?);
            for (position, bytes, may_contain) in self.fetch_all(statement, convert).await? {
                if found.len() >= limit.unsigned_abs() as usize
                    || found_bytes >= max_bytes
                    || examined_bytes >= MAX_EXAMINED_BYTES
                {
                    return Ok((found, examined, Some(last)));
                }
                last = position;
                examined += 1;
                examined_bytes += bytes;
                if may_contain {
                    found.push(position);
                    found_bytes += bytes;
                }
            }
        }
        Ok((found, examined, next))
    }

    /// Returns the first `limit` positions above `after`, and the position after which to continue.
    async fn positions(
        &self,
        after: i64,
        limit: i32,
    ) -> Result<(Vec<i64>, Option<i64>), ProviderError> {
        let statement = self.statement("SELECT corriere.queue_in_state($1, $2, $3, $4)");
        let (positions,): (Vec<i64>,) = self.fetch(statement.bind(after).bind(limit)).await?;
        let is_full = positions.len() >= limit.unsigned_abs() as usize;
        let next = if is_full {
            positions.last().copied()
        } else {
            None
        };
        Ok((positions, next))
    }

    /// Returns the first `limit` ids above `after`, and the position after which to continue. No
    /// payload is read.
    pub async fn ids(
        &self,
        after: i64,
        limit: i32,
    ) -> Result<(Vec<RowId>, Option<i64>), ProviderError> {
        let (positions, next) = self.positions(after, limit).await?;
        let database = &self.queues.instance().database;
        let statement = database.statement("SELECT * FROM corriere.queue_revisions($1)");
        Ok((
            self.fetch_all(statement.bind(positions), RowId::from_row)
                .await?,
            next,
        ))
    }

    /// Returns the messages at `positions` that are still in the queue.
    pub async fn read(&self, positions: &[i64]) -> Result<Vec<MessageRow>, ProviderError> {
        let statement = self.statement(
            "SELECT id, CASE WHEN revision > id THEN revision END, failures, last_error, \
             (extract(epoch FROM due_at) * 1000)::bigint, headers, body \
             FROM corriere.queue_read($3), corriere.queue_held_up(now()) AS held_up \
             WHERE queue = $1 AND corriere.queue_shown_state(state, delayed_as, due_at, consumer = ANY (held_up)) = $2",
        );
        self.fetch_all(statement.bind(positions), message_row).await
    }

    /// Ends the delays of the messages among `ids` that are not about to run, and returns their
    /// number.
    pub async fn run_now(&self, ids: &[RowId]) -> Result<u64, ProviderError> {
        let count = self
            .change("SELECT corriere.queue_run_now($1, $2, $3, $4)", ids)
            .await?;
        self.queues.instance().announce_returns();
        Ok(count.unsigned_abs())
    }

    /// Deletes the messages among `ids` that are not about to run, and returns their number.
    pub async fn delete(&self, ids: &[RowId]) -> Result<u64, ProviderError> {
        let count = self
            .change("SELECT corriere.queue_delete($1, $2, $3, $4)", ids)
            .await?;
        report_discarded(DiscardReason::Purged, &self.queue, count);
        // Wake the receivers, because later messages of the same groups may have been waiting
        // behind the deleted messages.
        self.queues.instance().announce_returns();
        Ok(count.unsigned_abs())
    }

    /// Calls a routine that changes the messages with `ids`, and returns their number.
    async fn change(&self, sql: &'static str, ids: &[RowId]) -> Result<i64, ProviderError> {
        let positions = Vec::from_iter(ids.iter().map(|id| id.position));
        let revisions = Vec::from_iter(ids.iter().filter_map(|id| id.revision));
        let (count,) = self
            .fetch(self.statement(sql).bind(positions).bind(revisions))
            .await?;
        Ok(count)
    }

    fn statement(&self, sql: &'static str) -> Statement {
        self.queues
            .instance()
            .database
            .statement(sql)
            .bind(&self.queue)
            .bind(self.state)
    }

    async fn fetch_all<T>(
        &self,
        statement: Statement,
        convert: fn(&PgRow) -> Result<T, Failure>,
    ) -> Result<Vec<T>, ProviderError> {
        let rows = self.queues.instance().database.fetch_all(statement).await;
        rows.and_then(|rows| rows.iter().map(convert).collect())
            .map_err(|failure| self.queues.error(failure))
    }

    async fn fetch<T: for<'r> FromRow<'r, PgRow>>(
        &self,
        statement: Statement,
    ) -> Result<T, ProviderError> {
        let row = self.queues.instance().database.fetch_one(statement).await;
        row.and_then(|row| Ok(T::from_row(&row)?))
            .map_err(|failure| self.queues.error(failure))
    }
}

fn message_row(row: &PgRow) -> Result<MessageRow, Failure> {
    let (position, revision, failures, last_error, due_ms): (
        i64,
        Option<i64>,
        i32,
        Option<String>,
        Option<i64>,
    ) = FromRow::from_row(row)?;
    let stored = stored(row)?;
    Ok(MessageRow {
        id: RowId { position, revision },
        failures: failures.unsigned_abs(),
        last_error,
        due_at: due_ms.map(|millis| Timestamp(millis.unsigned_abs())),
        message: decode(&stored).unwrap_or_else(|| Message::from_bytes(stored.body)),
    })
}
