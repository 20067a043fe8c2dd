//! A [`MessageStore`] on PostgreSQL, MySQL, MariaDB or SQLite, with an optional local journal.
//!
//! Applications select this store with the configuration key `broker.store.url`. The Cargo features
//! of `corriere-database` add the drivers.

mod body;
mod changes;
mod error;
mod index;
mod journal;
mod lease;
mod options;
mod pages;
mod pipeline;
mod producers;
mod reader;
mod recovery;
mod rows;
mod session;
mod tables;
mod worker;
mod writer;

use std::fmt;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use corriere_broker_store::{
    AttemptLog, Backup, BackupError, Completion, DispatchLog, LoadCallback, MessageStore,
    OpenedStore, Recovered, ScanCallback, ScanRange, ScrubStatus, StoreError, StoreOperation,
    StoreWatcher, StoredId, WriteBatch,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

pub use corriere_database::DataSource;

pub use self::error::SqlStoreError;
pub use self::options::SqlStoreOptions;
use self::pipeline::Pipeline;
use self::rows::{attempt_row, dispatch_row};
pub use self::tables::SCHEMA;
use self::worker::Worker;

/// A message store in a relational database.
///
/// Concurrent writes share one database transaction (group commit). The store holds a lease on the
/// database, and each transaction checks a fencing token, so a broker cannot write after another
/// broker has taken over.
///
/// During a database outage, writes that are in flight wait. After reconnecting, the store
/// determines whether the interrupted transaction has committed, and repeats the transaction if it
/// has not.
///
/// Dropping the store without calling [`MessageStore::close`] is equivalent to a crash.
///
/// # Examples
///
/// ```no_run
/// use std::sync::Arc;
///
/// use corriere_broker::internal::BrokerInternals;
/// use corriere_broker::{Broker, BrokerConfig};
/// use corriere_broker_sql_store::{DataSource, SqlStore, SqlStoreOptions};
/// use corriere_core::Clock;
///
/// async fn start() -> Result<Broker, Box<dyn std::error::Error>> {
///     let source = DataSource::from_url("postgres://corriere@localhost/broker")?;
///     let store = SqlStore::connect(SqlStoreOptions::new(source)).await?;
///     Ok(Broker::start(
///         "local",
///         BrokerConfig::default(),
///         Arc::new(store),
///         Clock::system(),
///     )?)
/// }
/// ```
pub struct SqlStore {
    pipeline: Arc<Pipeline>,
    recovered: Mutex<Option<Recovered>>,
    thread: Mutex<Option<JoinHandle<()>>>,
    abort: CancellationToken,
}

impl SqlStore {
    /// Creates or upgrades the tables, acquires the lease and recovers the stored state. If the
    /// previous broker has crashed, this function waits for its lease to expire.
    ///
    /// The future can be dropped at any time. A lease that it has already acquired then expires.
    ///
    /// # Errors
    /// Returns [`SqlStoreError::LeaseHeld`] if a running broker holds the lease. Also fails if the
    /// options are invalid, the database is unreachable, a privilege is missing or the schema is
    /// too new.
    pub async fn connect(options: SqlStoreOptions) -> Result<Self, SqlStoreError> {
        options.validate()?;
        let ((sender, opened), abort) = (oneshot::channel(), CancellationToken::new());
        let (worker, guard) = (
            Worker {
                options,
                opened: Some(sender),
            },
            abort.clone().drop_guard(),
        );
        let thread = thread::Builder::new()
            .name("sql-store".to_owned())
            .spawn(move || worker.run(&abort));
        let thread = thread.map_err(|error| SqlStoreError::Stopped(error.to_string()))?;
        let (pipeline, recovered) = opened
            .await
            .map_err(|error| SqlStoreError::Stopped(error.to_string()))??;
        Ok(Self {
            pipeline,
            recovered: Some(recovered).into(),
            thread: Some(thread).into(),
            abort: guard.disarm(),
        })
    }

    fn join(&self) {
        // A callback may drop the store on the store's own thread.
        if let Some(thread) = self
            .thread
            .lock()
            .take_if(|it| it.thread().id() != thread::current().id())
        {
            _ = thread.join();
        }
    }

    fn attempt_log(&self) -> AttemptLog {
        let pipeline = Arc::clone(&self.pipeline);
        Box::new(move |slot, attempt| match &pipeline.journal {
            // Another process may own the directory by now.
            _ if pipeline.stopped.is_cancelled() => {}
            Some(journal) => journal.deliveries.record(slot, attempt),
            None => pipeline.record_deliveries([attempt_row(slot, attempt)]),
        })
    }

    fn dispatch_log(&self) -> DispatchLog {
        let pipeline = Arc::clone(&self.pipeline);
        Box::new(move |marks| match &pipeline.journal {
            _ if pipeline.stopped.is_cancelled() => {}
            Some(journal) => marks
                .iter()
                .for_each(|&(slot, mark)| journal.deliveries.mark(slot, mark)),
            None => pipeline
                .record_deliveries(marks.iter().map(|&(slot, mark)| dispatch_row(slot, mark))),
        })
    }
}

impl MessageStore for SqlStore {
    fn open(&self, watcher: StoreWatcher) -> Result<OpenedStore, StoreError> {
        let recovered = self.recovered.lock().take().ok_or(StoreError::Closed)?;
        _ = self.pipeline.watcher.set(watcher);
        self.pipeline
            .state
            .lock()
            .rejection
            .clone()
            .map_or(Ok(()), Err)?;
        let (attempts, dispatches) = (Some(self.attempt_log()), Some(self.dispatch_log()));
        Ok(OpenedStore {
            recovered,
            can_load: true,
            attempts,
            dispatches,
        })
    }

    fn write(&self, batch: WriteBatch, completion: Completion) {
        // A transacted send waits for its write, so that the broker's memory limit bounds the
        // unwritten bodies.
        let is_staged_ack = |it: &_| {
            matches!(
                it,
                StoreOperation::Remove {
                    transaction: Some(_),
                    ..
                }
            )
        };
        let must_wait = !batch.operations.iter().all(is_staged_ack);
        self.pipeline.submit(batch, completion, must_wait);
    }

    fn load(&self, ids: Vec<StoredId>, completion: LoadCallback) {
        let mut state = self.pipeline.state.lock();
        if let Some(error) = state.rejection.clone() {
            drop(state);
            return completion(ids.into_iter().map(|id| (id, Err(error.clone()))).collect());
        }
        state.loads.push_back((ids, completion));
        self.pipeline.wake_reader.notify_one();
    }

    fn scan(&self, range: ScanRange, completion: ScanCallback) {
        let mut state = self.pipeline.state.lock();
        if let Some(error) = state.rejection.clone() {
            drop(state);
            return completion(Err(error));
        }
        state.scans.push_back((range, completion));
        self.pipeline.wake_reader.notify_one();
    }

    fn scrub_status(&self) -> Option<ScrubStatus> {
        self.pipeline.journal.as_ref()?.scrub_status()
    }

    fn backup(&self) -> Result<Box<dyn Backup>, BackupError> {
        Err(BackupError::Unsupported(
            "the broker keeps its messages in a database; take a consistent backup with the database's own tools, \
             such as `pg_dump`, `mysqldump --single-transaction` or SQLite's `.backup`",
        ))
    }

    fn close(&self) -> Result<(), StoreError> {
        self.pipeline
            .state
            .lock()
            .rejection
            .get_or_insert(StoreError::Closed);
        self.pipeline.wake_reader.notify_one();
        self.join();
        self.pipeline
            .state
            .lock()
            .rejection
            .clone()
            .filter(|it| *it != StoreError::Closed)
            .map_or(Ok(()), Err)
    }
}

impl Drop for SqlStore {
    fn drop(&mut self) {
        self.abort.cancel();
        self.join();
    }
}

impl fmt::Debug for SqlStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SqlStore")
            .field("is_journaled", &self.pipeline.journal.is_some())
            .finish_non_exhaustive()
    }
}
