//! Selects the rows whose message should be in its queue, and marks those whose message is not.

use std::sync::atomic::Ordering;
use std::time::Duration;

use corriere_container::tracking::TrackedState;
use corriere_core::Destination;

use super::{Tracked, decode_state};
use crate::database::{columns, placeholders};
use crate::job_tables::{MAX_IDS, UNFINISHED_RETENTION, touch_unfinished};

/// How long a row must be due and unchanged. A broker's scheduler gets this long to deliver.
const GRACE: Duration = Duration::from_secs(15);
const EXPECTED: &str = "FROM corriere_tracked t WHERE state IN ('waiting', 'running', 'retrying')";

/// A row expires a fixed time after it was due or has last changed.
fn is_overdue() -> String {
    let offset = UNFINISHED_RETENTION - columns::millis(GRACE);
    format!("expires_at < (SELECT {{now}} + {offset})")
}

impl Tracked {
    /// Returns the clauses for the rows whose message is expected to reach a listener.
    pub(crate) fn expected_rows() -> String {
        format!("{EXPECTED} ORDER BY state")
    }

    pub(super) async fn select_overdue_queues(&self) -> sqlx::Result<Vec<Destination>> {
        if !self.expects_messages.load(Ordering::Relaxed) {
            return Ok(Vec::new());
        }
        let select = format!(
            "SELECT DISTINCT destination {EXPECTED} AND {}",
            is_overdue()
        );
        let select = self.tables.statement(&select);
        let mut queues = Vec::new();
        for row in self.tables.database.fetch_all(select.query()).await? {
            // An earlier release has stored a long name as a digest, which names no queue.
            let name = columns::text(&row, 0)?;
            if name.starts_with("queue://")
                && let Ok(queue) = name.parse()
            {
                queues.push(queue);
            }
        }
        Ok(queues)
    }

    pub(super) async fn select_overdue_rows(
        &self,
        queue: &Destination,
        limit: usize,
    ) -> sqlx::Result<Vec<(String, TrackedState)>> {
        // A crash in a last attempt is a failure, which `last_attempts` records.
        let select = self.tables.statement(&format!(
            "SELECT id, state {EXPECTED} AND {} AND destination = ? \
             AND NOT EXISTS (SELECT 1 FROM corriere_outbox WHERE message_key = t.id) \
             AND NOT EXISTS (SELECT 1 FROM corriere_service \
             WHERE kind = 'last_attempt' AND name = t.id) LIMIT {limit}",
            is_overdue()
        ));
        let select = select.bind(queue.to_string());
        let rows = self.tables.database.fetch_all(select.query()).await?;
        rows.iter()
            .map(|row| Ok((columns::text(row, 0)?, decode_state(row, 1)?)))
            .collect()
    }

    /// The row's key needs no change, because a send takes a key whose holder is not expected.
    pub(super) async fn update_to_missing(&self, ids: &[String]) -> sqlx::Result<u64> {
        let mut changed = 0;
        for ids in ids.chunks(MAX_IDS) {
            let update = self.tables.statement(&format!(
                "UPDATE corriere_tracked SET state = 'missing', {} WHERE id IN ({}) AND {} \
                 AND state NOT IN ('missing', 'succeeded', 'failed', 'cancelled')",
                touch_unfinished(),
                placeholders(ids.len()),
                is_overdue()
            ));
            changed += self.execute(&update.bind_all(ids)).await?;
        }
        Ok(changed)
    }
}
