//! The background work of an instance that has connections: it renews their leases, polls and listens.
//!
//! Polling alone is correct. Notifications only shorten the wait.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sqlx::Row;
use sqlx::postgres::{PgListener, PgPoolOptions};
use tokio::time::{Instant, sleep, timeout};

use super::Instance;
use crate::client::Client;
use crate::database::within;
use crate::failure::Failure;
use crate::record::duration;

/// The minimum time between two polls, however many are requested.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time between two measurements of the backlogs, which read every waiting row.
const MEASURE_INTERVAL: Duration = Duration::from_secs(15);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// The queue in which the scheduled messages of all topics wait.
const SCHEDULED_TOPICS: &str = "topics";

/// What the renewals keep from one to the next.
#[derive(Default)]
struct Renewals {
    /// A message id, and the transaction before which all others must have ended for that id to be final.
    candidate: Option<(i64, i64)>,
}

/// The times of the next occasional jobs.
struct Chores {
    measure_at: Instant,
    sweep_at: Instant,
}

impl Instance {
    pub(super) async fn keep_up(self: Arc<Self>) {
        tokio::select! {
            () = Box::pin(self.keep_renewing()) => {}
            _ = Box::pin(self.keep_polling()) => {}
            _ = Box::pin(self.keep_listening()), if self.settings().listens => {}
        }
    }

    /// Returns when there are no clients, or only lost ones whose leases have lapsed anyway.
    async fn keep_renewing(&self) {
        let (mut renewals, mut last_needed) = (Renewals::default(), Instant::now());
        loop {
            sleep(self.settings().poll_interval()).await;
            let mut open = Vec::new();
            {
                let mut clients = self.clients.lock();
                open.extend(clients.all.iter().filter(|client| !client.context.has_ended()).cloned());
                if open.is_empty()
                    && (clients.all.is_empty() || last_needed.elapsed() > self.settings().lease)
                {
                    clients.has_upkeep = false;
                    return;
                }
            }
            if open.is_empty() {
                continue;
            }
            // The connections end well before another process may take their messages.
            let renewed = within(self.settings().lease / 2, self.renew(&mut renewals, &open)).await;
            last_needed = Instant::now();
            let (renewed, reason) = match renewed {
                Ok(renewed) => (renewed, "its lease has lapsed".to_owned()),
                Err(failure) => {
                    renewals = Renewals::default();
                    self.note_outage();
                    (Vec::new(), format!("cannot renew its lease: {failure}"))
                }
            };
            for client in open.iter().filter(|client| !renewed.contains(&client.id)) {
                let is_closed = !self.clients.lock().all.iter().any(|other| other.id == client.id);
                if !is_closed {
                    client.context.fail(&reason);
                }
            }
        }
    }

    /// Returns the clients that still had their leases.
    async fn renew(&self, renewals: &mut Renewals, clients: &[Arc<Client>]) -> Result<Vec<i64>, Failure> {
        let ids: Vec<i64> = clients.iter().map(|client| client.id).collect();
        let statement = self.database.statement("SELECT * FROM corriere.queue_renew($1)").bind(ids);
        let row = self.database.fetch_reserved(statement).await?;

        let latest: (i64, i64) = (row.try_get("last_id")?, row.try_get("own_transaction")?);
        let oldest_open: i64 = row.try_get("oldest_transaction")?;
        for (id, transaction) in renewals.candidate.take().into_iter().chain([latest]) {
            if oldest_open >= transaction {
                self.final_id.store(id, Ordering::Release);
            } else {
                renewals.candidate.get_or_insert((id, transaction));
            }
        }
        Ok(row.try_get("renewed")?)
    }

    async fn keep_polling(self: &Arc<Self>) -> Infallible {
        let interval = self.settings().poll_interval();
        let mut chores =
            Chores { measure_at: Instant::now() + 2 * interval, sweep_at: Instant::now() + SWEEP_INTERVAL };
        let mut has_warned = false;
        loop {
            let result = tokio::select! {
                result = self.poll(&mut chores) => result,
                // The statement may wait for a server that is gone.
                () = self.outage.notified() => Ok(interval),
            };
            let pause = match result {
                Ok(pause) => {
                    has_warned = false;
                    pause
                }
                Err(failure) => {
                    // The renewals report an outage.
                    if !failure.is_outage() && !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(database = self.settings().url, %failure, "cannot poll the queues; retrying");
                    }
                    interval
                }
            };
            sleep(MIN_POLL_INTERVAL).await;
            _ = timeout(pause.saturating_sub(MIN_POLL_INTERVAL), self.poll_requested.notified()).await;
        }
    }

    /// Wakes the receivers that have work, and does the work that belongs to no receiver. Returns the time until the next poll.
    async fn poll(self: &Arc<Self>, chores: &mut Chores) -> Result<Duration, Failure> {
        self.end_abandoned_clients().await?;
        let (watches, interval) = (self.watches(), self.settings().poll_interval());
        let mut queues: Vec<&str> = watches.iter().map(|watch| watch.queue.as_str()).collect();
        queues.push(SCHEDULED_TOPICS);
        let statement = self.database.statement("SELECT * FROM corriere.queue_poll($1)").bind(queues);
        let row = self.database.fetch_one(statement).await?;
        let first_ids: Vec<Option<i64>> = row.try_get("first_ids")?;
        let mut delays: Vec<Option<i64>> = row.try_get("delays_ms")?;
        let mut pause = delays.pop().flatten().map_or(interval, duration).min(interval);
        for ((watch, first_id), delay) in watches.iter().zip(first_ids).zip(delays) {
            if let Some(id) = first_id {
                watch.wake_at(id);
            } else if delay.is_some_and(|delay| duration(delay) < interval) {
                // The receiver learns the exact time, and sets its own timer.
                watch.wake();
            }
        }
        drop(watches);

        let has_due_topics = pause.is_zero();
        // After an outage, the other processes have not crashed. They get one lease to release their own messages.
        let is_recovering = self.last_outage.lock().is_some_and(|at| at.elapsed() < self.settings().lease);
        let lapsed: Vec<i64> = row.try_get("lapsed")?;
        if !lapsed.is_empty() && !is_recovering {
            tracing::debug!(?lapsed, "taking over from connections whose leases have lapsed");
            self.end_lapsed_clients(lapsed).await?;
            pause = pause.min(interval / 4);
        }
        if has_due_topics {
            self.publish_due().await?;
        }
        if Instant::now() >= chores.measure_at {
            chores.measure_at = Instant::now() + MEASURE_INTERVAL;
            self.measure().await?;
        }
        if Instant::now() >= chores.sweep_at {
            let sweep = self.database.statement("SELECT corriere.queue_sweep()");
            let has_more: bool = self.database.fetch_one(sweep).await?.try_get(0)?;
            if !has_more {
                chores.sweep_at = Instant::now() + SWEEP_INTERVAL;
            }
        }
        Ok(pause)
    }

    async fn publish_due(self: &Arc<Self>) -> Result<(), Failure> {
        let statement = self.database.statement("SELECT DISTINCT * FROM corriere.queue_publish_due()");
        for row in self.database.fetch_all(statement).await? {
            if let Ok(topic) = row.try_get::<&str, _>(0)?.parse() {
                self.announce(&topic);
            }
        }
        Ok(())
    }

    async fn measure(&self) -> Result<(), Failure> {
        let mut watches = self.watches();
        watches.retain(|watch| !watch.destination.is_temporary());
        if watches.is_empty() {
            return Ok(());
        }
        let queues: Vec<&str> = watches.iter().map(|watch| watch.queue.as_str()).collect();
        let statement = "SELECT messages, oldest_ms FROM unnest($1) AS name, corriere.queue_measure(name)";
        let rows = self.database.fetch_all(self.database.statement(statement).bind(queues)).await?;
        for (watch, row) in watches.iter().zip(rows) {
            watch.lag.set(row.try_get::<i64, _>("messages")?.unsigned_abs());
            watch.lag.set_oldest(duration(row.try_get("oldest_ms")?));
        }
        Ok(())
    }

    async fn keep_listening(&self) -> Infallible {
        loop {
            // A process that only sends needs no session for this.
            if self.watches().is_empty() {
                sleep(self.settings().poll_interval() / 10).await;
                continue;
            }
            tokio::select! {
                result = self.listen() => {
                    if let Err(failure) = result {
                        tracing::debug!(%failure, "cannot listen for notifications; polling meanwhile");
                    }
                }
                () = self.outage.notified() => {}
            }
            sleep(self.settings().poll_interval()).await;
        }
    }

    /// Passes on notifications until the session ends.
    async fn listen(&self) -> Result<(), Failure> {
        let pool = PgPoolOptions::new().max_connections(1).acquire_timeout(self.settings().lease);
        let pool =
            pool.max_lifetime(None).idle_timeout(None).connect_lazy_with(self.database.options().await?);
        let mut listener = PgListener::connect_with(&pool).await?;
        listener.eager_reconnect(false);
        listener.listen(&self.settings().schema).await?;
        // Notifications may have been missed.
        self.poll_requested.notify_one();
        while let Some(notification) = listener.try_recv().await? {
            self.on_notification(notification.payload());
        }
        Ok(())
    }
}
