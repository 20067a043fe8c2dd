//! Keeps one unique send that finds its key taken, in case the key's holder never runs.
//!
//! A broker's own tools can remove the holder, and no sender can see that. The *spare* then takes
//! its place. The holder is cancelled in the same transaction, in case it returns.
//!
//! Senders only insert spares. A change of the key's row would fail the key's other senders under
//! REPEATABLE READ, and a deletion would cost each start a round trip. A sender with an old
//! snapshot can add a further spare, which is deleted when one spare has taken the key.

use std::time::Duration;

use anyhow::{Context, Result};
use corriere_core::Message;
use corriere_provider_kit::plain::row::Stored;
use sqlx::{Any, Row};

use super::job_rows::{JobRoute, NewTrackedRow, UniqueKey};
use crate::database::begin::BEGIN_WRITE;
use crate::database::{Bound, columns, placeholders};
use crate::job_tables::{MAX_IDS, error_column, timestamp};
use crate::outbox::row;

/// A queue that is never fully visible hides a removal. A spare is therefore also sent this long
/// before its holder's row is pruned.
const LAST_CHANCE: Duration = Duration::from_hours(24);
const HAS_NOT_ENDED: &str = "state NOT IN ('succeeded', 'failed', 'cancelled')";

/// Returns the condition for a row of `corriere_tracked` that its spare replaces.
fn is_replaceable() -> String {
    let margin = columns::millis(LAST_CHANCE);
    format!("{HAS_NOT_ENDED} AND (state = 'missing' OR expires_at < {{now}} + {margin})")
}

impl JobRoute {
    pub(super) fn insert_spare(
        &self,
        row: &NewTrackedRow,
        message: &Message,
        key: &UniqueKey,
        holder: &str,
        max_hold: Duration,
    ) -> Bound {
        let Stored { headers, body } = Stored::of(message);
        let insert = "INSERT INTO corriere_spare_messages \
                      (id, holder, unique_key, start_frees_key, max_hold_ms, headers, body) \
                      VALUES (?, ?, ?, ?, ?, ?, ?)";
        self.tables
            .statement(insert)
            .bind_all([row.id.as_str(), holder, &key.id])
            .bind_all([i64::from(key.is_freed_by_start), columns::millis(max_hold)])
            .bind(headers)
            .bind(body.to_vec())
    }

    /// Deletes the spares that are no longer needed, and sends those whose holder is missing.
    pub(crate) async fn settle_spares(&self) -> Result<()> {
        // As subqueries with a limit, these are lookups by id. A join could scan all tracked rows.
        let needless = format!(
            "(SELECT 1 FROM corriere_unique_keys k JOIN corriere_tracked t ON t.id = k.holder \
             WHERE k.id = s.unique_key AND k.holder = s.holder AND {HAS_NOT_ENDED} LIMIT 1) IS NULL"
        );
        let due = format!(
            "(SELECT 1 FROM corriere_tracked WHERE id = s.holder AND {} LIMIT 1) IS NOT NULL",
            is_replaceable()
        );

        // One spare that cannot be sent must not hold back the others.
        let mut result = Ok(());
        let mut last = String::new();
        loop {
            let select = self.tables.statement(&format!(
                "SELECT s.id, CASE WHEN {needless} THEN '' ELSE 'due' END \
                 FROM corriere_spare_messages s WHERE s.id > ? AND ({needless} OR {due}) \
                 ORDER BY s.id LIMIT {MAX_IDS}"
            ));
            let select = select.bind(&last);
            let rows = self.tables.database.fetch_all(select.query()).await?;
            let mut deleted = Vec::new();
            for row in &rows {
                last = columns::text(row, 0)?;
                if columns::text(row, 1)?.is_empty() {
                    deleted.push(last.clone());
                } else {
                    let sent = self.send_spare(&last).await;
                    result = result.and(sent.with_context(|| format!("cannot send `{last}`")));
                }
            }
            if !deleted.is_empty() {
                let delete = self.delete_spares(&deleted);
                self.tables.database.execute(delete.query()).await?;
            }
            if rows.len() < MAX_IDS {
                return result;
            }
        }
    }

    fn delete_spares(&self, ids: &[String]) -> Bound {
        let listed = placeholders(ids.len());
        let delete = format!("DELETE FROM corriere_spare_messages WHERE id IN ({listed})");
        self.tables.statement(&delete).bind_all(ids)
    }

    /// Gives the spare `id` its holder's key, and sends it. Does nothing if the key is locked or
    /// has another holder, or if the holder has just started.
    async fn send_spare(&self, id: &str) -> Result<()> {
        let tables = &self.tables;
        let select = "SELECT holder, unique_key, start_frees_key, max_hold_ms, headers, body, \
                      {now} FROM corriere_spare_messages WHERE id = ?";
        let select = tables.statement(select).bind(id);
        let Some(spare) = tables.database.fetch_optional(select.query()).await? else {
            return Ok(());
        };
        let holder = columns::text(&spare, 0)?;
        let key = UniqueKey {
            id: columns::text(&spare, 1)?,
            is_freed_by_start: spare.try_get::<i64, _>(2)? != 0,
        };
        let message = row::stored(&spare, 4)?.decode();
        let message = message.context("the column `headers` is damaged")?;

        let lock = tables.statement(&format!(
            "SELECT id FROM corriere_unique_keys WHERE id = ? AND holder = ? {}",
            tables.row_lock("FOR UPDATE SKIP LOCKED")
        ));
        let lock = lock.bind(&key.id).bind(&holder);
        let cancel = tables.statement(&format!(
            "UPDATE corriere_tracked SET state = 'cancelled', error = ?, {} WHERE id = ? AND {}",
            tables.touch_cancelled(),
            is_replaceable()
        ));
        let cause = format!("the message seems to have left its queue, so `{id}` has replaced it");
        let cancel = cancel.bind(error_column(&cause)).bind(&holder);
        let mut transaction = tables.database.begin(BEGIN_WRITE).await?;
        if lock.fetch_all(&mut transaction).await?.is_empty()
            || cancel.execute::<Any>(&mut transaction).await? == 0
        {
            return Ok(transaction.rollback().await?);
        }

        let mut row = NewTrackedRow::of(id.to_owned(), &message, timestamp(spare.try_get(6)?));
        let max_hold = columns::duration(spare.try_get(3)?);
        let hold = columns::millis(row.delay.saturating_add(max_hold));
        let take =
            "UPDATE corriere_unique_keys SET holder = ?, expires_at = {now} + ? WHERE id = ?";
        let take = tables.statement(take).bind(id).bind(hold).bind(&key.id);
        row.key = Some(key);
        let insert = self.insert_tracked(std::slice::from_ref(&row), "");
        let delete = self.delete_spares(std::slice::from_ref(&row.id));
        Bound::execute_all(&[take, insert, delete], &mut transaction).await?;
        self.route
            .insert::<Any>(&mut transaction, &message, None)
            .await?;
        transaction.commit().await?;
        self.route.announce_sends();

        tracing::warn!(
            destination = row.destination,
            message_id = id,
            replaces = holder,
            "a unique message seems to have left its queue, so a dropped send takes its place"
        );
        Ok(())
    }
}
