//! The non-persistent store.

use super::{
    Completion, LoadCallback, MessageStore, OpenedStore, ScanCallback, ScanRange, StoreError,
    StoreWatcher, StoredId, WriteBatch,
};

/// A store that persists nothing. Batches complete immediately, and all messages are lost when the
/// process exits.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryStore;

impl MessageStore for MemoryStore {
    fn open(&self, _: StoreWatcher) -> Result<OpenedStore, StoreError> {
        Ok(OpenedStore::default())
    }

    fn write(&self, _: WriteBatch, completion: Completion) {
        completion.complete(Ok(()));
    }

    fn load(&self, ids: Vec<StoredId>, completion: LoadCallback) {
        completion(
            ids.into_iter()
                .map(|stored| (stored, Err(StoreError::NotFound { stored })))
                .collect(),
        );
    }

    fn scan(&self, _: ScanRange, completion: ScanCallback) {
        completion(Ok(Vec::new()));
    }

    fn close(&self) -> Result<(), StoreError> {
        Ok(())
    }
}
