//! Chooses the rows of a batch, so that groups and destinations take turns.
//!
//! A batch normally has the oldest rows. If they fill it, a part of the batch goes to a *search*: a
//! query that skips the groups and destinations that have just had their turn.
//!
//! Each query returns a group's rows from its oldest row on. Joining their results therefore leaves
//! no gap in a group.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::outbox::tables::{Delays, OutboxRow, Selection, Skipped, Tables};

/// Each remembered turn adds an argument to the search, so their number is limited.
const MAX_SERVED: usize = 200;
/// A query that skips rows may read the whole backlog. If it takes longer than this, the next such
/// query waits for [`SCAN_PAUSE_FACTOR`] times as long.
const SLOW_SCAN: Duration = Duration::from_millis(10);
const SCAN_PAUSE_FACTOR: u32 = 3;

/// An amount of rows, and the size of their messages.
#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    pub(super) rows: usize,
    pub(super) bytes: usize,
}

impl Load {
    pub(super) fn of(rows: &[OutboxRow]) -> Self {
        Self {
            rows: rows.len(),
            bytes: rows.iter().map(|row| row.message.size()).sum(),
        }
    }

    /// Halves the rows until they fit into `room`, which keeps the number of distinct prepared
    /// statements small. The result has room for at least one row.
    pub(super) fn fitted(mut self, room: Self) -> Self {
        while self.rows > room.rows.max(1) {
            self.rows /= 2;
        }
        self.bytes = self.bytes.min(room.bytes).max(1);
        self
    }

    pub(super) fn part(self, divisor: usize) -> Self {
        Self {
            rows: (self.rows / divisor).max(1),
            bytes: (self.bytes / divisor).max(1),
        }
    }

    pub(super) fn minus(self, other: Self) -> Self {
        Self {
            rows: self.rows.saturating_sub(other.rows),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }

    fn is_filled_by(self, rows: &[OutboxRow]) -> bool {
        let load = Self::of(rows);
        load.rows >= self.rows || load.bytes >= self.bytes
    }
}

/// A stream that has had its turn, or a whole destination.
struct Turn {
    destination: String,
    stream: Option<String>,
}

#[derive(Default)]
pub(super) struct Turns {
    /// What the searches have found since the last one that reached the end of the outbox.
    served: Vec<Turn>,
    /// The earliest time of the next search, and of the next batch that skips busy destinations.
    next_search: Option<Instant>,
    next_scan: Option<Instant>,
    /// The average size of the messages in the latest batch that had any.
    average_bytes: usize,
}

impl Turns {
    /// Reads about `limit`, and at least one row of each kind that is due.
    ///
    /// The delayed rows that have become due come first, by due time. The other rows follow in
    /// insertion order. The rows for the `busy` destinations are left out.
    pub(super) async fn read(
        &mut self,
        tables: &Tables,
        limit: Load,
        busy: Vec<String>,
    ) -> sqlx::Result<Vec<OutboxRow>> {
        if !busy.is_empty() && !has_come(self.next_scan) {
            return Ok(Vec::new());
        }
        // The database would otherwise return many large rows that do not fit.
        let limit = limit.fitted(Load {
            rows: 2 * limit.bytes / self.average_bytes.max(1),
            ..limit
        });
        let busy = Skipped {
            destinations: busy,
            ..Skipped::default()
        };

        let start = Instant::now();
        // Each kind has its own query, so that a backlog of one kind cannot starve the other kind.
        let mut batch = read(tables, Delays::Elapsed, limit.part(2), &busy).await?;
        let rest = limit.fitted(limit.minus(Load::of(&batch)));
        let mut oldest = read(tables, Delays::None, rest, &busy).await?;

        if rest.is_filled_by(&oldest) {
            let found = self.search(tables, rest.part(4), &oldest, busy).await;
            oldest.truncate(oldest.len().saturating_sub(found.len()).max(1));
            batch.extend(found);
        } else if !busy.is_empty() {
            self.next_scan = pause_after(start);
        }

        batch.extend(oldest);
        batch.sort_by_key(|row| (row.due_at == 0, row.due_at, row.identity.id));
        batch.dedup_by_key(|row| row.identity.id);
        if let Some(average) = Load::of(&batch).bytes.checked_div(batch.len()) {
            self.average_bytes = average;
        }
        Ok(batch)
    }

    /// Returns rows from behind the `oldest` rows.
    async fn search(
        &mut self,
        tables: &Tables,
        limit: Load,
        oldest: &[OutboxRow],
        busy: Skipped,
    ) -> Vec<OutboxRow> {
        if !has_come(self.next_search) {
            return Vec::new();
        }

        let mut skipped = busy.clone();
        for turn in self.served.iter().chain(&largest_turns(oldest)) {
            match &turn.stream {
                Some(stream) => skipped.streams.push(stream.clone()),
                None => skipped.destinations.push(turn.destination.clone()),
            }
        }
        let start = Instant::now();
        let found = read(tables, Delays::None, limit, &skipped).await;
        self.next_search = pause_after(start);

        // The search can time out behind a large backlog. The oldest rows must not depend on it.
        let found = found.unwrap_or_else(|error| {
            tracing::debug!(database = %tables.database.source(), %error, "cannot search the outbox for other groups");
            Vec::new()
        });
        if self.served.len() > MAX_SERVED {
            self.served.clear();
        } else if limit.is_filled_by(&found) {
            self.served.extend(largest_turns(&found));
        } else {
            // The search has reached the end, but it has not seen the busy destinations.
            self.served
                .retain(|turn| busy.destinations.contains(&turn.destination));
        }
        found
    }
}

async fn read(
    tables: &Tables,
    delays: Delays,
    limit: Load,
    skipped: &Skipped,
) -> sqlx::Result<Vec<OutboxRow>> {
    let selection = Selection {
        delays,
        max_rows: limit.rows,
        max_bytes: limit.bytes,
        skipped,
    };
    let failover = tables.database.failover();
    failover.repeating(|| tables.read(&selection)).await
}

fn has_come(time: Option<Instant>) -> bool {
    time.is_none_or(|time| time <= Instant::now())
}

/// Returns the earliest time for the next query like the one that has run since `start`.
fn pause_after(start: Instant) -> Option<Instant> {
    let duration = start.elapsed();
    (duration > SLOW_SCAN).then(|| Instant::now() + duration * SCAN_PAUSE_FACTOR)
}

/// Returns the streams that have at least 1 % of `rows`. If most rows are in smaller groups,
/// returns such destinations instead.
fn largest_turns(rows: &[OutboxRow]) -> Vec<Turn> {
    let count = |by_stream: bool| {
        let mut counts = HashMap::<_, usize>::new();
        for row in rows {
            let stream = by_stream.then(|| row.stream());
            *counts.entry((&row.destination, stream)).or_default() += 1;
        }
        counts.retain(|_, count| 100 * *count >= rows.len());
        counts
    };
    let mut largest = count(true);
    if 2 * largest.values().sum::<usize>() < rows.len() {
        largest = count(false);
    }

    let turn = |(destination, stream): (&String, Option<&str>)| Turn {
        destination: destination.clone(),
        stream: stream.map(str::to_owned),
    };
    largest.into_keys().map(turn).collect()
}
