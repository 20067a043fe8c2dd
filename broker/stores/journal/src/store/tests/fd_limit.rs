//! Tests that file descriptor exhaustion is treated as a temporary condition, like a full disk.

use std::sync::atomic::AtomicI64;

use corriere_broker_store::fs::{DataFile, FileEntry, Lock, LockError, NonFileEntry, OpenMode};

use super::*;

/// A file system that simulates file descriptor exhaustion by failing after a set number of opens.
#[derive(Clone, Debug)]
struct FdLimitedFs {
    files: SimFileSystem,
    remaining: Arc<AtomicI64>,
}

impl FdLimitedFs {
    fn allow(&self, handles: i64) {
        self.remaining.store(handles, Ordering::Relaxed);
    }

    fn take(&self) -> io::Result<()> {
        if self.remaining.fetch_sub(1, Ordering::Relaxed) > 0 {
            return Ok(());
        }
        // 24 is `EMFILE`.
        Err(io::Error::from_raw_os_error(24))
    }
}

impl FileSystem for FdLimitedFs {
    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.files.create_directory(path)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<FileEntry>> {
        self.take()?;
        self.files.list(directory)
    }

    fn list_non_files(&self, directory: &Path) -> io::Result<Vec<NonFileEntry>> {
        self.take()?;
        self.files.list_non_files(directory)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DataFile>> {
        self.take()?;
        self.files.open(path, mode)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.files.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.files.remove(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.files.remove_directory(path)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        self.take()?;
        self.files.sync_directory(directory)
    }

    fn lock(&self, path: &Path, holder: &str) -> Result<Box<dyn Lock>, LockError> {
        self.take()?;
        self.files.lock(path, holder)
    }

    fn lock_read_only(&self, path: &Path) -> Result<Box<dyn Lock>, LockError> {
        self.take()?;
        self.files.lock_read_only(path)
    }

    fn lock_directory(&self, directory: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        self.take()?;
        self.files.lock_directory(directory)
    }
}

const UNLIMITED: i64 = i64::MAX / 2;

fn open_limited(options: JournalOptions) -> (FdLimitedFs, TestStore) {
    let limited = FdLimitedFs {
        files: SimFileSystem::new(),
        remaining: Arc::new(AtomicI64::new(UNLIMITED)),
    };
    let store = JournalStore::open_stepwise(Arc::new(limited.clone()), options).unwrap();
    let files = limited.files.clone();
    (limited, TestStore { files, store })
}

#[test]
fn sends_are_rejected_without_data_loss_when_file_descriptors_run_out() {
    let (mut rejections, mut last) = (0, 0);
    for handles in 0.. {
        let (limited, store) = open_limited(options());
        let events = watch(&store.store);
        limited.allow(handles);
        let mut confirmed = Vec::new();
        let mut run = |stored, operations| match store.run(operations) {
            Ok(()) => confirmed.push(stored),
            Err(StoreError::Full { reason }) => {
                rejections += 1;
                last = handles;
                assert!(reason.contains("RLIMIT_NOFILE, `ulimit -n`"), "{reason}");
            }
            Err(other) => panic!("{handles} handles: {other}"),
        };
        for stored in 1..=20 {
            run(stored, send(stored));
            if stored % 7 == 0 {
                store.store.housekeep();
                store.store.resume_appends();
                run(
                    100 + stored,
                    vec![append_op(100 + stored, 5_000, None, EnqueueReason::Sent)],
                );
            }
        }
        drop(store.store.checkpoint());
        let received = events.try_iter().collect::<Vec<_>>();
        assert!(
            received
                .iter()
                .all(|event| !matches!(event, StoreEvent::Failed(_))),
            "{handles}: {received:?}"
        );

        limited.allow(UNLIMITED);
        store.store.housekeep();
        assert!(
            store.store.core.status.full().is_none(),
            "{handles} handles"
        );
        store.store.resume_appends();
        store.ok(send(200));
        confirmed.push(200);
        for stored in &confirmed {
            let bytes = if (101..200).contains(stored) {
                5_000
            } else {
                300
            };
            assert_eq!(*store.load(*stored).unwrap(), *message(*stored, bytes));
        }
        let large = store
            .files
            .paths()
            .into_iter()
            .filter(|path| path.extension().unwrap_or_default() == "large");
        let expected = confirmed
            .iter()
            .filter(|stored| (101..200).contains(*stored))
            .count();
        assert_eq!(
            large.count(),
            expected,
            "{handles} handles: a rejected send should leave no file"
        );
        assert_eq!(
            stored_ids(&store.crash(CrashMode::OnlySynced).store.recover()),
            confirmed,
            "{handles} handles"
        );
        if handles > last + 10 {
            break;
        }
    }
    assert!(
        rejections > 50 && last > 10,
        "{rejections} rejections, the last with {last} handles"
    );
}

#[test]
fn write_spanning_several_segments_stays_atomic_when_file_descriptors_run_out() {
    for handles in 0..12 {
        let (limited, store) = open_limited(options());
        let events = watch(&store.store);
        store.ok(send(1));
        store.store.housekeep();
        limited.allow(handles);
        let batch = (2..=20)
            .map(|stored| append_op(stored, 600, None, EnqueueReason::Sent))
            .collect();
        let written = store.run(batch).is_ok();
        let failed = events
            .try_iter()
            .any(|event| matches!(event, StoreEvent::Failed(_)));
        limited.allow(UNLIMITED);
        let found = stored_ids(&store.crash(CrashMode::Process).store.recover());
        let expected = if written { (1..=20).collect() } else { vec![1] };
        assert_eq!(found, expected, "{handles} handles, failed: {failed}");
    }
}

#[test]
fn cached_files_are_closed_when_file_descriptors_run_out() {
    let (limited, store) = open_limited(options());
    for stored in 1..=40 {
        store.ok(send(stored));
    }
    // Large message files are not cached, so loading this one needs a new descriptor.
    store.ok(vec![append_op(50, 5_000, None, EnqueueReason::Sent)]);
    let segments = &store.store.core.segments;
    assert!(segments.open_files() > 1);
    limited.allow(0);
    let error = store.load(50).unwrap_err();
    assert!(matches!(error, StoreError::Full { .. }), "{error}");
    assert_eq!(
        segments.open_files(),
        0,
        "all cached files should be closed"
    );
    limited.allow(UNLIMITED);
    assert_eq!(*store.load(50).unwrap(), *message(50, 5_000));
}

#[test]
fn loading_a_message_is_retried_until_a_file_descriptor_is_available() {
    let limited = FdLimitedFs {
        files: SimFileSystem::new(),
        remaining: Arc::new(AtomicI64::new(UNLIMITED)),
    };
    let store = JournalStore::open(Arc::new(limited.clone()), options()).unwrap();
    let sent = submit(
        &store,
        vec![append_op(50, 5_000, None, EnqueueReason::Sent)],
    );
    sent.recv_timeout(TIMEOUT).unwrap().unwrap();
    limited.allow(0);
    let (sender, receiver) = mpsc::channel();
    store.load(
        vec![StoredId(50)],
        Box::new(move |loaded| drop(sender.send(loaded))),
    );
    let started = Instant::now();
    while limited.remaining.load(Ordering::Relaxed) > -8 {
        assert!(started.elapsed() < TIMEOUT, "the load was not retried");
        thread::sleep(Duration::from_millis(5));
    }
    assert!(receiver.try_recv().is_err());
    limited.allow(UNLIMITED);
    let (_, loaded) = receiver.recv_timeout(TIMEOUT).unwrap().remove(0);
    assert_eq!(*loaded.unwrap(), *message(50, 5_000));

    // Closing the store does not wait for descriptors.
    limited.allow(0);
    let (sender, receiver) = mpsc::channel();
    store.load(
        vec![StoredId(50)],
        Box::new(move |loaded| drop(sender.send(loaded))),
    );
    store.close().unwrap();
    assert!(receiver.recv_timeout(TIMEOUT).unwrap().remove(0).1.is_err());
}

#[test]
fn store_recovers_from_running_out_of_file_descriptors_while_messages_are_paged_out() {
    let (limited, store) = open_limited(JournalOptions {
        resident_messages: 0,
        max_file_length: 64 << 10,
        ..options()
    });
    (1..=6).for_each(|stored| store.ok(send(stored)));
    store.store.compact();
    store.ok(vec![append_op(7, 20_000, None, EnqueueReason::Sent)]);
    limited.allow(0);
    // The failed load closes the cached files.
    store.load(7).unwrap_err();
    let ack = StoreOperation::Remove {
        stored: StoredId(3),
        reason: RemoveReason::Acknowledged,
        transaction: Some(local(1)),
    };
    store.ok([
        vec![ack, StoreOperation::Commit(local(1))],
        remove(1),
        send(8),
    ]
    .concat());
    assert!(matches!(store.load(8), Err(StoreError::Full { .. })));
    assert!(matches!(
        store.store.checkpoint(),
        Err(StoreError::Full { .. })
    ));

    let (sender, scanned) = mpsc::channel();
    let range = ScanRange {
        recipient: queue("orders").into(),
        priority: None,
        sequences: 0..=u64::MAX,
    };
    store
        .store
        .scan(range, Box::new(move |found| drop(sender.send(found))));
    limited.allow(0);
    let index = Arc::clone(&store.store.core.shared_index);
    let indexer = thread::spawn(move || index.run(|| ()));
    threads::wait_until("the scan is retried", || {
        limited.remaining.load(Ordering::Relaxed) < -8
    });
    limited.allow(UNLIMITED);
    let found = scanned.recv_timeout(TIMEOUT).unwrap().unwrap();
    assert_eq!(
        found.iter().map(|it| it.stored.0).collect::<Vec<_>>(),
        [2, 4, 5, 6, 7, 8]
    );
    store.store.checkpoint().unwrap();
    store.store.close().unwrap();
    indexer.join().unwrap();
}
