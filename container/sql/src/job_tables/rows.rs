//! The statements that end a tracked message.

use std::time::Duration;

use corriere_container::tracking::Success;
use corriere_provider_kit::plain::row::Stored;
use sqlx::AnyPool;

use super::{JobTables, UNFINISHED_RETENTION, error_column};
use crate::database::{Bound, columns, placeholders};

pub(crate) const UNFINISHED_STATES: &str = "('waiting', 'running', 'retrying', 'missing')";
pub(crate) const ALL_STATES: &str =
    "('waiting', 'running', 'retrying', 'missing', 'succeeded', 'failed', 'cancelled')";

/// The number of ids in one statement.
pub(crate) const MAX_IDS: usize = 1_000;

const MAX_RESULT_BYTES: usize = 64 * 1024;
/// The delay lets a row's end commit, and makes one check of the fan-outs cover many rows.
const FAN_OUT_DELAY: Duration = Duration::from_secs(1);

/// Returns the assignments for a row that has changed, but has not ended.
pub(crate) fn touch_unfinished() -> String {
    touch_and_keep(UNFINISHED_RETENTION)
}

fn touch_and_keep(retention: i64) -> String {
    let expiry = format!("{{now}} + {retention}");
    format!(
        "changed_at = {{now}}, \
         expires_at = CASE WHEN expires_at > {expiry} THEN expires_at ELSE {expiry} END"
    )
}

impl JobTables {
    fn touch_ended(&self) -> String {
        format!(
            "changed_at = {{now}}, expires_at = {{now}} + {}",
            self.retention
        )
    }

    /// The row remains for long, because the message would run if it arrived without its row.
    pub(crate) fn touch_cancelled(&self) -> String {
        touch_and_keep(self.retention.max(UNFINISHED_RETENTION))
    }

    /// Frees the unique key of the message `id`, if that message still holds it.
    ///
    /// This waits for a sender that has locked the key, so run it outside any transaction.
    pub(crate) fn free_key(&self, id: &str) -> Bound {
        let delete = "DELETE FROM corriere_unique_keys WHERE holder = ? \
                      AND id = (SELECT unique_key FROM corriere_tracked WHERE id = ?)";
        self.statement(delete).bind(id).bind(id)
    }

    /// Frees the keys of the messages `ids`, runs the statement `end` on their rows, and returns
    /// the number of changed rows.
    ///
    /// The keys go first, because a key that outlasted its pruned row would drop sends.
    ///
    /// A worker passes the application's `pool`, because freeing a key can wait for a sender. Other
    /// callers pass none, because they can be handlers that hold all of its connections.
    pub(crate) async fn end(
        &self,
        ids: &[String],
        pool: Option<&AnyPool>,
        end: impl Fn(&[String]) -> Bound,
    ) -> sqlx::Result<u64> {
        let mut changed = 0;
        for ids in ids.chunks(MAX_IDS) {
            let select = self.statement(&format!(
                "SELECT id FROM corriere_tracked WHERE id IN ({}) AND unique_key <> ''",
                placeholders(ids.len())
            ));
            let select = select.bind_all(ids);
            for row in self.database.fetch_all(select.query()).await? {
                self.execute_on(pool, self.free_key(&columns::text(&row, 0)?))
                    .await?;
            }
            changed += self.execute_on(pool, end(ids)).await?;
        }
        if changed > 0 {
            self.expect_fan_out_end();
        }
        Ok(changed)
    }

    async fn execute_on(&self, pool: Option<&AnyPool>, statement: Bound) -> sqlx::Result<u64> {
        match pool {
            Some(pool) => self.database.execute_for_message(pool, &statement).await,
            None => self.database.execute(statement.query()).await,
        }
    }

    /// Cancels the messages `ids` that have not ended, and returns their number.
    pub(crate) async fn cancel_now(&self, ids: &[String]) -> sqlx::Result<u64> {
        self.end(ids, None, |ids| self.cancel(ids)).await
    }

    /// Records that the waiting messages among `ids` are due within `delay`.
    pub(crate) async fn expect_after(&self, ids: &[String], delay: Duration) -> sqlx::Result<()> {
        for ids in ids.chunks(MAX_IDS) {
            let update = self.statement(&format!(
                "UPDATE corriere_tracked SET expires_at = {{now}} + ? WHERE id IN ({}) \
                 AND attempts = 0 AND state <> 'cancelled'",
                placeholders(ids.len())
            ));
            let update = update.bind(columns::millis(delay) + UNFINISHED_RETENTION);
            self.database.execute(update.bind_all(ids).query()).await?;
        }
        Ok(())
    }

    /// Makes the housekeeper check the fan-outs soon, because a row has ended or is about to.
    pub(crate) fn expect_fan_out_end(&self) {
        self.wake_in(FAN_OUT_DELAY);
    }

    /// Returns whether `id` is a tracked message for `destination` that no handler has started.
    pub(crate) async fn is_waiting(&self, destination: &str, id: &str) -> sqlx::Result<bool> {
        let select = "SELECT id FROM corriere_tracked WHERE id = ? AND destination = ? \
                      AND attempts = 0 AND state NOT IN ('succeeded', 'failed', 'cancelled')";
        let select = self.statement(select).bind(id).bind(destination);
        let row = self.database.fetch_optional(select.query()).await?;
        Ok(row.is_some())
    }

    pub(crate) fn cancel(&self, ids: &[String]) -> Bound {
        let update = format!(
            "UPDATE corriere_tracked SET state = 'cancelled', {} WHERE id IN ({}) \
             AND state NOT IN ('succeeded', 'failed', 'cancelled')",
            self.touch_cancelled(),
            placeholders(ids.len())
        );
        self.statement(&update).bind_all(ids)
    }

    pub(crate) fn fail(&self, ids: &[String], error: &str, replaces_success: bool) -> Bound {
        let kept = if replaces_success {
            ""
        } else {
            ", 'succeeded'"
        };
        let update = format!(
            "UPDATE corriere_tracked SET state = 'failed', error = ?, result_headers = NULL, \
             result_body = NULL, is_result_too_large = 0, {} \
             WHERE id IN ({}) AND state NOT IN ('cancelled'{kept})",
            self.touch_ended(),
            placeholders(ids.len())
        );
        let update = self.statement(&update).bind(error_column(error));
        update.bind_all(ids)
    }

    pub(crate) fn succeed(&self, Success { rows, result }: &Success) -> Bound {
        let update = |result: &str| {
            self.statement(&format!(
                "UPDATE corriere_tracked SET state = 'succeeded', error = NULL, {result}{} \
                 WHERE id IN ({}) AND state <> 'succeeded'",
                self.touch_ended(),
                placeholders(rows.len())
            ))
        };
        let update = match result.as_ref().map(Stored::of) {
            None => update(""),
            Some(result) if result.body.len().max(result.headers.len()) > MAX_RESULT_BYTES => {
                update("is_result_too_large = 1, ")
            }
            Some(Stored { headers, body }) => update("result_headers = ?, result_body = ?, ")
                .bind(headers)
                .bind(body.to_vec()),
        };
        update.bind_all(rows.iter().map(|row| &row.id))
    }
}
