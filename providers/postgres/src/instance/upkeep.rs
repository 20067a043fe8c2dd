//! The background work of an instance that has connections: it renews their lease, polls and
//! listens.
//!
//! Polling alone is enough to deliver every message. Notifications only shorten the wait.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sqlx::Row;
use tokio::time::{Instant, sleep, timeout};

use super::Instance;
use super::renewer::keep_renewing;
use crate::census::QueueCounts;
use crate::failure::Failure;
use crate::record::duration;

/// The minimum time between two polls, however many are requested.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time between two polls while notifications do not arrive.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// During fast polling, the pause after a poll is at least this many times as long as the poll
/// took. This keeps the polls from overloading a slow database.
const FAST_POLL_PAUSE_FACTOR: u32 = 10;
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// The queue in which the scheduled messages of all topics wait.
const SCHEDULED_TOPICS: &str = "topics";

impl Instance {
    pub(super) async fn keep_up(self: Arc<Self>) {
        tokio::select! {
            result = keep_renewing(Arc::clone(&self)) => {
                let Err(error) = result else { return };
                self.clients.lock().has_upkeep = false;
                for client in self.clients() {
                    client.context.fail(&format!("cannot run the thread that renews its lease: {error}"));
                }
            }
            _ = Box::pin(self.keep_polling()) => {}
            _ = Box::pin(self.keep_listening()), if self.settings().listens => {}
        }
    }

    async fn keep_polling(self: &Arc<Self>) -> Infallible {
        let interval = self.settings().poll_interval();
        let mut sweep_at = Instant::now() + SWEEP_INTERVAL;
        let mut has_warned = false;

        loop {
            let start = Instant::now();
            let pause = match self.poll(&mut sweep_at).await {
                Ok(mut pause) => {
                    has_warned = false;
                    if self.misses_notifications.load(Ordering::Relaxed) {
                        pause = pause
                            .min(FAST_POLL_INTERVAL.max(FAST_POLL_PAUSE_FACTOR * start.elapsed()));
                    }
                    pause
                }
                Err(failure) => {
                    // An outage is not logged here, because the lease renewals report it.
                    if !failure.is_outage() && !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(database = self.settings().url, %failure, "cannot poll the queues; retrying");
                    }
                    interval
                }
            };

            sleep(MIN_POLL_INTERVAL).await;
            _ = timeout(
                pause.saturating_sub(MIN_POLL_INTERVAL),
                self.poll_requested.notified(),
            )
            .await;
        }
    }

    /// Wakes the receivers that have work, and does the work that belongs to no receiver. Returns
    /// the time until the next poll.
    async fn poll(self: &Arc<Self>, sweep_at: &mut Instant) -> Result<Duration, Failure> {
        self.end_abandoned_clients().await?;

        let watches = self.watches();
        let interval = self.settings().poll_interval();
        let mut queues: Vec<&str> = watches.iter().map(|watch| watch.queue.as_str()).collect();
        queues.push(SCHEDULED_TOPICS);
        queues.sort_unstable();
        queues.dedup();

        let statement = self.database.statement(
            "SELECT *, ARRAY (SELECT id FROM corriere.queue_consumers WHERE must_reload) AS must_reload \
             FROM corriere.queue_poll($1)",
        );
        let row = self
            .database
            .fetch_one(statement.bind(&queues).in_background())
            .await?;

        let must_reload: Vec<i64> = row.try_get("must_reload")?;
        let first_ids: Vec<Option<i64>> = row.try_get("first_ids")?;
        let delays: Vec<Option<i64>> = row.try_get("delays_ms")?;
        let found: HashMap<_, _> = queues
            .into_iter()
            .zip(first_ids.into_iter().zip(delays))
            .collect();
        let (_, topic_delay) = found[SCHEDULED_TOPICS];
        let mut pause = topic_delay.map_or(interval, duration).min(interval);

        for watch in &watches {
            if must_reload.contains(&watch.consumer) {
                watch.request_reload();
            }
            match found[watch.queue.as_str()] {
                // If a delayed message was committed long after its delay ended, the receiver's
                // cursor has already passed it. Reset the cursor.
                (_, Some(delay)) if delay < 0 => watch.wake_at(0),
                (Some(first_id), _) => watch.wake_at(first_id),
                // The receiver learns the exact time, and sets its own timer.
                (None, Some(delay)) if duration(delay) < interval => watch.wake(),
                (None, _) => {}
            }
        }
        drop(watches);

        let has_due_topics = pause.is_zero();
        let mut ending_clients: Vec<i64> = row.try_get("ending_clients")?;
        ending_clients.extend(self.end_lapsed_leases().await?);
        if !ending_clients.is_empty() {
            self.take_over(&ending_clients).await?;
            pause = pause.min(interval / 4);
        }
        if has_due_topics {
            self.publish_due().await?;
        }

        if Instant::now() >= *sweep_at {
            let sweep = self
                .database
                .statement("SELECT corriere.queue_sweep()")
                .in_background();
            let has_more: bool = self.database.fetch_one(sweep).await?.try_get(0)?;
            if !has_more {
                *sweep_at = Instant::now() + SWEEP_INTERVAL;
            }
        }

        Ok(pause)
    }

    async fn publish_due(self: &Arc<Self>) -> Result<(), Failure> {
        let statement = self
            .database
            .statement("SELECT DISTINCT * FROM corriere.queue_publish_due()");
        for row in self.database.fetch_all(statement).await? {
            if let Ok(topic) = row.try_get::<&str, _>(0)?.parse() {
                self.announce(&topic);
            }
        }
        Ok(())
    }

    /// Passes the counts of the queues on to the lag gauges of the consumers. The queues are never
    /// counted just to update these gauges.
    pub(crate) fn update_lags(&self, queues: &[QueueCounts]) {
        for watch in self.watches() {
            let Some(counts) = queues.iter().find(|counts| counts.queue == watch.queue) else {
                continue;
            };
            watch
                .lag
                .set(counts.states.values().map(|count| count.due).sum());
            watch.lag.set_oldest(
                counts
                    .states
                    .values()
                    .filter_map(|count| count.due_for)
                    .max()
                    .unwrap_or_default(),
            );
        }
    }
}
