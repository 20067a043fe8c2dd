//! The counts of all queues, which the instances take turns to renew.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use sqlx::Row;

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
    /// Whether any process consumes it.
    pub is_consumed: bool,
    /// The number of messages and the age of the oldest, for each state that has any.
    pub states: HashMap<String, (u64, Duration)>,
    /// `false` if only the first messages of the database have been counted.
    pub is_complete: bool,
}

pub(crate) async fn read(
    database: &Arc<Database>,
    expected: &[String],
    is_watching: bool,
) -> Result<Vec<QueueCounts>, Failure> {
    let statement = database.statement("SELECT * FROM corriere.queue_overview($1, $2)").in_background();
    let mut queues = Vec::new();
    for row in database.fetch_all(statement.bind(expected).bind(is_watching)).await? {
        let states: Vec<String> = row.try_get("states")?;
        let (counts, ages): (Vec<i64>, Vec<i64>) = (row.try_get("counts")?, row.try_get("ages_ms")?);
        let figures = counts.into_iter().map(i64::unsigned_abs).zip(ages.into_iter().map(duration));
        queues.push(QueueCounts {
            queue: row.try_get("queue")?,
            topic: row.try_get("topic")?,
            subscription: row.try_get("subscription")?,
            is_consumed: row.try_get("is_consumed")?,
            states: states.into_iter().zip(figures).collect(),
            is_complete: row.try_get("is_complete")?,
        });
    }
    Ok(queues)
}
