//! Loads the persisted duplicate-detection ids at startup, before the broker accepts its first send.

use std::collections::BTreeMap;
use std::sync::mpsc;

use crate::machine::Machine;
use crate::store::{MessageStore, RecoveredQueue, ScanRange, StoreError};

const RECORDS_PER_LOAD: usize = 1_024;

/// Restores the duplicate detection ids stored in `queue` into `machine`. Blocks until the store has read
/// them.
///
/// An unreadable id is logged and skipped, because a possible duplicate message is less harmful than a broker
/// that cannot start.
pub(super) fn recover(
    store: &dyn MessageStore,
    queue: &RecoveredQueue,
    machine: &mut Machine,
) -> Result<(), StoreError> {
    let log =
        |error: &StoreError| tracing::error!(%error, "cannot read duplicate detection ids from the store");
    let mut ids: BTreeMap<_, _> = queue.messages.iter().map(|it| (it.sequence, it.stored)).collect();
    for page in &queue.pages {
        let range = ScanRange {
            recipient: queue.destination.clone().into(),
            priority: None,
            sequences: page.sequences.clone(),
        };
        let records = wait_for(|callback| store.scan(range, callback))?.inspect_err(log).unwrap_or_default();
        ids.extend(records.iter().map(|it| (it.sequence, it.stored)));
    }
    for chunk in ids.into_values().collect::<Vec<_>>().chunks(RECORDS_PER_LOAD) {
        for (stored, record) in wait_for(|callback| store.load(chunk.to_vec(), callback))? {
            match record {
                Ok(record) => machine.recover_duplicate_id(stored, &record),
                Err(error) => log(&error),
            }
        }
    }
    Ok(())
}

fn wait_for<T: Send + 'static>(start: impl FnOnce(Box<dyn FnOnce(T) + Send>)) -> Result<T, StoreError> {
    let (sender, receiver) = mpsc::channel();
    start(Box::new(move |result| drop(sender.send(result))));
    receiver.recv().map_err(|_| StoreError::Closed)
}
