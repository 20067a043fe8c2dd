//! An asynchronous interface to a journal.

use std::io;
use std::path::Path;
use std::sync::Arc;

use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_store::fs::FileSystem;
use corriere_broker_store::{
    Completion, MessageStore, Recipient, Recovered, RecoveredMessage, ScanRange, StoreError,
    StoreEvent, StoreOperation, StoredId,
};
use corriere_core::Message;
use tokio::sync::oneshot;

use crate::error::Error;

/// The size of the messages that one request loads, in bytes, unless a single message is larger.
const LOAD_BYTES: u64 = 4 << 20;
/// The size above which processing data would delay the node's heartbeats, in bytes. It can hold
/// thousands of operations.
pub(super) const LARGE_BYTES: u64 = 512 << 10;

/// Opens a journal as a replica. `directory` is the node's directory, for errors. A later failure
/// of the journal goes to `on_failure`.
pub(super) fn open(
    files: &Arc<dyn FileSystem>,
    mut options: JournalOptions,
    directory: &Path,
    on_failure: impl Fn(Error) + Send + Sync + 'static,
) -> Result<JournalStore, Error> {
    // The leader enforces the limit before it proposes, because a replica cannot reject a committed
    // entry.
    (options.is_replica, options.store_limit) = (true, None);
    let journal = JournalStore::open(Arc::clone(files), options)
        .map_err(|error| Error::from_open(directory, error))?;
    let directory = directory.to_owned();
    let watcher = move |event| {
        if let StoreEvent::Failed(error) = event {
            on_failure(Error::from_store(&directory, &error));
        }
    };
    journal.open(Box::new(watcher)).map_err(Error::io)?;
    Ok(journal)
}

/// Runs `work` on a thread that may block.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down, and will drop the caller.
        Err(_) => std::future::pending().await,
    }
}

/// Runs `work`, which processes about `bytes` of data. Only large work is worth a switch to another
/// thread.
pub(crate) async fn offload<T: Send + 'static>(
    bytes: u64,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if bytes > LARGE_BYTES {
        blocking(work).await
    } else {
        work()
    }
}

/// Submits a batch now, and returns a future for its completion.
pub(super) fn write(
    journal: &JournalStore,
    operations: Vec<StoreOperation>,
) -> impl Future<Output = io::Result<()>> + use<> {
    let (completion, written) = completion();
    journal.write(operations.into(), completion);
    written
}

/// Returns the completion of a batch, and a future for its result.
pub(super) fn completion() -> (Completion, impl Future<Output = io::Result<()>>) {
    let (sender, result) = oneshot::channel();
    let written = async {
        result
            .await
            .unwrap_or(Err(StoreError::Closed))
            .map_err(io::Error::other)
    };
    (
        Completion::new(move |outcome| _ = sender.send(outcome)),
        written,
    )
}

pub(super) async fn load(
    journal: &JournalStore,
    ids: Vec<StoredId>,
) -> Result<Vec<(StoredId, Result<Arc<Message>, StoreError>)>, StoreError> {
    let (sender, result) = oneshot::channel();
    journal.load(ids, Box::new(move |messages| _ = sender.send(messages)));
    result.await.map_err(|_| StoreError::Closed)
}

/// Loads every message in `contents`, which verifies its checksum. `visit` sees the messages in no
/// particular order, and may see one twice.
pub(super) async fn read_all(
    journal: &JournalStore,
    contents: &Recovered,
    mut visit: impl FnMut(StoredId, &Message),
) -> Result<(), StoreError> {
    let queues = contents.queues.iter();
    let queues = queues.map(|it| {
        (
            Recipient::Queue(it.destination.clone()),
            &it.messages,
            &it.pages,
        )
    });
    let subscriptions = contents.subscriptions.iter();
    let subscriptions = subscriptions.map(|it| {
        (
            Recipient::Subscription(it.subscription.clone()),
            &it.messages,
            &it.pages,
        )
    });
    let recipients: Vec<_> = queues.chain(subscriptions).collect();
    for (recipient, messages, pages) in recipients {
        read(journal, messages, &mut visit).await?;
        for page in pages {
            let (priority, sequences) = (Some(page.priority), page.sequences.clone());
            let (sender, result) = oneshot::channel();
            let range = ScanRange {
                recipient: recipient.clone(),
                priority,
                sequences,
            };
            journal.scan(range, Box::new(move |messages| _ = sender.send(messages)));
            let messages = result.await.map_err(|_| StoreError::Closed)??;
            read(journal, &messages, &mut visit).await?;
        }
    }

    for transaction in &contents.prepared {
        let sends: Vec<_> = transaction
            .sends
            .iter()
            .map(|(_, message)| message.clone())
            .collect();
        read(journal, &sends, &mut visit).await?;
    }
    Ok(())
}

async fn read(
    journal: &JournalStore,
    messages: &[RecoveredMessage],
    visit: &mut impl FnMut(StoredId, &Message),
) -> Result<(), StoreError> {
    let (mut ids, mut bytes) = (Vec::new(), 0);
    for (index, message) in messages.iter().enumerate() {
        ids.push(message.stored);
        bytes += message.size;
        if bytes >= LOAD_BYTES || index + 1 == messages.len() {
            bytes = 0;
            for (stored, message) in load(journal, std::mem::take(&mut ids)).await? {
                match message {
                    Ok(message) => visit(stored, &message),
                    // The message has been removed since it was listed.
                    Err(StoreError::NotFound { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
    }
    Ok(())
}
