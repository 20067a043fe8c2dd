//! Moves the due time of the tracked messages whose delay starts late.
//!
//! A broker counts a delay from the publication, but a tracked row counts it from the send. After
//! an outage or a long transaction, a message in the broker's scheduler would seem to be missing.

use std::time::Duration;

use corriere_container::tracking::{TRACKED, id_of};

use super::Relay;
use crate::outbox::delay;
use crate::outbox::tables::OutboxRow;

/// A row that is published sooner arrives within the time that the search for it allows.
const MIN_AGE: Duration = Duration::from_secs(5);

pub(super) async fn record(relay: &Relay, rows: &[OutboxRow]) -> sqlx::Result<()> {
    let Some(tables) = relay.route.job_tables.get() else {
        return Ok(());
    };
    let now = relay.tables.clock.now();
    let mut ids = Vec::new();
    let mut longest = Duration::ZERO;
    for row in rows {
        if row.age >= MIN_AGE
            && row.due_at == 0
            && row.message.headers.contains(TRACKED)
            && let Some(message) = row.message.decode()
            && let Some(due) = delay::due_time(&message, now)
        {
            ids.extend(id_of(&message));
            longest = longest.max(due.since(now));
        }
    }
    tables.expect_after(&ids, longest).await
}
