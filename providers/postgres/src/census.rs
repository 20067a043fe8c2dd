//! Reads the message counts of all queues. The instances share these counts, and take turns to
//! refresh them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use sqlx::Row;
use sqlx::postgres::PgRow;

use crate::database::Database;
use crate::failure::Failure;
use crate::record::duration;

/// A queue or a subscription with its counts.
#[derive(Debug)]
pub struct QueueCounts {
    /// The value of the column `queue`.
    pub queue: String,
    /// The topic of a subscription.
    pub topic: Option<String>,
    /// The name of a subscription.
    pub subscription: Option<String>,
    /// Whether any process consumes the queue or subscription.
    pub is_consumed: bool,
    /// The count for each state that has messages.
    pub states: HashMap<String, StateCount>,
}

/// The messages of one queue in one state.
#[derive(Clone, Copy, Debug)]
pub struct StateCount {
    /// The number of messages.
    pub messages: u64,
    /// Whether all messages have been counted, and not only the first ones.
    pub is_complete: bool,
    /// The time since the oldest message was sent.
    pub oldest: Option<Duration>,
    /// The number of messages that are due, which means that they are not waiting for a delay to
    /// end.
    pub due: u64,
    /// The longest time for which one of the `due` messages has been due.
    pub due_for: Option<Duration>,
}

pub(crate) async fn read(
    database: &Arc<Database>,
    expected: &[String],
    max_age: Duration,
) -> Result<Vec<QueueCounts>, Failure> {
    let max_age_ms = i64::try_from(max_age.as_millis()).unwrap_or_default();
    let statement = database
        .statement("SELECT * FROM corriere.queue_overview($1, $2)")
        .in_background();

    let mut queues = Vec::<QueueCounts>::new();
    for row in database
        .fetch_all(statement.bind(expected).bind(max_age_ms))
        .await?
    {
        let name: String = row.try_get("queue")?;
        let mut queue = match queues.pop_if(|previous| previous.queue == name) {
            Some(previous) => previous,
            None => QueueCounts {
                queue: name,
                topic: row.try_get("topic")?,
                subscription: row.try_get("subscription")?,
                is_consumed: row.try_get("is_consumed")?,
                states: HashMap::new(),
            },
        };
        if let Some(state) = row.try_get("state")? {
            queue.states.insert(state, state_count(&row)?);
        }
        queues.push(queue);
    }

    Ok(queues)
}

fn state_count(row: &PgRow) -> sqlx::Result<StateCount> {
    Ok(StateCount {
        messages: row.try_get::<i64, _>("messages")?.unsigned_abs(),
        is_complete: row.try_get("is_complete")?,
        oldest: row.try_get::<Option<i64>, _>("age_ms")?.map(duration),
        due: row.try_get::<i64, _>("due_messages")?.unsigned_abs(),
        due_for: row.try_get::<Option<i64>, _>("due_for_ms")?.map(duration),
    })
}
