//! Loads the internal queues that exist only in the store, in the background after a restart.
//!
//! The state machine holds back the inputs that depend on such a queue until all of its records are loaded.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use corriere_core::Message;
use corriere_store::{MessageStore, RecoveredQueue, ScanRange, StoreError, StoredId};
use tokio::sync::oneshot;

use super::BrokerRuntime;
use crate::internal::RECORD_QUEUE;
use crate::machine::Input;

const RECORDS_PER_LOAD: usize = 256;

/// Makes an input of some records, and of whether they are the last.
type ToInput = fn(Vec<(StoredId, Arc<Message>)>, bool) -> Input;

/// Passes the records in `queue` to the state machine, oldest first.
///
/// An unreadable record is logged and skipped, because its loss is less harmful than requests that wait forever. The
/// exception is a record of the record queue that the next start may be able to read. The broker then stops, because
/// it would confirm messages without storing them for the mailboxes whose filters are missing.
pub(super) async fn load(runtime: Weak<BrokerRuntime>, queue: RecoveredQueue, to_input: ToInput) {
    let may_skip = |error: &StoreError| {
        tracing::error!(%error, queue = queue.destination.name(), "cannot read the broker's own records");
        let is_lost = matches!(error, StoreError::Corrupt { .. } | StoreError::NotFound { .. });
        if is_lost || queue.destination.name() != RECORD_QUEUE {
            return true;
        }
        if let Some(runtime) = runtime.upgrade() {
            runtime.on_store_failure(&format!("cannot read the broker's own records: {error}"));
        }
        false
    };
    let mut ids: BTreeMap<_, _> = queue.messages.iter().map(|it| (it.sequence, it.stored)).collect();
    for page in &queue.pages {
        let recipient = queue.destination.clone().into();
        let range = ScanRange { recipient, priority: None, sequences: page.sequences.clone() };
        let Some(result) = read(&runtime, |store, callback| store.scan(range, callback)).await else {
            return;
        };
        match result {
            Ok(records) => ids.extend(records.iter().map(|it| (it.sequence, it.stored))),
            Err(error) if may_skip(&error) => {}
            Err(_) => return,
        }
    }
    for chunk in ids.into_values().collect::<Vec<_>>().chunks(RECORDS_PER_LOAD) {
        let load = |store: &dyn MessageStore, callback| store.load(chunk.to_vec(), callback);
        let Some(results) = read(&runtime, load).await else { return };
        let mut records = Vec::new();
        for (stored, result) in results {
            match result {
                Ok(record) => records.push((stored, record)),
                Err(error) if may_skip(&error) => {}
                Err(_) => return,
            }
        }
        BrokerRuntime::post_to(&runtime, to_input(records, false));
    }
    BrokerRuntime::post_to(&runtime, to_input(Vec::new(), true));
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
        runtime.on_store_failure("the store did not answer a read of the broker's own records");
    }
    if runtime.lock().stopped.is_some() {
        return None;
    }
    result.ok()
}
