//! Temporary storage for messages that are not in the store and do not fit in memory.
//!
//! All messages share one file, so reading a message back never needs a new file descriptor. The
//! file is never fsynced, and its contents do not survive a restart. Freed space is reused, and
//! free space at the end of the file is truncated.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::{io, thread};

use corriere_broker_store::codec::message::{decode_message, encode_message};
use corriere_broker_store::fs::{DataFile, Disk, FileSystem, OpenMode};
use corriere_broker_store::{DiskUsage, LoadCallback, MessageStore, StoreError, StoredId};
use corriere_core::collections::LookupMap;
use corriere_core::{Destination, Message};
use parking_lot::Mutex;

use crate::machine::SpillRequest;

const FILE_NAME: &str = "spill";
/// The allocation unit of the spill file.
const BLOCK_BYTES: u64 = 1024;
/// The part of `temp_limit` that allows one entry in `Index`. A spilled message keeps about 400
/// bytes in memory, which no quota counts, so this bounds that memory to a tenth of `temp_limit`.
const LIMIT_BYTES_PER_ENTRY: u64 = 4096;

type Job = Box<dyn FnOnce(&mut SpillFile) + Send>;
/// Maps each spilled message to its record in the spill file and its `JMSDestination`. A message is
/// written once, and all of its recipients share the record.
type Index = Arc<Mutex<LookupMap<StoredId, (Arc<Record>, Option<Destination>)>>>;

/// A handle to the thread that owns the spill file. The thread executes requests in submission
/// order, and stops when this handle is dropped.
#[derive(Debug)]
pub(crate) struct SpillStore {
    jobs: mpsc::Sender<Job>,
    index: Index,
    directory: PathBuf,
    limit: u64,
    used: Arc<AtomicU64>,
}

impl SpillStore {
    /// Deletes any spill file left by a previous run and starts the spill thread. A new file is
    /// created lazily on the first write.
    pub(crate) fn start(directory: &Path, limit: u64) -> io::Result<Self> {
        // If the file exists and cannot be deleted, the first write reports an error.
        let _ = Disk.remove(&directory.join(FILE_NAME));
        let mut file = SpillFile {
            directory: directory.to_owned(),
            limit,
            ..SpillFile::default()
        };
        let ((jobs, receiver), index) = (mpsc::channel::<Job>(), Arc::clone(&file.index));
        let used = Arc::clone(&file.used);
        thread::Builder::new()
            .name("corriere-spill".to_owned())
            .spawn(move || {
                receiver.into_iter().for_each(|job| job(&mut file));
                file.truncate(0);
            })?;
        Ok(Self {
            jobs,
            index,
            directory: directory.to_owned(),
            limit,
            used,
        })
    }

    pub(crate) fn usage(&self) -> DiskUsage {
        let used = self.used.load(Ordering::Relaxed);
        DiskUsage::new(self.directory.clone(), used, Some(self.limit))
    }

    /// Writes messages to the spill file in order, stopping at the first error. Calls `done` with
    /// the number of messages written and the error, if any.
    pub(crate) fn write(
        &self,
        messages: Vec<SpillRequest>,
        done: impl FnOnce(usize, Option<String>) + Send + 'static,
    ) {
        self.submit(move |file| {
            file.in_memory
                .retain(|_, (message, _)| message.strong_count() > 0);
            let mut written = 0;
            let result = messages.iter().try_for_each(
                |SpillRequest {
                     id,
                     message,
                     shared,
                 }| {
                    file.check_entry_limit()?;
                    let record = file.write_once(shared)?;
                    file.index
                        .lock()
                        .insert(*id, (record, message.headers().destination.clone()));
                    written += 1;
                    io::Result::Ok(())
                },
            );
            drop(messages);
            file.publish_usage();
            let directory = file.directory.display();
            done(
                written,
                result
                    .err()
                    .map(|error| format!("cannot spill to {directory}: {error}")),
            );
        });
    }

    pub(crate) fn remove(&self, ids: Vec<StoredId>) {
        self.submit(move |file| file.remove(&ids));
    }

    /// Loads the messages in `ids`. Each message is read from the spill file if it was spilled, and
    /// from `store` otherwise. `done` receives the results in the same order as `ids`.
    pub(crate) fn load(
        &self,
        ids: Vec<StoredId>,
        store: &Arc<dyn MessageStore>,
        done: LoadCallback,
    ) {
        if !ids.iter().any(|id| self.index.lock().contains_key(id)) {
            return store.load(ids, done);
        }
        let store = Arc::clone(store);
        self.submit(move |file| {
            let spilled: Vec<_> = ids.into_iter().map(|id| (id, file.read(id))).collect();
            let others: Vec<_> = spilled
                .iter()
                .filter(|(_, it)| it.is_none())
                .map(|(id, _)| *id)
                .collect();
            let merge: LoadCallback = Box::new(move |stored| {
                let mut stored = stored.into_iter();
                let results = spilled.into_iter().map(|(id, result)| Some((id, result?)));
                done(
                    results
                        .filter_map(|result| result.or_else(|| stored.next()))
                        .collect(),
                );
            });
            if others.is_empty() {
                merge(Vec::new());
            } else {
                store.load(others, merge);
            }
        });
    }

    fn submit(&self, job: impl FnOnce(&mut SpillFile) + Send + 'static) {
        if self.jobs.send(Box::new(job)).is_err() {
            tracing::error!("cannot access temporary message storage: its thread has stopped");
        }
    }
}

#[derive(Debug)]
struct Record {
    offset: u64,
    length: usize,
    checksum: u32,
}

#[derive(Debug, Default)]
struct SpillFile {
    directory: PathBuf,
    limit: u64,
    file: Option<Arc<dyn DataFile>>,
    index: Index,
    /// The records of the written messages that are still in memory, keyed by the address of the
    /// message. Their other recipients may be spilled later. The `Weak<Message>` keeps the address
    /// from being reused.
    in_memory: HashMap<usize, (Weak<Message>, Weak<Record>)>,
    record_count: u64,
    space: Allocator,
    /// The part of `limit` that is in use, for other threads to read.
    used: Arc<AtomicU64>,
}

impl SpillFile {
    /// Fails if `Index` has reached its maximum number of entries. The file size limit alone does
    /// not bound the index, because many subscriptions can share one record while each has its own
    /// entry.
    fn check_entry_limit(&self) -> io::Result<()> {
        let (limit, max_entries) = (self.limit, self.limit / LIMIT_BYTES_PER_ENTRY);
        if self.weighted_entries() >= max_entries {
            let reason =
                format!("`broker.temp_limit` reached ({limit} bytes allow {max_entries} messages)");
            return Err(io::Error::other(reason));
        }
        Ok(())
    }

    /// An entry that shares its record counts twice, because a few small sends can create a million
    /// of them.
    fn weighted_entries(&self) -> u64 {
        let entries = self.index.lock().len() as u64;
        entries + entries.saturating_sub(self.record_count)
    }

    /// Publishes the larger of the two quantities that `limit` bounds.
    fn publish_usage(&self) {
        let used = self
            .space
            .allocated
            .max(self.weighted_entries() * LIMIT_BYTES_PER_ENTRY);
        self.used.store(used, Ordering::Relaxed);
    }

    fn write_once(&mut self, message: &Arc<Message>) -> io::Result<Arc<Record>> {
        let address = Arc::as_ptr(message).addr();
        if let Some(record) = self
            .in_memory
            .get(&address)
            .and_then(|(_, record)| record.upgrade())
        {
            return Ok(record);
        }
        let record = Arc::new(self.write(message)?);
        self.record_count += 1;
        self.in_memory
            .insert(address, (Arc::downgrade(message), Arc::downgrade(&record)));
        Ok(record)
    }

    fn write(&mut self, message: &Message) -> io::Result<Record> {
        let file = if let Some(file) = &self.file {
            file
        } else {
            Disk.create_directory(&self.directory)?;
            self.file
                .insert(Disk.open(&self.directory.join(FILE_NAME), OpenMode::CreateNew)?)
        };
        let mut bytes = Vec::with_capacity(message.size());
        encode_message(&mut bytes, message)
            .ok_or_else(|| io::Error::other("message is too large"))?;
        let is_full = || {
            io::Error::other(format!(
                "`broker.temp_limit` reached ({} bytes)",
                self.limit
            ))
        };
        let offset = self
            .space
            .allocate(bytes.len(), self.limit)
            .ok_or_else(is_full)?;
        file.write_all_at(&bytes, offset)
            .inspect_err(|_| self.space.free(offset, bytes.len()))?;
        Ok(Record {
            offset,
            length: bytes.len(),
            checksum: crc32c::crc32c(&bytes),
        })
    }

    /// Reads a message from the spill file. Returns `None` if the file does not contain the
    /// message.
    fn read(&self, id: StoredId) -> Option<Result<Arc<Message>, StoreError>> {
        let (record, destination) = self.index.lock().get(&id)?.clone();
        let Record {
            offset,
            length,
            checksum,
        } = *record;
        let location = || {
            format!(
                "{}, offset {offset}",
                self.directory.join(FILE_NAME).display()
            )
        };
        let mut bytes = vec![0; length];
        if let Err(error) = self.file.as_ref()?.read_exact_at(&mut bytes, offset) {
            return Some(Err(StoreError::Io(format!("{}: {error}", location()))));
        }

        let message = (crc32c::crc32c(&bytes) == checksum)
            .then(|| decode_message(&bytes.into()))
            .flatten();
        let corrupt = || StoreError::Corrupt {
            location: location(),
            reason: "invalid record".to_owned(),
        };
        Some(message.ok_or_else(corrupt).map(|mut message| {
            message.headers_mut().destination = destination;
            Arc::new(message)
        }))
    }

    fn remove(&mut self, ids: &[StoredId]) {
        let end = self.space.end;
        for record in ids
            .iter()
            .filter_map(|id| Arc::into_inner(self.index.lock().remove(id)?.0))
        {
            self.space.free(record.offset, record.length);
            self.record_count = self.record_count.saturating_sub(1);
        }
        self.publish_usage();
        if self.space.end < end {
            self.truncate(self.space.end);
        }
    }

    fn truncate(&self, length: u64) {
        if let Some(Err(error)) = self.file.as_ref().map(|file| file.set_len(length)) {
            tracing::warn!(directory = %self.directory.display(), %error, "cannot shrink the spill file");
        }
    }
}

/// A best-fit allocator of file extents that merges adjacent free extents.
#[derive(Debug, Default)]
struct Allocator {
    /// The offset in the spill file at which the last allocated extent ends.
    end: u64,
    allocated: u64,
    free_by_offset: BTreeMap<u64, u64>,
    free_by_length: BTreeSet<(u64, u64)>,
}

impl Allocator {
    fn allocate(&mut self, length: usize, limit: u64) -> Option<u64> {
        let length = (length as u64).next_multiple_of(BLOCK_BYTES);
        let Some(&(_, offset)) = self.free_by_length.range((length, 0)..).next() else {
            let end = Some(self.end + length).filter(|end| *end <= limit)?;
            self.allocated += length;
            return Some(std::mem::replace(&mut self.end, end));
        };
        self.allocated += length;
        let rest = self.take_free(offset) - length;
        self.insert_free(offset + length, rest);
        Some(offset)
    }

    fn free(&mut self, mut offset: u64, length: usize) {
        let mut end = offset + (length as u64).next_multiple_of(BLOCK_BYTES);
        self.allocated -= end - offset;
        end += self.take_free(end);
        if let Some((&previous, length)) = self.free_by_offset.range(..offset).next_back()
            && previous + length == offset
        {
            offset -= self.take_free(previous);
        }
        if end == self.end {
            self.end = offset;
        } else {
            self.insert_free(offset, end - offset);
        }
    }

    /// Removes the free extent at `offset` and returns its length, or 0 if there is none.
    fn take_free(&mut self, offset: u64) -> u64 {
        let length = self.free_by_offset.remove(&offset).unwrap_or(0);
        self.free_by_length.remove(&(length, offset));
        length
    }

    fn insert_free(&mut self, offset: u64, length: u64) {
        if length > 0 {
            self.free_by_offset.insert(offset, length);
            self.free_by_length.insert((length, offset));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn spill_file_allocations_never_overlap_or_leak(steps in prop::collection::vec((1..5_000_usize, any::<bool>()), 1..200)) {
            let (mut space, mut live) = (Allocator::default(), Vec::<(u64, usize)>::new());
            for (length, is_free) in steps {
                if is_free && !live.is_empty() {
                    let (offset, length) = live.swap_remove(length % live.len());
                    space.free(offset, length);
                } else if let Some(offset) = space.allocate(length, 30_000) {
                    let end = offset + length as u64;
                    prop_assert!(end <= space.end && space.end <= 30_000);
                    prop_assert!(live.iter().all(|&(other, length)| end <= other || other + length as u64 <= offset));
                    live.push((offset, length));
                }
            }
            live.into_iter().for_each(|(offset, length)| space.free(offset, length));
            prop_assert_eq!((space.end, space.allocated, space.free_by_length.len()), (0, 0, 0));
        }
    }

    fn write(
        store: &SpillStore,
        messages: Vec<(StoredId, Arc<Message>)>,
    ) -> (usize, Option<String>) {
        let (sender, result) = mpsc::channel();
        let request = |(id, message): (_, Arc<Message>)| SpillRequest {
            id,
            shared: Arc::clone(&message),
            message,
        };
        store.write(
            messages.into_iter().map(request).collect(),
            move |written, error| {
                sender.send((written, error)).unwrap();
            },
        );
        result.recv().unwrap()
    }

    #[test]
    fn each_spilled_copy_of_a_shared_message_counts_towards_the_temp_limit() {
        let directory = tempfile::tempdir().unwrap();
        let store = SpillStore::start(directory.path(), 7 * LIMIT_BYTES_PER_ENTRY).unwrap();
        let message = Arc::new(Message::from_bytes(vec![7]));
        let (written, error) = write(
            &store,
            (0..9)
                .map(|id| (StoredId(id), Arc::clone(&message)))
                .collect(),
        );
        assert_eq!(written, 4);
        assert_eq!(store.usage().used, 7 * LIMIT_BYTES_PER_ENTRY);
        assert!(error.unwrap().contains("`broker.temp_limit`"));
    }

    #[test]
    fn recipients_that_are_spilled_separately_share_one_record() {
        let directory = tempfile::tempdir().unwrap();
        let store = SpillStore::start(directory.path(), 8 * LIMIT_BYTES_PER_ENTRY).unwrap();
        let shared = Arc::new(Message::from_bytes(vec![7; 20_000]));
        let copy = |id| {
            corriere_broker_store::readdress(
                &shared,
                Destination::queue(&format!("q{id}")).ok().as_ref(),
            )
        };
        for id in 0..3 {
            let (sender, result) = mpsc::channel();
            let request = SpillRequest {
                id: StoredId(id),
                message: copy(id),
                shared: Arc::clone(&shared),
            };
            store.write(vec![request], move |written, error| {
                sender.send((written, error)).unwrap();
            });
            assert_eq!(result.recv().unwrap(), (1, None));
        }

        store.remove(vec![StoredId(0)]);
        let (sender, result) = mpsc::channel();
        store.submit(move |file| {
            sender
                .send([0, 1, 2].map(|id| file.read(StoredId(id))))
                .unwrap();
        });
        assert_eq!(
            result.recv().unwrap(),
            [None, Some(Ok(copy(1))), Some(Ok(copy(2)))]
        );
    }

    #[test]
    fn spill_file_reuses_freed_space_and_shrinks_when_possible() {
        let directory = tempfile::tempdir().unwrap();
        let store = SpillStore::start(directory.path(), 100 * BLOCK_BYTES).unwrap();
        for (removed, added, blocks) in [
            (0..0, 0..10, 10),
            (0..9, 10..15, 10),
            (9..10, 0..0, 5),
            (10..15, 0..0, 0),
        ] {
            store.remove(removed.map(StoredId).collect());
            write(
                &store,
                added
                    .map(|id| (StoredId(id), Arc::new(Message::from_bytes(vec![7]))))
                    .collect(),
            );
            let length = directory.path().join(FILE_NAME).metadata().unwrap().len();
            assert_eq!(length.div_ceil(BLOCK_BYTES), blocks);
        }
    }

    #[test]
    fn corrupt_record_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = SpillFile {
            directory: directory.path().into(),
            limit: 4096,
            ..SpillFile::default()
        };
        let message = Message::from_bytes(vec![7; 500]);
        let record = file.write(&message).unwrap();
        file.index
            .lock()
            .insert(StoredId(1), (Arc::new(record), None));
        assert_eq!(
            file.read(StoredId(1)).unwrap().unwrap().body(),
            message.body()
        );
        file.file.as_ref().unwrap().write_all_at(&[8], 300).unwrap();
        assert!(matches!(
            file.read(StoredId(1)),
            Some(Err(StoreError::Corrupt { .. }))
        ));
    }
}
