//! Loads the persisted duplicate-detection ids in the background after a restart.
//!
//! The state machine holds back the sends that have a duplicate id until all ids are loaded.

use std::collections::BTreeMap;
use std::sync::Weak;

use tokio::sync::oneshot;

use super::BrokerRuntime;
use crate::machine::Input;
use crate::store::{MessageStore, RecoveredQueue, ScanRange, StoreError};

const RECORDS_PER_LOAD: usize = 256;

/// Passes the duplicate detection ids stored in `queue` to the state machine, oldest first.
///
/// An unreadable id is logged and skipped, because a possible duplicate message is less harmful than sends that
/// wait forever.
pub(super) async fn load(runtime: Weak<BrokerRuntime>, queue: RecoveredQueue) {
    let mut ids: BTreeMap<_, _> = queue.messages.iter().map(|it| (it.sequence, it.stored)).collect();
    for page in queue.pages {
        let recipient = queue.destination.clone().into();
        let range = ScanRange { recipient, priority: None, sequences: page.sequences };
        let Some(result) = read(&runtime, |store, callback| store.scan(range, callback)).await else {
            return;
        };
        match result {
            Ok(records) => ids.extend(records.iter().map(|it| (it.sequence, it.stored))),
            Err(error) => log(&error),
        }
    }
    for chunk in ids.into_values().collect::<Vec<_>>().chunks(RECORDS_PER_LOAD) {
        let load = |store: &dyn MessageStore, callback| store.load(chunk.to_vec(), callback);
        let Some(results) = read(&runtime, load).await else { return };
        let mut records = Vec::new();
        for (stored, result) in results {
            match result {
                Ok(record) => records.push((stored, record)),
                Err(error) => log(&error),
            }
        }
        BrokerRuntime::post_to(&runtime, Input::DuplicateIdsLoaded { records, is_last: false });
    }
    BrokerRuntime::post_to(&runtime, Input::DuplicateIdsLoaded { records: Vec::new(), is_last: true });
}

/// Runs a store read without keeping the broker alive. Returns `None` if the broker has stopped.
async fn read<T: Send + 'static>(
    runtime: &Weak<BrokerRuntime>,
    start: impl FnOnce(&dyn MessageStore, Box<dyn FnOnce(T) + Send>),
) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    start(&*runtime.upgrade()?.store, Box::new(move |result| drop(sender.send(result))));
    let result = receiver.await;
    let runtime = runtime.upgrade()?;
    if result.is_err() {
        runtime.on_store_failure("the store did not answer a read of the duplicate detection ids");
    }
    if runtime.lock().stopped.is_some() {
        return None;
    }
    result.ok()
}

fn log(error: &StoreError) {
    tracing::error!(%error, "cannot read duplicate detection ids from the store");
}
