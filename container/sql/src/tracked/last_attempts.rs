//! Fails the row of a message whose process has died during the last attempt.
//!
//! Corriere's broker dead-letters such a message, and no listener sees that. A last attempt
//! therefore has a row in `corriere_service`, whose `version` is the latest time at which its
//! process was alive. The message's own row cannot hold that time, because a write to it would fail
//! the handler's transaction under REPEATABLE READ.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Result;
use corriere_database::Dialect;
use parking_lot::Mutex;

use super::Tracked;
use crate::database::{Bound, FOREVER_MILLIS, columns, placeholders};
use crate::job_tables::MAX_IDS;

/// How long a process may be silent. This also gives a worker time to record a failure, and a
/// broker time to grant one more attempt.
pub(crate) const MAX_SILENCE: Duration = Duration::from_mins(1);
const CRASHED: &str =
    "the process has recorded no outcome of the last attempt; it may have crashed";

/// The ids of this process's last attempts. An attempt runs while its worker keeps the `Arc`.
#[derive(Debug, Default)]
pub(crate) struct LastAttempts(Mutex<BTreeMap<String, Weak<[String]>>>);

impl LastAttempts {
    fn ids(&self) -> Vec<String> {
        self.0.lock().keys().cloned().collect()
    }
}

impl Tracked {
    pub(super) async fn insert_last_attempts(&self, ids: &Arc<[String]>) -> sqlx::Result<()> {
        let attempts = ids.iter().map(|id| (id.clone(), Arc::downgrade(ids)));
        let attempts = BTreeMap::from_iter(attempts);
        let distinct = Vec::from_iter(attempts.keys().cloned());
        self.last_attempts.0.lock().extend(attempts);
        for ids in distinct.chunks(MAX_IDS) {
            self.execute(&self.upsert_last_attempts(ids)).await?;
        }
        Ok(())
    }

    /// Renews the attempts that still run. During a shutdown, the others are remembered too.
    pub(crate) async fn renew_last_attempts(&self, is_stopping: bool) -> sqlx::Result<()> {
        if !is_stopping {
            let mut attempts = self.last_attempts.0.lock();
            attempts.retain(|_, attempt| attempt.strong_count() > 0);
        }
        for ids in self.last_attempts.ids().chunks(MAX_IDS) {
            // Another instance may have deleted a row, together with its own attempt.
            let upsert = self.upsert_last_attempts(ids);
            self.tables.database.execute(upsert.query()).await?;
        }
        Ok(())
    }

    /// Stops watching this process's attempts, because a shutdown returns their messages.
    pub(crate) async fn release_last_attempts(&self) -> sqlx::Result<()> {
        for ids in self.last_attempts.ids().chunks(MAX_IDS) {
            let delete = self.delete_last_attempts(ids);
            self.tables.database.execute(delete.query()).await?;
        }
        Ok(())
    }

    fn upsert_last_attempts(&self, ids: &[String]) -> Bound {
        let row = format!("('last_attempt', ?, '', {{now}}, {FOREVER_MILLIS})");
        let on_conflict = match self.tables.dialect() {
            Dialect::MySql => "ON DUPLICATE KEY UPDATE",
            Dialect::Postgres | Dialect::Sqlite => "ON CONFLICT (kind, name) DO UPDATE SET",
        };
        let upsert = self.tables.statement(&format!(
            "INSERT INTO corriere_service (kind, name, content, version, expires_at) VALUES {} \
             {on_conflict} version = {{now}}",
            vec![row; ids.len()].join(", ")
        ));
        upsert.bind_all(ids)
    }

    pub(super) fn delete_last_attempts(&self, ids: &[String]) -> Bound {
        let delete = self.tables.statement(&format!(
            "DELETE FROM corriere_service WHERE kind = 'last_attempt' AND name IN ({})",
            placeholders(ids.len())
        ));
        delete.bind_all(ids)
    }

    /// Returns the `FROM` and `WHERE` clauses for the last attempts that nobody renews.
    pub(crate) fn silent_last_attempts() -> String {
        format!(
            "FROM corriere_service WHERE kind = 'last_attempt' AND version < {{now}} - {}",
            MAX_SILENCE.as_millis()
        )
    }

    /// Forgets some silent attempts, and fails those without an outcome. Returns whether there is
    /// more to do at once.
    pub(crate) async fn end_silent_attempts(&self) -> Result<bool> {
        let tables = &self.tables;
        let silent = Self::silent_last_attempts();
        // A row that has changed since then belongs to a later attempt.
        let select = tables.statement(&format!(
            "SELECT name, (SELECT t.id FROM corriere_tracked t WHERE t.id = name \
             AND t.state NOT IN ('waiting', 'retrying', 'succeeded', 'failed', 'cancelled') \
             AND t.changed_at <= version) {silent} LIMIT {MAX_IDS}"
        ));
        let mut ended = Vec::new();
        let mut crashed = Vec::new();
        for row in tables.database.fetch_all(select.query()).await? {
            ended.push(columns::text(&row, 0)?);
            crashed.extend(columns::optional_text(&row, 1));
        }
        if ended.is_empty() {
            return Ok(false);
        }

        let fail = |ids: &[String]| tables.fail(ids, CRASHED, false);
        tables.end(&crashed, None, fail).await?;
        for id in &crashed {
            tracing::warn!(
                message_id = id,
                error = CRASHED,
                "a tracked message has failed"
            );
        }

        let listed = placeholders(ended.len());
        let delete = tables.statement(&format!("DELETE {silent} AND name IN ({listed})"));
        tables
            .database
            .execute(delete.bind_all(&ended).query())
            .await?;
        Ok(!crashed.is_empty() || ended.len() == MAX_IDS)
    }
}
