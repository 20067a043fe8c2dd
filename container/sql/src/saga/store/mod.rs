//! Stores the instances of sagas.
//!
//! `corriere_saga` has one row per instance. Whoever changes an instance locks that row first, so concurrent messages
//! wait for each other instead of failing.
//!
//! `corriere_saga_held` has the messages that an instance will receive later: its timeouts, its queue of early and
//! failed messages and those behind them, and copies of its dead letters. Such a message is copied to the outbox, so it
//! reaches its listener through the broker like any other message. Only the next message of the queue is ever sent.
//! Timeouts and queued messages keep their rows until a step has processed them.

mod envelope;
mod instance;
mod operations;
mod record;
mod step;
mod tables;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::Clock;
use corriere_database::{DataSource, SqlError};
use parking_lot::Mutex;
use sqlx::AnyPool;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::envelope::{Envelope, timeout_message};
pub use self::instance::{Instance, MAX_QUEUED_MESSAGES, Place};
use self::operations::CachedCounts;
pub use self::operations::{InstanceCount, InstanceSummary};
pub use self::record::{Event, EventKind, Queued, Record, Status};
pub use self::step::Step;
use self::step::Turns;
use self::tables::{SCHEMA, Tables};
use super::catch_up::CatchUp;
use crate::outbox::{Outbox, OutboxOptions};

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);
/// The time after which a database that does not respond is considered unavailable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The saga instances in one database. Any number of processes can share the database.
///
/// Dropping the store stops its background task. All async methods are cancel safe.
#[derive(Debug)]
pub struct SagaStore {
    shared: Arc<Shared>,
    task: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct Shared {
    source: DataSource,
    tables: Tables,
    outbox: Arc<Outbox>,
    /// The clock of timeouts. Ages and retention use the database's clock, like the inbox.
    clock: Clock,
    /// The name of each saga of the application, with its number of failing instances at the last measurement.
    failing: Mutex<Vec<(&'static str, u64)>>,
    /// The sagas whose due messages this process sends.
    ready: Mutex<Vec<&'static str>>,
    /// How far each input has got since an outage, by listener id.
    inputs: Mutex<HashMap<&'static str, Arc<CatchUp>>>,
    turns: Mutex<Turns>,
    /// Locked while counting, so that concurrent requests do not repeat a slow count.
    counts: tokio::sync::Mutex<CachedCounts>,
}

impl SagaStore {
    /// Creates or upgrades the tables, and starts the task that fires timeouts and deletes old instances.
    ///
    /// # Errors
    /// Fails if the database is unreachable, or if a newer version of Corriere has created the tables.
    pub(crate) async fn start(
        source: DataSource,
        pool: AnyPool,
        outbox: Arc<Outbox>,
        options: OutboxOptions,
        clock: Clock,
        sagas: &[&'static str],
    ) -> Result<Self, SqlError> {
        SCHEMA.migrate(&source).await?;
        let tables = Tables { pool, dialect: source.dialect() };
        let failing = Mutex::new(sagas.iter().map(|&saga| (saga, 0)).collect());
        let (ready, inputs, turns, counts) = Default::default();
        let shared =
            Arc::new(Shared { source, tables, outbox, clock, failing, ready, inputs, turns, counts });
        let background = Arc::clone(&shared);
        let task = tokio::spawn(async move {
            tokio::join!(
                background.poll(options.poll_interval),
                background.maintain(options.inbox_retention)
            );
        });
        Ok(Self { shared, task: AbortOnDropHandle::new(task) })
    }

    /// Stops the background task. Another process, or the next start, fires the remaining timeouts.
    pub fn stop(&self) {
        self.task.abort();
    }

    /// Returns the name of each saga, with its number of failing instances. The store measures them every 5 s.
    #[must_use]
    pub fn sagas(&self) -> Vec<(&'static str, u64)> {
        self.shared.failing.lock().clone()
    }

    /// Returns the progress of the input `listener`. An unknown one has not caught up.
    pub(super) fn catch_up(&self, listener: &'static str) -> Arc<CatchUp> {
        let new = || Arc::new(CatchUp::new(self.shared.clock.steady()));
        Arc::clone(self.shared.inputs.lock().entry(listener).or_insert_with(new))
    }

    /// Forgets the inputs that have been unregistered.
    pub(super) fn retain_inputs(&self, is_registered: impl Fn(&str) -> bool) {
        self.shared.inputs.lock().retain(|listener, _| is_registered(listener));
    }

    /// Selects the sagas whose due messages are sent. At first there are none, because a timeout must not overtake the
    /// messages that have waited in the broker. `select` runs under a lock, so an older selection never replaces a newer one.
    pub fn set_ready(&self, select: impl FnOnce() -> Vec<&'static str>) {
        let mut ready = self.shared.ready.lock();
        *ready = select();
    }

    /// Copies a batch of due messages to the outbox. Returns `false` if none was due.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn release_due(&self) -> sqlx::Result<bool> {
        Ok(self.shared.release_due().await?.is_some())
    }
}

impl Shared {
    /// Returns the number of released messages, or `None` if none was due. Another process may be releasing them.
    async fn release_due(&self) -> sqlx::Result<Option<usize>> {
        let ready = self.ready.lock().clone();
        let released = self.tables.release_due(&ready, self.clock.now()).await?;
        if released.is_some() {
            self.outbox.wake();
        }
        Ok(released)
    }

    async fn poll(&self, interval: Duration) {
        let mut is_failing = false;
        loop {
            let result = timeout(RESPONSE_TIMEOUT, self.release_due()).await;
            let result = result.unwrap_or_else(|elapsed| Err(sqlx::Error::Io(elapsed.into())));
            if let Err(error) = &result
                && !is_failing
            {
                tracing::warn!(database = %self.source, %error, "cannot fire saga timeouts; retrying");
            }
            is_failing = result.is_err();
            if !matches!(result, Ok(Some(1..))) {
                sleep(interval).await;
            }
        }
    }

    async fn maintain(&self, retention: Duration) {
        loop {
            if let Ok(Err(error)) = timeout(RESPONSE_TIMEOUT, self.measure_and_purge(retention)).await {
                tracing::warn!(database = %self.source, %error, "cannot count failing sagas or delete old ones");
            }
            sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    async fn measure_and_purge(&self, retention: Duration) -> sqlx::Result<()> {
        let mut sagas = self.failing.lock().clone();
        for (saga, failing) in &mut sagas {
            *failing = self.tables.count(saga, Status::Failing).await?;
            for status in [Status::Waiting, Status::Completed, Status::Aborted] {
                self.tables.purge(saga, status, retention).await?;
            }
        }
        *self.failing.lock() = sagas;
        Ok(())
    }
}
