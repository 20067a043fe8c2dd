//! Storage for the keys of an idempotent consumer.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::{Clock, Timestamp};
use hashlink::LruCache;
use parking_lot::Mutex;

use crate::beans::Upcast;
use crate::internal::ListenerErrorInternals;
use crate::listener::{Disposition, ListenerError};

/// The shortest time limit of one call to a key store. A listener's `timeout` is chosen for its
/// handler, and can be too short for a healthy store.
const MIN_CALL_TIME: Duration = Duration::from_secs(1);
/// The longest time limit of one call to a key store.
const MAX_CALL_TIME: Duration = Duration::from_secs(30);
const OUTAGE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A key whose lookup shows whether the store works. It is valid as text, as a number and as a
/// UUID.
const PROBE_KEY: &str = "00000000000000000000000000000000";
/// The number of failures in a row that degrade the listener's health.
const FAILURES_TO_DEGRADE: u32 = 3;
/// How long the latest failure affects health. An idle listener cannot see the store recover.
const FAILURE_LIFETIME: Duration = Duration::from_mins(1);

/// Stores the keys of the messages that `idempotent` listeners have processed, for deduplication.
///
/// Each listener id has its own set of keys. An id is unique only within one service, so each
/// service needs its own table or prefix in a shared store.
///
/// The time limit of a call is the listener's `timeout`, but at least 1 s and at most 30 s. Three
/// failures in a row degrade the listener's health.
#[async_trait]
pub trait KeyStore: Send + Sync + 'static {
    /// Returns whether `listener` has processed a message with this key.
    ///
    /// # Errors
    /// If this method returns an error, the handler is not called. The listener then looks up a key
    /// of 32 zeros. If that lookup fails too, the message is tried again after a second, without
    /// using up an attempt. Otherwise the listener repeats the first lookup, whose second failure
    /// counts as a failed attempt. An error with a disposition other than a plain redelivery keeps
    /// that disposition.
    async fn contains(&self, listener: &str, key: &str) -> Result<bool, ListenerError>;

    /// Records that `listener` has processed a message with this key.
    ///
    /// # Errors
    /// If this method returns an error, the container logs it. The message is still acknowledged,
    /// because the handler has already succeeded.
    async fn insert(&self, listener: &str, key: &str) -> Result<(), ListenerError>;
}

impl<T: KeyStore> Upcast<dyn KeyStore> for T {
    fn upcast(this: Arc<Self>) -> Arc<dyn KeyStore> {
        this
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the key store has not answered within {0:?}")]
pub(super) struct KeyStoreTimeout(Duration);

/// A listener's key store, with a time limit and a record of its failures.
pub(crate) struct WatchedKeyStore {
    store: Arc<dyn KeyStore>,
    /// The name of the store's bean.
    name: String,
    time_limit: Duration,
    clock: Clock,
    // A store can answer lookups while it refuses writes, so each method has its own record.
    lookups: Mutex<Option<Failures>>,
    inserts: Mutex<Option<Failures>>,
}

/// The failures of one method since its last success.
struct Failures {
    count: u32,
    /// The steady time of the last failure.
    last_at: Timestamp,
}

impl WatchedKeyStore {
    /// Wraps the bean `name` for a listener with this `timeout`.
    pub(crate) fn new(
        store: Arc<dyn KeyStore>,
        name: &str,
        timeout: Option<Duration>,
        clock: Clock,
    ) -> Self {
        Self {
            store,
            name: name.to_owned(),
            time_limit: timeout
                .unwrap_or(MAX_CALL_TIME)
                .clamp(MIN_CALL_TIME, MAX_CALL_TIME),
            clock,
            lookups: Mutex::default(),
            inserts: Mutex::default(),
        }
    }

    /// Returns a description of the store's repeated failures, if it has any.
    ///
    /// The description is for the health checks. It omits the store's error, which may quote a key.
    pub(crate) fn problem(&self) -> Option<String> {
        [&self.lookups, &self.inserts]
            .into_iter()
            .find_map(|failures| {
                let failures = failures.lock();
                let Failures { count, last_at } = failures.as_ref()?;
                let is_recent = self.clock.steady().since(*last_at) < FAILURE_LIFETIME;
                (*count >= FAILURES_TO_DEGRADE && is_recent).then(|| {
                    format!(
                        "the key store `{}` has failed {count} times in a row; see the log for \
                         the error",
                        self.name
                    )
                })
            })
    }

    /// Runs `call` within the time limit. A success ends the series of `failures`.
    async fn call<T>(
        &self,
        failures: &Mutex<Option<Failures>>,
        call: impl Future<Output = Result<T, ListenerError>>,
    ) -> Result<T, ListenerError> {
        let result = tokio::time::timeout(self.time_limit, call).await;
        let answer = result.map_err(|_| KeyStoreTimeout(self.time_limit))??;
        *failures.lock() = None;
        Ok(answer)
    }

    async fn look_up(&self, listener: &str, key: &str) -> Result<bool, ListenerError> {
        self.call(&self.lookups, self.store.contains(listener, key))
            .await
    }

    /// Adds `error` to the series of `failures`, unless the error blames the message.
    fn record(&self, failures: &Mutex<Option<Failures>>, error: &ListenerError) {
        if let Disposition::DeadLetter | Disposition::Discard = error.disposition() {
            return;
        }
        let mut failures = failures.lock();
        *failures = Some(Failures {
            count: failures.as_ref().map_or(1, |it| it.count.saturating_add(1)),
            last_at: self.clock.steady(),
        });
    }
}

#[async_trait]
impl KeyStore for WatchedKeyStore {
    async fn contains(&self, listener: &str, key: &str) -> Result<bool, ListenerError> {
        let mut error = match self.look_up(listener, key).await {
            Ok(is_known) => return Ok(is_known),
            Err(error) => error,
        };

        // A plain error does not say whether the store or the key is at fault. Waiting for a store
        // that only refuses this key would stop the listener for ever.
        if error.disposition() == (Disposition::Redeliver { delay: None }) {
            if self.look_up(listener, PROBE_KEY).await.is_ok() {
                // The store may just have recovered, so only a second failure blames the key.
                return self.look_up(listener, key).await;
            }
            error = ListenerError::postpone(OUTAGE_RETRY_DELAY, error).into_outage();
        }
        self.record(&self.lookups, &error);
        Err(error)
    }

    async fn insert(&self, listener: &str, key: &str) -> Result<(), ListenerError> {
        self.call(&self.inserts, self.store.insert(listener, key))
            .await
            .inspect_err(|error| self.record(&self.inserts, error))
    }
}

/// A key store that holds the most recently used keys in memory. The keys are lost when the process
/// exits.
#[derive(Debug)]
pub struct MemoryKeyStore(Mutex<LruCache<(String, String), ()>>);

impl MemoryKeyStore {
    /// Creates a store for up to `capacity` keys.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self(Mutex::new(LruCache::new(capacity)))
    }
}

#[async_trait]
impl KeyStore for MemoryKeyStore {
    async fn contains(&self, listener: &str, key: &str) -> Result<bool, ListenerError> {
        Ok(self
            .0
            .lock()
            .get(&(listener.to_owned(), key.to_owned()))
            .is_some())
    }

    async fn insert(&self, listener: &str, key: &str) -> Result<(), ListenerError> {
        self.0
            .lock()
            .insert((listener.to_owned(), key.to_owned()), ());
        Ok(())
    }
}
