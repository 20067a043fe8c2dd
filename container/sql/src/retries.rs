//! The table in which messages wait for a retry that their broker cannot delay.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use corriere_container::dead_letters::MAX_PAGE_BYTES;
use corriere_container::retry_table::{RetryTable, StoredRetry, Wait};
use corriere_core::provider::Cause;
use corriere_core::{Message, Timestamp, dead_letter};
use corriere_database::{DataSource, Namespace, Schema, SqlError};
use corriere_provider_kit::plain::row::Stored;
use futures_util::TryStreamExt;
use sqlx::any::AnyRow;
use sqlx::{Any, AnyPool, Row};

use crate::dead_letters::{self, id_column};
use crate::outbox::{BeginWrite, keys, row};

pub(crate) const SCHEMA: Schema<'_> = Schema {
    component: "retries",
    versions: &[&[
        // `claims` counts the leases since the last outcome. The other columns are like those of the dead letters.
        "CREATE TABLE IF NOT EXISTS corriere_retries (id {serial}, source {key} NOT NULL, due_at BIGINT NOT NULL, \
         failures BIGINT NOT NULL, claims BIGINT NOT NULL, holder {key} NOT NULL, leased_until BIGINT NOT NULL, \
         cause {blob} NOT NULL, raw_headers {blob} NOT NULL, headers {text} NOT NULL, body {blob} NOT NULL)",
        "CREATE INDEX corriere_retries_due ON corriere_retries (source, due_at, id)",
        "CREATE INDEX corriere_retries_source ON corriere_retries (source, id)",
    ]],
    routines: &[],
    oldest_compatible: 1,
};

/// The columns that [`decode`] reads.
const SELECT: &str =
    "SELECT id, due_at, failures, claims, cause, raw_headers, headers, body FROM corriere_retries";
/// Keeps a due time from overflowing.
const MAX_DELAY: Duration = Duration::from_hours(100 * 365 * 24);
const MAX_CAUSE_BYTES: usize = 4_096;

#[derive(Debug)]
pub(crate) struct Retries {
    pool: AnyPool,
    namespace: Namespace,
    lease: Duration,
}

impl Retries {
    /// Creates or upgrades the table. `pool` must not be the application's, whose connections the handlers can use up.
    pub(crate) async fn open(source: &DataSource, pool: AnyPool, lease: Duration) -> Result<Self, SqlError> {
        SCHEMA.migrate(source).await?;
        Ok(Self { pool, namespace: source.namespace().clone(), lease })
    }

    /// Returns the ids of the messages to claim.
    async fn find_due(&self, owner: &str, limit: usize, for_batch: bool) -> Result<Vec<u64>> {
        // As a subquery, the time is a constant, with which the index can be searched.
        let select = format!(
            "SELECT id, failures + claims FROM corriere_retries \
             WHERE source = ? AND due_at <= (SELECT {{now}}) AND leased_until < {{now}} ORDER BY due_at, id LIMIT {limit}"
        );
        let select = sqlx::query_as::<Any, (i64, i64)>(self.namespace.sql(&select)).bind(source(owner));
        let mut ids = Vec::new();
        for (id, deliveries) in select.fetch_all(&self.pool).await? {
            ids.push(id.unsigned_abs());
            if for_batch && deliveries > 0 {
                break;
            }
        }
        Ok(ids)
    }

    /// Applies an operator's `change` to a message that is not leased. Returns whether there is one.
    async fn change_waiting(&self, change: &str, owner: &str, id: u64) -> Result<bool> {
        let statement =
            self.namespace.sql(&format!("{change} WHERE source = ? AND id = ? AND leased_until < {{now}}"));
        let statement = sqlx::query(statement).bind(source(owner)).bind(id_column(id));
        Ok(statement.execute(&self.pool).await?.rows_affected() > 0)
    }
}

#[async_trait]
impl RetryTable for Retries {
    async fn add(&self, owner: &str, messages: &[(&Message, Wait)]) -> Result<()> {
        let insert = self.namespace.sql(
            "INSERT INTO corriere_retries (source, due_at, failures, claims, holder, leased_until, cause, raw_headers, \
             headers, body) VALUES (?, {now} + ?, ?, 0, '', 0, ?, ?, ?, ?)",
        );
        let mut transaction = self.pool.begin_write().await?;
        for (message, wait) in messages {
            let letter = to_letter(message)?;
            let stored = Stored::of(&letter);
            sqlx::query(insert.clone())
                .bind(source(owner))
                .bind(millis(wait.delay))
                .bind(i64::from(wait.failures))
                .bind(cause(wait))
                .bind(dead_letters::raw_headers(&letter)?)
                .bind(stored.headers)
                .bind(&*stored.body)
                .execute(&mut *transaction)
                .await?;
        }
        Ok(transaction.commit().await?)
    }

    async fn claim(
        &self,
        owner: &str,
        holder: &str,
        limit: usize,
        for_batch: bool,
    ) -> Result<Vec<StoredRetry>> {
        let ids = id_list(&self.find_due(owner, limit, for_batch).await?);
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        // Another instance may have taken some meanwhile.
        let update = format!(
            "UPDATE corriere_retries SET holder = ?, leased_until = {{now}} + ?, claims = claims + 1 \
             WHERE id IN ({ids}) AND due_at <= {{now}} AND leased_until < {{now}}"
        );
        sqlx::query(self.namespace.sql(&update))
            .bind(holder)
            .bind(millis(self.lease))
            .execute(&self.pool)
            .await?;
        let select =
            self.namespace.sql(&format!("{SELECT} WHERE id IN ({ids}) AND holder = ? ORDER BY due_at, id"));
        let rows = sqlx::query(select).bind(holder).fetch_all(&self.pool).await?;
        rows.iter().map(decode).collect()
    }

    fn lease_duration(&self) -> Duration {
        self.lease
    }

    async fn renew(&self, holder: &str, ids: &[u64]) -> Result<()> {
        let ids = id_list(ids);
        let update = format!(
            "UPDATE corriere_retries SET leased_until = {{now}} + ? WHERE id IN ({ids}) AND holder = ?"
        );
        sqlx::query(self.namespace.sql(&update))
            .bind(millis(self.lease))
            .bind(holder)
            .execute(&self.pool)
            .await?;
        Ok(())
    }

    async fn release(&self, holder: &str, id: u64, wait: Option<&Wait>) -> Result<()> {
        let changes = if wait.is_some() {
            "claims = 0, due_at = {now} + ?, failures = ?, cause = ?"
        } else {
            "claims = claims - 1"
        };
        let update = format!(
            "UPDATE corriere_retries SET holder = '', leased_until = 0, {changes} WHERE id = ? AND holder = ?"
        );
        let mut update = sqlx::query(self.namespace.sql(&update));
        if let Some(wait) = wait {
            update = update.bind(millis(wait.delay)).bind(i64::from(wait.failures)).bind(cause(wait));
        }
        update.bind(id_column(id)).bind(holder).execute(&self.pool).await?;
        Ok(())
    }

    async fn finish(&self, id: u64) -> Result<()> {
        let delete = sqlx::query(self.namespace.sql("DELETE FROM corriere_retries WHERE id = ?"));
        delete.bind(id_column(id)).execute(&self.pool).await?;
        Ok(())
    }

    async fn count(&self, owner: &str) -> Result<u64> {
        let select = self.namespace.sql("SELECT COUNT(*) FROM corriere_retries WHERE source = ?");
        let count: i64 = sqlx::query_scalar(select).bind(source(owner)).fetch_one(&self.pool).await?;
        Ok(count.unsigned_abs())
    }

    async fn list(&self, owner: &str, after: u64, limit: usize) -> Result<Vec<StoredRetry>> {
        let select =
            self.namespace.sql(&format!("{SELECT} WHERE source = ? AND id > ? ORDER BY id LIMIT {limit}"));
        let mut rows = sqlx::query(select).bind(source(owner)).bind(id_column(after)).fetch(&self.pool);
        let (mut retries, mut bytes) = (Vec::new(), 0);
        while bytes < MAX_PAGE_BYTES
            && let Some(row) = rows.try_next().await?
        {
            let retry = decode(&row)?;
            bytes += retry.message.size();
            retries.push(retry);
        }
        Ok(retries)
    }

    async fn run_now(&self, owner: &str, id: u64) -> Result<bool> {
        self.change_waiting("UPDATE corriere_retries SET due_at = {now}", owner, id).await
    }

    async fn delete(&self, owner: &str, id: u64) -> Result<bool> {
        self.change_waiting("DELETE FROM corriere_retries", owner, id).await
    }
}

/// Returns `message` as a dead letter that still expires. That form has its origin and its place in the broker.
fn to_letter(message: &Message) -> Result<Message> {
    let origin = message.headers().destination.as_ref().context("the message has no destination")?;
    let unreceived = Arc::new(message.clone()).unreceived();
    let mut letter = dead_letter::build(&unreceived, origin, &Cause::failure(""), 0, Timestamp(0));
    letter.headers_mut().expiration = message.headers().expiration;
    Ok(letter)
}

fn decode(row: &AnyRow) -> Result<StoredRetry> {
    let number = |index: usize| row.try_get::<i64, _>(index).map(i64::unsigned_abs);
    let mut message = dead_letters::decode(&keys::blob(row, 5)?, row::stored(row, 6)?);
    let (origin, expiration) = (message.original_destination(), message.headers().expiration);
    if let Some(origin) = &origin {
        message = dead_letter::restore(&message, origin);
        message.headers_mut().expiration = expiration;
    }
    Ok(StoredRetry {
        id: number(0)?,
        message,
        is_damaged: origin.is_none(),
        failures: u32::try_from(number(2)?).unwrap_or(u32::MAX),
        crashes: u32::try_from(number(3)?.saturating_sub(1)).unwrap_or(u32::MAX),
        error: String::from_utf8_lossy(&keys::blob(row, 4)?).into_owned(),
        due_at: Timestamp(number(1)?),
    })
}

fn source(owner: &str) -> String {
    keys::bounded(owner.to_owned())
}

fn cause(wait: &Wait) -> Vec<u8> {
    wait.error.as_bytes()[..wait.error.floor_char_boundary(MAX_CAUSE_BYTES)].to_vec()
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.min(MAX_DELAY).as_millis()).unwrap_or(i64::MAX)
}

fn id_list(ids: &[u64]) -> String {
    Vec::from_iter(ids.iter().map(u64::to_string)).join(", ")
}
