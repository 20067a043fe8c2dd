//! Storage for the keys of an idempotent consumer.

use std::sync::Arc;

use async_trait::async_trait;
use hashlink::LruCache;
use parking_lot::Mutex;

use crate::beans::Upcast;
use crate::listener::ListenerError;

/// Stores the keys of the messages that `idempotent` listeners have processed, for deduplication.
///
/// Each listener id has its own set of keys.
#[async_trait]
pub trait KeyStore: Send + Sync + 'static {
    /// Returns whether `listener` has processed a message with this key.
    ///
    /// # Errors
    /// If this method returns an error, the delivery fails and the handler is not called.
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
