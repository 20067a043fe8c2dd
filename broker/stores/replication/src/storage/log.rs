//! The Raft log, kept as the messages of a journal of its own.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use corriere_broker_journal::JournalStore;
use corriere_broker_store::{
    Addressee, Completion, EnqueueReason, MessageStore, RemoveReason, StoreError, StoreOperation,
    StoredId,
};
use corriere_core::{Destination, Message};
use futures_util::{Stream, StreamExt, stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, RaftLogReader};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;

use super::journal::{self, LARGE_BYTES, offload};
use crate::error::{Error, Failure};
use crate::types::{
    Entry, Lineage, LogId, Membership, NodeId, Types, Vote, decode, encode, entry_bytes,
};

/// The size of the newest entries that stay in memory, in bytes.
const CACHE_BYTES: u64 = 16 << 20;
/// The size of the entries that are sent or applied together, in bytes, unless a single entry is
/// larger.
const CHUNK_BYTES: u64 = 2 << 20;

/// What a node must remember besides its entries.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct NodeState {
    /// The member's name, or an empty string in a new directory.
    pub(crate) name: String,
    pub(crate) id: NodeId,
    /// `None` until the node has founded or joined a cluster.
    pub(crate) cluster: Option<Lineage>,
    pub(super) vote: Option<Vote>,
    pub(super) purged: Option<LogId>,
    /// The first membership of `cluster`, while this node has not finished founding it.
    pub(super) founding: Option<Membership>,
}

/// The body of a message in the journal. There is always exactly one `State`, once one has been
/// written.
#[derive(Serialize, Deserialize)]
enum Record {
    State(NodeState),
    Entry(Entry),
}

/// A handle to the log. Clones share the log.
#[derive(Clone)]
pub(crate) struct Log(Arc<Shared>);

struct Shared {
    journal: JournalStore,
    /// The node's directory, for errors.
    directory: PathBuf,
    failure: Failure,
    queue: Arc<[Addressee]>,
    contents: Mutex<Contents>,
    /// The highest id that the journal has fsynced.
    durable: Arc<AtomicU64>,
}

#[derive(Default)]
struct Contents {
    state: NodeState,
    state_id: Option<StoredId>,
    last_id: StoredId,
    slots: VecDeque<Slot>,
    bytes: u64,
    /// The entries of the last slots. It includes every entry that the journal cannot load yet.
    cache: VecDeque<Entry>,
    cached_bytes: u64,
    /// The task that submits the last batch that could not be submitted at once.
    submitting: Option<JoinHandle<()>>,
}

struct Slot {
    log_id: LogId,
    stored: StoredId,
    bytes: u64,
}

impl Log {
    /// Reads and verifies the whole log. `directory` is the node's directory, for errors.
    pub(super) async fn recover(
        journal: JournalStore,
        directory: &Path,
        failure: Failure,
    ) -> Result<Self, Error> {
        let recovered = journal
            .contents()
            .map_err(|error| Error::from_store(directory, &error))?;
        let mut contents = Contents {
            last_id: recovered.last_id,
            ..Contents::default()
        };
        let (mut slots, mut unreadable) = (Vec::new(), None);
        let visit = |stored, message: &Message| match decode_record(message) {
            Ok(Record::State(state)) => (contents.state, contents.state_id) = (state, Some(stored)),
            Ok(Record::Entry(entry)) => slots.push(Slot::new(&entry, stored)),
            Err(error) => unreadable = Some(error),
        };
        let read = journal::read_all(&journal, &recovered, visit).await;
        read.map_err(|error| Error::from_store(directory, &error))?;
        if let Some(error) = unreadable {
            return Err(Error::damaged(
                directory,
                format!("cannot decode the replication log: {error}"),
            ));
        }

        slots.sort_by_key(|slot| slot.stored);
        slots.dedup_by_key(|slot| slot.stored);
        contents.bytes = slots.iter().map(|slot| slot.bytes).sum();
        contents.slots = slots.into();
        let queue = [Addressee::queue(
            Destination::queue("log").map_err(Error::io)?,
        )]
        .into();
        let durable = Arc::new(AtomicU64::new(contents.last_id.0));
        Ok(Self(Arc::new(Shared {
            journal,
            directory: directory.to_owned(),
            failure,
            queue,
            contents: Mutex::new(contents),
            durable,
        })))
    }

    pub(crate) fn state(&self) -> NodeState {
        self.0.contents.lock().state.clone()
    }

    /// Changes the state, and waits until the change is durable.
    pub(crate) async fn update(&self, change: impl FnOnce(&mut NodeState)) -> io::Result<()> {
        let written = {
            let mut contents = self.0.contents.lock();
            change(&mut contents.state);
            self.write_state(&mut contents, Vec::new())?
        };
        written.await
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.contents.lock().bytes
    }

    /// Returns the size of the entries from `index` on, in bytes.
    pub(crate) fn bytes_from(&self, index: u64) -> u64 {
        let contents = self.0.contents.lock();
        contents
            .slots
            .range(contents.position(index)..)
            .map(|slot| slot.bytes)
            .sum()
    }

    pub(crate) fn entry_count(&self) -> u64 {
        self.0.contents.lock().slots.len() as u64
    }

    /// Returns the index of the oldest entry that fits in the last `bytes` of the log.
    pub(crate) fn first_index_within(&self, bytes: u64) -> Option<u64> {
        let (contents, mut total) = (self.0.contents.lock(), 0);
        let beyond = contents.slots.iter().rev().find(|slot| {
            total += slot.bytes;
            total > bytes
        });
        beyond.map(|slot| slot.log_id.index + 1)
    }

    /// Returns the id of the last entry, even if it has been purged.
    pub(super) fn last(&self) -> Option<LogId> {
        let contents = self.0.contents.lock();
        contents
            .slots
            .back()
            .map(|slot| slot.log_id)
            .or(contents.state.purged)
    }

    /// Returns the last entry of each leader among the entries from `index` on.
    pub(super) fn last_of_each_leader(&self, index: u64) -> Vec<LogId> {
        let (contents, mut ids) = (self.0.contents.lock(), Vec::new());
        let mut position = contents.position(index);
        while let Some(first) = contents.slots.get(position) {
            position = contents
                .slots
                .partition_point(|slot| slot.log_id.leader_id <= first.log_id.leader_id);
            ids.push(contents.slots[position - 1].log_id);
        }
        ids
    }

    /// Returns the damage that scrubbing has found.
    pub(super) fn damage(&self) -> Option<String> {
        self.0.journal.scrub_status()?.damage
    }

    pub(super) fn close(&self) -> Result<(), StoreError> {
        self.0.journal.close()
    }

    /// Submits one batch that replaces the stored state and removes the messages `obsolete`. The
    /// batch contains an append, so it is fsynced and does not overtake earlier batches.
    fn write_state(
        &self,
        contents: &mut Contents,
        obsolete: Vec<StoredId>,
    ) -> io::Result<impl Future<Output = io::Result<()>> + use<>> {
        let record = Record::State(contents.state.clone());
        let mut operations = vec![self.append_operation(contents.next_id(), &record)?];
        for stored in obsolete
            .into_iter()
            .chain(contents.state_id.replace(contents.last_id))
        {
            operations.push(StoreOperation::Remove {
                stored,
                reason: RemoveReason::Purged,
                transaction: None,
            });
        }
        let (completion, written) = journal::completion();
        self.submit(contents, 0, move |log| {
            log.0.journal.write(operations.into(), completion);
        });
        Ok(written)
    }

    /// Runs `write`, which submits a batch of about `bytes`, after all earlier ones. A large batch
    /// is encoded in the background, because Raft handles no heartbeat until its call to the log
    /// has returned.
    fn submit(
        &self,
        contents: &mut Contents,
        bytes: u64,
        write: impl FnOnce(&Self) + Send + 'static,
    ) {
        let previous = contents.submitting.take();
        if bytes <= LARGE_BYTES && previous.as_ref().is_none_or(JoinHandle::is_finished) {
            return write(self);
        }
        let log = self.clone();
        contents.submitting = Some(tokio::spawn(async move {
            if let Some(previous) = previous
                && previous.await.is_err()
            {
                // The node is stopping, and this batch would leave a gap in the log.
                return;
            }
            offload(bytes, move || write(&log)).await;
        }));
    }

    fn append_operation(&self, stored: StoredId, record: &Record) -> io::Result<StoreOperation> {
        let mut body = Vec::new();
        encode(&mut body, record)?;
        Ok(StoreOperation::Append {
            stored,
            recipients: Arc::clone(&self.0.queue),
            reason: EnqueueReason::MovedIn,
            message: Arc::new(Message::from_bytes(body)),
            delivery_time: None,
            transaction: None,
        })
    }

    /// Returns the entries in `indexes`, but stops once they have `max_bytes`.
    async fn read(&self, indexes: Range<u64>, max_bytes: u64) -> io::Result<Vec<Entry>> {
        let mut failed_ids = None;
        loop {
            let (ids, cached) = self.0.contents.lock().select(&indexes, max_bytes);
            if ids.is_empty() {
                return Ok(cached);
            }
            let loaded = journal::load(&self.0.journal, ids.clone())
                .await
                .map_err(io::Error::other)?;
            let messages: Vec<_> = match loaded.into_iter().map(|(_, message)| message).collect() {
                // The entries may have been truncated or purged meanwhile.
                Err(StoreError::NotFound { .. }) if failed_ids.as_ref() != Some(&ids) => {
                    failed_ids = Some(ids);
                    continue;
                }
                Err(error @ StoreError::Corrupt { .. }) => {
                    self.0
                        .failure
                        .set(Error::from_store(&self.0.directory, &error));
                    return Err(io::Error::other(error));
                }
                messages => messages.map_err(io::Error::other)?,
            };
            let mut entries = Vec::new();
            for message in messages {
                let bytes = message
                    .as_bytes()
                    .map_err(io::Error::other)?
                    .as_bytes()
                    .len() as u64;
                match offload(bytes, move || decode_record(&message)).await? {
                    Record::Entry(entry) => entries.push(entry),
                    Record::State(_) => {
                        return Err(io::Error::other(
                            "expected a log entry, found the node's state",
                        ));
                    }
                }
            }
            entries.extend(cached);
            return Ok(entries);
        }
    }
}

impl Slot {
    fn new(entry: &Entry, stored: StoredId) -> Self {
        Self {
            log_id: entry.log_id,
            stored,
            bytes: entry_bytes(entry),
        }
    }
}

impl Contents {
    fn next_id(&mut self) -> StoredId {
        self.last_id = self.last_id.nth(1);
        self.last_id
    }

    fn position(&self, index: u64) -> usize {
        self.slots.partition_point(|slot| slot.log_id.index < index)
    }

    /// Returns the ids of the selected entries that are not cached, and the cached entries that
    /// follow them.
    fn select(&self, indexes: &Range<u64>, max_bytes: u64) -> (Vec<StoredId>, Vec<Entry>) {
        let first_cached = self.slots.len() - self.cache.len();
        let (mut ids, mut cached, mut bytes) = (Vec::new(), Vec::new(), 0);
        for position in self.position(indexes.start)..self.position(indexes.end) {
            match position.checked_sub(first_cached) {
                Some(offset) => cached.push(self.cache[offset].clone()),
                None => ids.push(self.slots[position].stored),
            }
            bytes += self.slots[position].bytes;
            if bytes >= max_bytes {
                break;
            }
        }
        (ids, cached)
    }

    /// Removes the slots at `positions`, which must be at one end of the log, and returns their
    /// ids.
    fn remove(&mut self, positions: Range<usize>) -> Vec<StoredId> {
        let first_cached = self.slots.len() - self.cache.len();
        let cached = positions.start.saturating_sub(first_cached)
            ..positions.end.saturating_sub(first_cached);
        self.cached_bytes -= self
            .cache
            .drain(cached)
            .map(|entry| entry_bytes(&entry))
            .sum::<u64>();
        self.bytes -= self
            .slots
            .range(positions.clone())
            .map(|slot| slot.bytes)
            .sum::<u64>();
        self.slots
            .drain(positions)
            .map(|slot| slot.stored)
            .collect()
    }

    fn trim_cache(&mut self, durable: StoredId) {
        while self.cached_bytes > CACHE_BYTES {
            let oldest = &self.slots[self.slots.len() - self.cache.len()];
            if oldest.stored > durable {
                return;
            }
            self.cached_bytes -= oldest.bytes;
            self.cache.pop_front();
        }
    }
}

fn decode_record(message: &Message) -> io::Result<Record> {
    decode(message.as_bytes().map_err(io::Error::other)?.as_bytes())
}

fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    match range.end_bound() {
        Bound::Included(end) => start..end.saturating_add(1),
        Bound::Excluded(end) => start..*end,
        Bound::Unbounded => start..u64::MAX,
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        self.read(half_open(&range), u64::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start..end, CHUNK_BYTES).await
    }

    // The default implementation would load all entries that a returning member has to apply at
    // once.
    async fn entries_stream<R>(&mut self, range: R) -> impl Stream<Item = io::Result<Entry>> + Send
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        let chunks = stream::unfold(
            (self.clone(), half_open(&range)),
            |(log, rest)| async move {
                let (chunk, next): (Vec<_>, _) = match log.read(rest.clone(), CHUNK_BYTES).await {
                    Ok(entries) => {
                        let next = entries.last()?.log_id.index + 1;
                        (entries.into_iter().map(Ok).collect(), next)
                    }
                    Err(error) => (vec![Err(error)], rest.end),
                };
                Some((stream::iter(chunk), (log, next..rest.end)))
            },
        );
        Box::pin(chunks.flatten())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.contents.lock().state.vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let contents = self.0.contents.lock();
        let last_purged_log_id = contents.state.purged;
        let last_log_id = contents
            .slots
            .back()
            .map(|slot| slot.log_id)
            .or(last_purged_log_id);
        Ok(LogState {
            last_purged_log_id,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.update(|state| state.vote = Some(*vote)).await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let (mut contents, mut records, mut bytes) = (self.0.contents.lock(), Vec::new(), 0);
        for entry in entries {
            let slot = Slot::new(&entry, contents.next_id());
            records.push((slot.stored, Record::Entry(entry.clone())));
            bytes += slot.bytes;
            contents.bytes += slot.bytes;
            contents.cached_bytes += slot.bytes;
            contents.slots.push_back(slot);
            contents.cache.push_back(entry);
        }

        contents.trim_cache(StoredId(self.0.durable.load(Ordering::Acquire)));
        let (durable, last_id) = (Arc::clone(&self.0.durable), contents.last_id);
        let completion = Completion::new(move |outcome| {
            if outcome.is_ok() {
                durable.fetch_max(last_id.0, Ordering::Release);
            }
            callback.io_completed(outcome.map_err(io::Error::other));
        });
        self.submit(&mut contents, bytes, move |log| {
            let operations = records
                .iter()
                .map(|(stored, record)| log.append_operation(*stored, record));
            match operations.collect::<io::Result<Vec<_>>>() {
                Ok(operations) => log.0.journal.write(operations.into(), completion),
                Err(error) => completion.complete(Err(StoreError::Io(error.to_string()))),
            }
        });
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let written = {
            let mut contents = self.0.contents.lock();
            let positions =
                contents.position(last_log_id.map_or(0, |it| it.index + 1))..contents.slots.len();
            let obsolete = contents.remove(positions);
            self.write_state(&mut contents, obsolete)?
        };
        written.await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let (written, is_empty) = {
            let mut contents = self.0.contents.lock();
            let positions = 0..contents.position(log_id.index + 1);
            let obsolete = contents.remove(positions);
            contents.state.purged = Some(log_id);
            (
                self.write_state(&mut contents, obsolete)?,
                contents.slots.is_empty(),
            )
        };
        // After a snapshot, only this batch says where the log ends. Without it, the log would look
        // truncated.
        if is_empty {
            return written.await;
        }
        // Waiting would delay the next append. If the batch fails, so does the journal, which stops
        // the node.
        Ok(())
    }
}
