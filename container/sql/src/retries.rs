//! The table of stored retries. A failed message waits in this table if its broker cannot delay the
//! retry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Result;
use async_trait::async_trait;
use corriere_container::controls::{EntryKind, ServiceStore};
use corriere_container::lease::Leases;
use corriere_container::service::source::MAX_PAGE_BYTES;
use corriere_container::stored_retries::{
    POLL_INTERVAL, RetryState, RetryStore, StoredRetry, Wait,
};
use corriere_core::{Message, Timestamp};
use corriere_database::{Schema, SqlError, column, is_unavailable};
use corriere_provider_kit::plain::row::Stored;
use sqlx::Row;
use sqlx::any::AnyRow;
use tokio::sync::Mutex;

use crate::database::begin::BEGIN_WRITE;
use crate::database::{Database, LEASE_ROWS, Statement, columns};
use crate::dead_letters::{has_id_among, id_column};
use crate::native_record;
use crate::outbox::row;

pub(crate) const SCHEMA: Schema<'_> = Schema {
    component: "retries",
    versions: &[&[
        // `holder` is the id of the lease under which an instance has claimed the row for
        // processing. `claims` counts how often the row has been claimed since an outcome was last
        // recorded. A job's wait for its lease is not an outcome.
        "CREATE TABLE IF NOT EXISTS corriere_retries (id {serial}, source {key} NOT NULL, due_at BIGINT NOT NULL, \
         failures BIGINT NOT NULL, claims BIGINT NOT NULL, holder {key} NOT NULL, state {key} NOT NULL, \
         cause {blob} NOT NULL, native_record {blob} NOT NULL, headers {text} NOT NULL, body {blob} NOT NULL)",
        "CREATE INDEX corriere_retries_due ON corriere_retries (source, due_at, id)",
        "CREATE INDEX corriere_retries_source ON corriere_retries (source, id)",
    ]],
    routines: &[],
    oldest_compatible: 1,
};

/// The columns that [`decode`] reads.
const SELECT: &str = "SELECT id, due_at, failures, claims, cause, native_record, headers, body, state FROM corriere_retries";
/// Selects a claimed row by its id and its due time. The id alone is not enough, because a promoted
/// replica can give that id to another message.
const IS_SAME_ROW: &str = "id = ? AND due_at = ?";
/// The longest delay that is stored. The limit keeps a due time from overflowing.
const MAX_DELAY: Duration = Duration::from_hours(100 * 365 * 24);
const MAX_CAUSE_BYTES: usize = 4_096;
/// The maximum number of times that a claim searches for due messages, if other instances keep
/// taking them first.
const CLAIM_ATTEMPTS: usize = 4;
/// With at least this many stored retries, the instances share one count instead of each counting
/// the rows. Counting fewer rows costs hardly more than looking up the shared count.
const SHARED_COUNT_MESSAGES: u64 = 1_000;
const SHARED_COUNT_LIFETIME: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(crate) struct Retries {
    database: Database,
    next_due: Mutex<NextDueTimes>,
    latest_counts: Mutex<RetryCounts>,
}

/// The latest count of the messages of each `source`.
#[derive(Debug, Default)]
struct RetryCounts {
    read_at: Option<Instant>,
    counts: BTreeMap<String, u64>,
}

/// When each listener's next stored retry is due. One statement reads these times for all listeners
/// of the process.
#[derive(Debug, Default)]
struct NextDueTimes {
    read_at: Option<Instant>,
    /// For each owner, the milliseconds from `read_at` until its first message is due.
    delays: BTreeMap<String, i64>,
}

/// A due message that no instance has claimed under a valid lease.
struct DueRow {
    id: i64,
    /// The id of the ended lease that last held the row. It is empty if the row has no holder.
    former_holder: String,
}

impl Retries {
    /// Creates or upgrades the table.
    pub(crate) async fn open(database: Database) -> Result<Self, SqlError> {
        database.migrate(&SCHEMA).await?;
        Ok(Self {
            database,
            next_due: Mutex::default(),
            latest_counts: Mutex::default(),
        })
    }

    /// Returns whether an earlier run may have created the table.
    ///
    /// If the database cannot answer, the result is `true`, because the table may contain messages.
    pub(crate) async fn may_exist(database: &Database) -> bool {
        match database
            .fetch_all(database.statement("SELECT id FROM corriere_retries LIMIT 1"))
            .await
        {
            Err(error @ sqlx::Error::Database(_)) => is_unavailable(&error),
            _ => true,
        }
    }

    async fn recent_counts(&self) -> Result<BTreeMap<String, u64>> {
        let mut latest_counts = self.latest_counts.lock().await;
        if latest_counts
            .read_at
            .is_none_or(|time| time.elapsed() >= POLL_INTERVAL)
        {
            let is_large = latest_counts.counts.values().sum::<u64>() >= SHARED_COUNT_MESSAGES;
            let counts = if is_large {
                self.shared_counts().await?
            } else {
                self.count_all().await?
            };
            *latest_counts = RetryCounts {
                read_at: Some(Instant::now()),
                counts,
            };
        }
        Ok(latest_counts.counts.clone())
    }

    async fn shared_counts(&self) -> Result<BTreeMap<String, u64>> {
        if let Some(content) = self
            .database
            .read(EntryKind::Count, SCHEMA.component)
            .await?
            .content
        {
            return Ok(serde_json::from_str(&content)?);
        }

        let counts = self.count_all().await?;
        let content = serde_json::to_string(&counts)?;
        self.database
            .put(
                EntryKind::Count,
                SCHEMA.component,
                &content,
                Some(SHARED_COUNT_LIFETIME),
            )
            .await?;
        Ok(counts)
    }

    async fn count_all(&self) -> Result<BTreeMap<String, u64>> {
        let select = self
            .database
            .statement("SELECT source, COUNT(*) FROM corriere_retries GROUP BY source");
        let mut counts = BTreeMap::new();
        for row in self.database.fetch_all(select).await? {
            counts.insert(
                columns::text(&row, 0)?,
                row.try_get::<i64, _>(1)?.unsigned_abs(),
            );
        }
        Ok(counts)
    }

    /// Assigns the `due` rows to `holder`, except for rows that another instance has taken
    /// meanwhile. Returns the assigned rows.
    async fn take(&self, holder: &str, due: &[DueRow]) -> Result<Vec<StoredRetry>> {
        let ids = Vec::from_iter(due.iter().map(|row| row.id.to_string())).join(", ");
        // A lease that has ended never becomes valid again, so a row that still names its former
        // holder is free.
        let former_holders = BTreeSet::from_iter(due.iter().map(|row| row.former_holder.as_str()));
        let update = self.database.statement(&format!(
            "UPDATE corriere_retries SET holder = ?, claims = claims + 1 \
             WHERE id IN ({ids}) AND due_at <= {{now}} AND holder IN ({})",
            vec!["?"; former_holders.len()].join(", ")
        ));
        self.database
            .execute(
                former_holders
                    .into_iter()
                    .fold(update.bind(holder), Statement::bind),
            )
            .await?;

        let select = self.database.statement(&format!(
            "{SELECT} WHERE id IN ({ids}) AND holder = ? ORDER BY due_at, id"
        ));
        let rows = self.database.fetch_all(select.bind(holder)).await?;
        Ok(rows.iter().map(decode).collect::<sqlx::Result<_>>()?)
    }

    /// Returns up to `limit` due messages of `owner` that are not claimed under a valid lease.
    async fn find_due(&self, owner: &str, limit: usize, for_batch: bool) -> Result<Vec<DueRow>> {
        // In a subquery, the current time is a constant, so the database can search the index with
        // it.
        let select = self.database.statement(&format!(
            "SELECT id, holder, failures + claims FROM corriere_retries \
             WHERE source = ? AND due_at <= (SELECT {{now}}) AND {} ORDER BY due_at, id LIMIT {limit}",
            has_no_lease()
        ));

        let mut due = Vec::new();
        for row in self.database.fetch_all(select.bind(source(owner))).await? {
            due.push(DueRow {
                id: row.try_get(0)?,
                former_holder: columns::text(&row, 1)?,
            });
            let deliveries: i64 = row.try_get(2)?;
            if for_batch && deliveries > 0 {
                break;
            }
        }

        Ok(due)
    }

    /// Applies an operator's `change` to each message in `ids` that is not claimed under a valid
    /// lease. Returns the number of changed messages.
    async fn change_waiting(&self, change: &str, owner: &str, ids: &[u64]) -> Result<u64> {
        let change = format!(
            "{change} WHERE source = ? {} AND {}",
            has_id_among(ids),
            has_no_lease()
        );
        // Each list of ids makes a different statement, and these statements must not fill the
        // connection's cache.
        let statement = self.database.statement(&change).persistent(false);
        Ok(self.database.execute(statement.bind(source(owner))).await?)
    }
}

#[async_trait]
impl RetryStore for Retries {
    async fn add(&self, owner: &str, messages: &[(&Message, Wait)]) -> Result<()> {
        let values = vec!["(?, {now} + ?, ?, 0, '', ?, ?, ?, ?, ?)"; messages.len()].join(", ");
        let mut insert = self.database.statement(&format!(
            "INSERT INTO corriere_retries (source, due_at, failures, claims, holder, state, cause, native_record, \
             headers, body) VALUES {values}"
        ));
        for (message, wait) in messages {
            let stored = Stored::of(message);
            insert = insert
                .bind(source(owner))
                .bind(millis(wait.delay))
                .bind(i64::from(wait.failures))
                .bind(state_name(wait.state))
                .bind(cause(wait))
                .bind(native_record::encode(message)?)
                .bind(stored.headers)
                .bind(stored.body.to_vec());
        }

        // A caller that times out assumes that nothing was stored, and keeps its messages. An
        // insert that finishes after the timeout must therefore be rolled back, which needs an
        // explicit transaction.
        let mut transaction = self.database.begin(BEGIN_WRITE).await?;
        insert.execute(&mut *transaction).await?;
        transaction.commit().await?;
        Ok(())
    }

    async fn has_due(&self, owner: &str) -> Result<bool> {
        const DELAY: &str =
            "COALESCE((SELECT MIN(due_at) FROM corriere_retries WHERE source = ?) - {now}, ?)";

        let mut next_due = self.next_due.lock().await;
        let delay = *next_due.delays.entry(owner.to_owned()).or_default();
        if let Some(age) = next_due.read_at.map(|time| time.elapsed())
            && age < POLL_INTERVAL
        {
            return Ok(delay <= millis(age));
        }

        let columns = vec![DELAY; next_due.delays.len()].join(", ");
        let mut select = self.database.statement(&format!("SELECT {columns}"));
        for known in next_due.delays.keys() {
            select = select.bind(source(known)).bind(millis(MAX_DELAY));
        }

        let row = self.database.fetch_one(select).await?;
        for (index, delay) in next_due.delays.values_mut().enumerate() {
            *delay = row.try_get(index)?;
        }
        next_due.read_at = Some(Instant::now());
        Ok(next_due.delays[owner] <= 0)
    }

    async fn claim(
        &self,
        owner: &str,
        holder: &str,
        limit: usize,
        for_batch: bool,
    ) -> Result<Vec<StoredRetry>> {
        for _ in 0..CLAIM_ATTEMPTS {
            let due = self.find_due(owner, limit, for_batch).await?;
            if due.is_empty() {
                break;
            }
            let retries = self.take(holder, &due).await?;
            if !retries.is_empty() {
                return Ok(retries);
            }
        }
        Ok(Vec::new())
    }

    fn leases(&self) -> &dyn Leases {
        &self.database
    }

    async fn release(&self, holder: &str, retry: &StoredRetry, wait: Option<&Wait>) -> Result<()> {
        let keeps_crashes = wait.is_none_or(|wait| wait.keeps_crashes);
        let claims = if keeps_crashes { "claims - 1" } else { "0" };
        let schedule = if wait.is_some() {
            ", due_at = {now} + ?, failures = ?, state = ?, cause = ?"
        } else {
            ""
        };
        let update = format!(
            "UPDATE corriere_retries SET holder = '', claims = {claims}{schedule} \
             WHERE {IS_SAME_ROW} AND holder = ?"
        );
        let mut update = self.database.statement(&update);
        if let Some(wait) = wait {
            update = update
                .bind(millis(wait.delay))
                .bind(i64::from(wait.failures))
                .bind(state_name(wait.state))
                .bind(cause(wait));
        }

        self.database
            .execute(
                update
                    .bind(id_column(retry.id))
                    .bind(column(retry.due_at))
                    .bind(holder),
            )
            .await?;
        Ok(())
    }

    async fn finish(&self, retry: &StoredRetry) -> Result<()> {
        let delete = self
            .database
            .statement(&format!("DELETE FROM corriere_retries WHERE {IS_SAME_ROW}"));
        self.database
            .execute(delete.bind(id_column(retry.id)).bind(column(retry.due_at)))
            .await?;
        Ok(())
    }

    async fn count(&self, owner: &str) -> Result<u64> {
        let select = self
            .database
            .statement("SELECT COUNT(*) FROM corriere_retries WHERE source = ?");
        let count: i64 = self
            .database
            .fetch_one(select.bind(source(owner)))
            .await?
            .try_get(0)?;
        Ok(count.unsigned_abs())
    }

    async fn recent_count(&self, owner: &str) -> Result<u64> {
        Ok(self
            .recent_counts()
            .await?
            .get(&source(owner))
            .copied()
            .unwrap_or(0))
    }

    async fn other_owners(&self, known: &[String]) -> Result<Vec<String>> {
        let mut counts = self.recent_counts().await?;
        for owner in known {
            counts.remove(&source(owner));
        }
        Ok(counts.into_keys().collect())
    }

    async fn list(
        &self,
        owner: &str,
        after: u64,
        ids: Option<&[u64]>,
        limit: usize,
    ) -> Result<Vec<StoredRetry>> {
        let among = ids.map_or_default(has_id_among);
        let select = self.database.statement(&format!(
            "{SELECT} WHERE source = ? AND id > ? {among} ORDER BY id LIMIT {limit}"
        ));

        let read_row = |row: &AnyRow| {
            let retry = decode(row)?;
            let size = retry.message.size();
            Ok((retry, size))
        };
        Ok(self
            .database
            .fetch_page(
                select.bind(source(owner)).bind(id_column(after)),
                MAX_PAGE_BYTES,
                read_row,
            )
            .await?)
    }

    async fn run_now(&self, owner: &str, ids: &[u64]) -> Result<u64> {
        self.change_waiting("UPDATE corriere_retries SET due_at = {now}", owner, ids)
            .await
    }

    async fn delete(&self, owner: &str, ids: &[u64]) -> Result<u64> {
        let deleted = self
            .change_waiting("DELETE FROM corriere_retries", owner, ids)
            .await?;
        *self.latest_counts.lock().await = RetryCounts::default();
        Ok(deleted)
    }
}

fn decode(row: &AnyRow) -> sqlx::Result<StoredRetry> {
    let number = |index: usize| row.try_get::<i64, _>(index).map(i64::unsigned_abs);
    let stored = row::stored(row, 6)?;
    let decoded = stored.decode();
    let is_damaged = decoded.is_none();
    let mut message = decoded.unwrap_or_else(|| Message::from_bytes(stored.body));
    native_record::restore(&mut message, &columns::blob(row, 5)?);
    let is_dead_lettering = columns::text(row, 8)? == state_name(RetryState::DeadLettering);

    Ok(StoredRetry {
        id: number(0)?,
        message,
        is_damaged,
        failures: u32::try_from(number(2)?).unwrap_or(u32::MAX),
        crashes: u32::try_from(number(3)?.saturating_sub(1)).unwrap_or(u32::MAX),
        error: String::from_utf8_lossy(&columns::blob(row, 4)?).into_owned(),
        state: if is_dead_lettering {
            RetryState::DeadLettering
        } else {
            RetryState::Retrying
        },
        due_at: Timestamp(number(1)?),
    })
}

/// Returns the value of the column `state`.
fn state_name(state: RetryState) -> &'static str {
    match state {
        RetryState::Retrying => "retrying",
        RetryState::DeadLettering => "dead_lettering",
    }
}

fn source(owner: &str) -> String {
    columns::bounded(owner.to_owned())
}

fn cause(wait: &Wait) -> Vec<u8> {
    wait.error.as_bytes()[..wait.error.floor_char_boundary(MAX_CAUSE_BYTES)].to_vec()
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.min(MAX_DELAY).as_millis()).unwrap_or(i64::MAX)
}

/// Returns an SQL condition that selects the rows that are not claimed under a valid lease.
fn has_no_lease() -> String {
    format!("(holder = '' OR holder NOT IN (SELECT name {LEASE_ROWS}))")
}
