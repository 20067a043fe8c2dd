//! Stores the state that the instances of a service share, in the table `corriere_service`.
//!
//! The contents are stored as bytes, because a database's encoding may lack the characters of an
//! error or a group.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use corriere_container::controls::{EntryKind, Reading, ServiceStore};
use sqlx::Row;
use sqlx::any::AnyRow;

use super::{Database, insert_if_new};
use crate::database::columns::{bounded, duration, millis, text};

/// The lifetime of an entry that does not expire.
pub(crate) const FOREVER_MILLIS: i64 = i64::MAX / 2;
/// How long an expired summary remains. It must exceed the container's `presence::SILENCE`, after
/// which a living instance holds a client id on its brokers.
const SILENCE_LIMIT: Duration = Duration::from_hours(1);
const NEW_ROW: &str = "INTO corriere_service (version, content, expires_at, kind, name) VALUES (1, ?, {now} + ?, ?, ?)";

#[async_trait]
impl ServiceStore for Database {
    async fn list(&self, kinds: &[EntryKind]) -> Result<Vec<(EntryKind, String)>> {
        let names = kinds
            .iter()
            .map(|kind| kind.name())
            .collect::<Vec<_>>()
            .join("', '");
        let select = format!(
            "SELECT kind, content FROM corriere_service WHERE kind IN ('{names}') AND expires_at > {{now}}"
        );
        let fetch = || self.fetch_all(self.statement(&select));
        let rows: Vec<AnyRow> = self.failover().repeating(fetch).await?;

        let mut entries = Vec::new();
        for row in &rows {
            let name = text(row, 0)?;
            if let Some(kind) = kinds.iter().find(|kind| kind.name() == name) {
                entries.push((*kind, text(row, 1)?));
            }
        }

        Ok(entries)
    }

    async fn list_silent_instances(&self) -> Result<Vec<String>> {
        let select = format!(
            "SELECT content FROM corriere_service WHERE kind = '{}' AND expires_at <= {{now}}",
            EntryKind::Instance.name()
        );
        let fetch = || self.fetch_all(self.statement(&select));
        let rows: Vec<AnyRow> = self.failover().repeating(fetch).await?;
        rows.iter().map(|row| Ok(text(row, 0)?)).collect()
    }

    async fn read(&self, kind: EntryKind, name: &str) -> Result<Reading> {
        let select = "SELECT {now}, COALESCE(s.version, 0), COALESCE(s.expires_at, 0), s.content \
                      FROM (SELECT 1 AS one) always_a_row LEFT JOIN corriere_service s ON s.kind = ? AND s.name = ?";
        let fetch = || {
            self.fetch_one(
                self.statement(select)
                    .bind(kind.name())
                    .bind(bounded(name.to_owned())),
            )
        };
        let row: AnyRow = self.failover().repeating(fetch).await?;

        let now: i64 = row.try_get(0)?;
        let expires_at: i64 = row.try_get(2)?;
        let content = if expires_at > now {
            Some(text(&row, 3)?)
        } else {
            None
        };
        Ok(Reading {
            content,
            version: row.try_get(1)?,
            now: duration(now),
        })
    }

    async fn put(
        &self,
        kind: EntryKind,
        name: &str,
        content: &str,
        lifetime: Option<Duration>,
    ) -> Result<()> {
        let update = "UPDATE corriere_service SET version = version + 1, content = ?, expires_at = {now} + ? \
                      WHERE kind = ? AND name = ?";
        let lifetime = lifetime.map_or(FOREVER_MILLIS, millis);
        self.check_can_write()?;

        if !self
            .write_entry(update, content, lifetime, kind, name)
            .await?
        {
            // If another instance inserts the entry first, this insert does nothing. The result is
            // the same as if that instance had overwritten this write.
            self.write_entry(
                &insert_if_new(self.dialect(), NEW_ROW),
                content,
                lifetime,
                kind,
                name,
            )
            .await?;
        }
        Ok(())
    }

    async fn swap(&self, kind: EntryKind, name: &str, version: i64, content: &str) -> Result<bool> {
        if version == 0 {
            return self
                .write_entry(
                    &insert_if_new(self.dialect(), NEW_ROW),
                    content,
                    FOREVER_MILLIS,
                    kind,
                    name,
                )
                .await;
        }

        let update = "UPDATE corriere_service SET version = version + 1, content = ? WHERE version = ? AND kind = ? AND name = ?";
        self.write_entry(update, content, version, kind, name).await
    }

    async fn remove(&self, kind: EntryKind, name: &str) -> Result<()> {
        self.check_can_write()?;
        let delete = "DELETE FROM corriere_service WHERE kind = ? AND name = ?";
        let execute = || {
            self.execute(
                self.statement(delete)
                    .bind(kind.name())
                    .bind(bounded(name.to_owned())),
            )
        };
        self.failover().repeating(execute).await?;
        Ok(())
    }

    async fn remove_expired(&self) -> Result<()> {
        let delete = format!(
            "DELETE FROM corriere_service \
             WHERE expires_at < {{now}} - CASE kind WHEN '{}' THEN {} ELSE 0 END",
            EntryKind::Instance.name(),
            millis(SILENCE_LIMIT)
        );
        self.failover()
            .repeating(|| self.execute(self.statement(&delete)))
            .await?;
        Ok(())
    }
}

impl Database {
    pub(crate) fn check_can_write(&self) -> Result<()> {
        anyhow::ensure!(
            self.caller_with_write_lock().is_none(),
            "the calling handler's `Inbox` or saga has SQLite's only write lock; make the call \
             from a spawned task that the handler does not await"
        );
        Ok(())
    }

    /// Runs `statement` with the parameters `content`, `number`, `kind` and `name`. Returns whether
    /// it has written a row.
    async fn write_entry(
        &self,
        statement: &str,
        content: &str,
        number: i64,
        kind: EntryKind,
        name: &str,
    ) -> Result<bool> {
        let execute = || {
            let statement = self
                .statement(statement)
                .bind(content.as_bytes())
                .bind(number);
            self.execute(statement.bind(kind.name()).bind(bounded(name.to_owned())))
        };
        Ok(self.failover().repeating(execute).await? > 0)
    }
}
