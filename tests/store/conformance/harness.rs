//! A blocking interface to the stores under test.

use std::sync::{Arc, LazyLock, mpsc};
use std::time::{Duration, Instant};

use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_sql_store::{DataSource, SqlStore, SqlStoreError, SqlStoreOptions};
use corriere_broker_store::fs::Disk;
use corriere_broker_store::{
    Backup, BackupError, Completion, DeliveryState, MessageStore, OpenedStore, PageSummary,
    Recipient, Recovered, RecoveredMessage, ScanRange, StoreError, StoreOperation, StoredId,
};
use corriere_core::Message;
use sqlx::{AnyConnection, Connection, Executor, Row};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::conformance::cluster::Cluster;

pub(crate) const DEADLINE: Duration = Duration::from_secs(120);
pub(crate) static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

/// The location and configuration of a store.
pub(crate) struct Backend {
    pub(crate) url: Option<String>,
    pub(crate) journal: Option<JournalOptions>,
    pub(crate) cluster: Option<Cluster>,
    pub(crate) directory: TempDir,
}

impl Backend {
    pub(crate) fn journal() -> Self {
        Self {
            url: None,
            journal: None,
            cluster: None,
            directory: tempfile::tempdir().unwrap(),
        }
        .journaled()
    }

    pub(crate) fn replicated() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self {
            url: None,
            journal: None,
            cluster: Some(Cluster::start(directory.path())),
            directory,
        }
    }

    pub(crate) fn sql(url: String) -> Self {
        Self {
            url: Some(url),
            journal: None,
            cluster: None,
            directory: tempfile::tempdir().unwrap(),
        }
    }

    pub(crate) fn sqlite() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self {
            url: Some(format!("sqlite:{}/store.db", directory.path().display())),
            journal: None,
            cluster: None,
            directory,
        }
    }

    /// Adds a local journal whose checkpoints are frequent enough to overlap with a test's
    /// operations.
    pub(crate) fn journaled(mut self) -> Self {
        let options = self
            .journal
            .insert(JournalOptions::new(self.directory.path().join("journal")));
        (options.max_file_length, options.cleanup_interval) =
            (256 << 10, Duration::from_millis(50));
        self
    }

    pub(crate) fn options(&self) -> SqlStoreOptions {
        let mut options =
            SqlStoreOptions::new(DataSource::from_url(self.url.as_ref().unwrap()).unwrap());
        (options.journal, options.lease_duration) = (self.journal.clone(), DEADLINE);
        options
    }

    #[track_caller]
    pub(crate) fn open(&self) -> Store {
        if let Some(cluster) = &self.cluster {
            return Store::new(cluster.take_over());
        }
        match self.url {
            Some(_) => Store::connect(self.options()).unwrap(),
            None => Store::new(
                JournalStore::open(Arc::new(Disk), self.journal.clone().unwrap()).unwrap(),
            ),
        }
    }

    /// Simulates a crash and opens the store again.
    #[track_caller]
    pub(crate) fn recover(&self, store: Store) -> Store {
        drop(store);
        if self.url.is_some() {
            self.expire_lease();
        }
        self.open()
    }

    pub(crate) fn expire_lease(&self) {
        self.query("UPDATE corriere_store SET lease_expires = 0");
    }

    /// Runs a statement and returns the first column of its result.
    pub(crate) fn query(&self, sql: &'static str) -> Vec<i64> {
        RUNTIME.block_on(async {
            let mut connection = AnyConnection::connect(self.url.as_ref().unwrap())
                .await
                .unwrap();
            let rows = connection.fetch_all(sql).await.unwrap();
            connection.close().await.unwrap();
            rows.iter().map(|row| row.get(0)).collect()
        })
    }
}

pub(crate) struct Store {
    pub(crate) opened: OpenedStore,
    inner: Box<dyn MessageStore>,
}

impl Store {
    pub(crate) fn new(store: impl MessageStore + 'static) -> Self {
        Self {
            opened: store.open(Box::new(drop)).unwrap(),
            inner: Box::new(store),
        }
    }

    pub(crate) fn connect(options: SqlStoreOptions) -> Result<Self, SqlStoreError> {
        RUNTIME.block_on(SqlStore::connect(options)).map(Self::new)
    }

    /// Submits all batches at once, and returns the index and result of each in the order of
    /// completion.
    pub(crate) fn pipeline(
        &self,
        batches: Vec<Vec<StoreOperation>>,
    ) -> Vec<(usize, Result<(), StoreError>)> {
        let ((sender, results), count) = (mpsc::channel(), batches.len());
        for (index, batch) in batches.into_iter().enumerate() {
            let sender = sender.clone();
            self.inner.write(
                batch.into(),
                Completion::new(move |result| _ = sender.send((index, result))),
            );
        }
        (0..count)
            .map(|_| results.recv_timeout(DEADLINE).unwrap())
            .collect()
    }

    pub(crate) fn try_write(
        &self,
        batch: impl IntoIterator<Item = StoreOperation>,
    ) -> Result<(), StoreError> {
        self.pipeline(vec![batch.into_iter().collect()]).remove(0).1
    }

    #[track_caller]
    pub(crate) fn write(&self, batch: impl IntoIterator<Item = StoreOperation>) {
        self.try_write(batch).unwrap();
    }

    pub(crate) fn load(
        &self,
        ids: impl IntoIterator<Item = u64>,
    ) -> Vec<Result<Arc<Message>, StoreError>> {
        let (sender, result) = mpsc::channel();
        self.inner.load(
            ids.into_iter().map(StoredId).collect(),
            Box::new(move |it| _ = sender.send(it)),
        );
        result
            .recv_timeout(DEADLINE)
            .unwrap()
            .into_iter()
            .map(|(_, message)| message)
            .collect()
    }

    pub(crate) fn scan(&self, range: ScanRange) -> Vec<RecoveredMessage> {
        let (sender, result) = mpsc::channel();
        self.inner
            .scan(range, Box::new(move |it| _ = sender.send(it)));
        result.recv_timeout(DEADLINE).unwrap().unwrap()
    }

    pub(crate) fn list(&self, recipient: impl Into<Recipient>) -> Vec<RecoveredMessage> {
        self.scan(ScanRange {
            recipient: recipient.into(),
            priority: None,
            sequences: 0..=u64::MAX,
        })
    }

    pub(crate) fn ids(&self, recipient: impl Into<Recipient>) -> Vec<u64> {
        self.list(recipient)
            .iter()
            .map(|message| message.stored.0)
            .collect()
    }

    pub(crate) fn backup(&self) -> Result<Box<dyn Backup>, BackupError> {
        self.inner.backup()
    }

    #[track_caller]
    pub(crate) fn close(&self) {
        self.inner.close().unwrap();
    }

    /// Returns the recovered state with every message listed individually. If the store reported a
    /// range of messages only as a `PageSummary`, this method scans the range and checks it against
    /// the summary.
    pub(crate) fn recovered(&self) -> Recovered {
        let mut recovered = self.opened.recovered.clone();
        for it in &mut recovered.queues {
            self.expand(
                &it.destination.clone().into(),
                &mut it.pages,
                &mut it.messages,
            );
        }
        for it in &mut recovered.subscriptions {
            self.expand(
                &Recipient::Subscription(it.subscription.clone()),
                &mut it.pages,
                &mut it.messages,
            );
        }
        recovered
    }

    fn expand(
        &self,
        recipient: &Recipient,
        pages: &mut Vec<PageSummary>,
        messages: &mut Vec<RecoveredMessage>,
    ) {
        let (listed, prepared) = (messages.clone(), &self.opened.recovered.prepared);
        for PageSummary {
            priority,
            sequences,
            count,
            earliest_expiration,
        } in pages.drain(..)
        {
            assert!(sequences.end() - sequences.start() < 1_024);
            let mut page = self.scan(ScanRange {
                recipient: recipient.clone(),
                priority: Some(priority),
                sequences,
            });
            page.retain(|message| !listed.contains(message));
            assert_eq!(page.len(), count as usize);
            for message in &page {
                assert_eq!(message.state, DeliveryState::default());
                assert!(
                    prepared
                        .iter()
                        .all(|it| !it.acknowledged.contains(&message.stored))
                );
                assert!(
                    message
                        .expiration
                        .is_none_or(|time| earliest_expiration.unwrap() <= time)
                );
            }
            messages.extend(page);
        }
        messages.sort_by_key(|message| message.sequence);
    }
}

#[track_caller]
pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(
            start.elapsed() < DEADLINE,
            "timed out waiting for the condition"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Asserts that `result` is an error that mentions `expected` and does not reveal the database
/// password.
#[track_caller]
pub(crate) fn assert_fails<T>(result: Result<T, impl std::error::Error>, expected: &str) {
    let error = result.map(drop).expect_err(expected);
    assert!(
        error.to_string().contains(expected),
        "expected `{expected}` in: {error}"
    );
    assert!(
        !format!("{error} {error:?}").contains(corriere_tests::databases::PASSWORD),
        "{error:?}"
    );
}
