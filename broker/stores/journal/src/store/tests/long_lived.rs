//! Tests that a full disk recovers although a few long-lived messages, such as reminders, remain
//! in each of its segments.

use super::backup::{download, restore_on};
use super::maintenance::scan;
use super::threads::wait_until;
use super::*;

const SEGMENT_BYTES: u64 = 16 << 10;
const BACKLOG_BODY_BYTES: usize = 2_900;
const NEW_MESSAGE: u64 = 9_000;

/// A full store. Its queue `orders` has the long-lived messages, and `backlog` has all others.
struct FullDisk {
    store: TestStore,
    options: JournalOptions,
    long_lived: Vec<u64>,
    backlog: Vec<u64>,
}

fn small_segments() -> JournalOptions {
    JournalOptions {
        max_file_length: SEGMENT_BYTES,
        ..options()
    }
}

fn with_index_pages() -> JournalOptions {
    JournalOptions {
        resident_messages: 0,
        ..small_segments()
    }
}

fn send_to_backlog(stored: u64) -> Vec<StoreOperation> {
    let mut append = append_op(stored, BACKLOG_BODY_BYTES, None, EnqueueReason::Sent);
    if let StoreOperation::Append { recipients, .. } = &mut append {
        *recipients = [Addressee::queue(queue("backlog"))].into();
    }
    vec![append]
}

impl FullDisk {
    fn new(options: JournalOptions) -> Self {
        let store = TestStore::open(SimFileSystem::new(), options.clone()).unwrap();
        let mut disk = Self {
            store,
            options,
            long_lived: Vec::new(),
            backlog: Vec::new(),
        };
        (1..=24).for_each(|stored| disk.send(stored).unwrap());
        disk.store.store.checkpoint().unwrap();
        disk.store.store.housekeep();
        disk.store.files.fill();

        let error = (25..1_000).find_map(|stored| disk.send(stored).err());
        assert!(matches!(error, Some(StoreError::Full { .. })), "{error:?}");
        disk
    }

    fn send(&mut self, stored: u64) -> Result<(), StoreError> {
        if stored.is_multiple_of(2) {
            self.store.run(send_to_backlog(stored))?;
            self.backlog.push(stored);
        } else {
            self.store.run(send(stored))?;
            self.long_lived.push(stored);
        }
        // A segment has eight messages. Its index pages then have rows of the previous segment.
        if stored % 8 == 3 {
            self.store.store.core.maintenance.page_out();
            self.store.store.step();
        }
        Ok(())
    }

    /// Acknowledges the backlog one by one, which takes a reserved segment.
    fn drain(self) -> Self {
        for stored in &self.backlog {
            self.store.ok(remove(*stored));
        }
        self.store.store.checkpoint().unwrap();
        self.store.store.housekeep();
        assert!(self.spares() < Segments::RESERVED_SPARES);
        self
    }

    fn spares(&self) -> usize {
        self.store.store.core.segments.spares()
    }

    /// Returns the store that starts on the disk as a crash would leave it.
    fn after(&self, mode: CrashMode) -> Self {
        Self {
            store: TestStore::open(self.store.files.crash(mode), self.options.clone()).unwrap(),
            options: self.options.clone(),
            long_lived: self.long_lived.clone(),
            backlog: self.backlog.clone(),
        }
    }

    fn try_to_send(&self) -> Result<(), StoreError> {
        self.store.store.resume_appends();
        self.store.run(send_to_backlog(NEW_MESSAGE))
    }

    fn assert_recovers(&self) {
        // A restarted store learns that it is full from the first send.
        if self.try_to_send().is_err() {
            self.store.reclaim_space();
            self.try_to_send().unwrap();
        }
        self.assert_has_long_lived();
    }

    fn assert_has_long_lived(&self) {
        let found = scan(&self.store.store).unwrap();
        let ids = Vec::from_iter(found.iter().map(|it| it.stored.0));
        assert_eq!(ids, self.long_lived);
        for stored in ids {
            assert_eq!(self.store.load(stored), Ok(message(stored, 300)));
        }
    }

    /// Writes enough records to go through the reserved segments several times, and then
    /// acknowledges the long-lived messages.
    fn assert_consumers_continue(&self) {
        for failed_deliveries in 0..4 * SEGMENT_BYTES as u32 / 512 {
            self.store.ok(vec![StoreOperation::DeliveryState {
                stored: StoredId(self.long_lived[0]),
                state: DeliveryState {
                    failed_deliveries,
                    ..DeliveryState::default()
                },
            }]);
        }
        for stored in &self.long_lived {
            self.store.ok(remove(*stored));
        }
    }
}

#[test]
fn full_disk_recovers_once_its_backlog_is_acknowledged() {
    for options in [small_segments(), with_index_pages()] {
        let drained = || FullDisk::new(options.clone()).drain();
        drained().assert_recovers();
        drained().after(CrashMode::Process).assert_recovers();
    }
}

/// The deletion leaves the reserve alone, but the active segment has no room for a copy.
#[test]
fn full_disk_recovers_once_its_backlog_is_deleted() {
    let disk = FullDisk::new(small_segments());
    let deletion = StoreOperation::RemoveQueue(queue("backlog"));
    disk.store.ok(vec![deletion]);
    assert_eq!(disk.spares(), Segments::RESERVED_SPARES);
    disk.assert_recovers();
}

#[test]
fn full_disk_recovers_in_the_background() {
    let disk = FullDisk::new(small_segments()).drain();
    let files = disk.store.files.crash(CrashMode::Process);
    let store = JournalStore::open(Arc::new(files), small_segments()).unwrap();
    wait_until("a send is accepted", || {
        store.resume_appends();
        let sent = submit(&store, send_to_backlog(NEW_MESSAGE));
        sent.recv().unwrap().is_ok()
    });
}

#[test]
fn power_cut_during_the_copy_into_the_reserve_loses_nothing_and_blocks_no_consumer() {
    for options in [small_segments(), with_index_pages()] {
        let drained = FullDisk::new(options).drain();
        let start = || {
            let disk = drained.after(CrashMode::Process);
            disk.try_to_send().unwrap_err();
            disk
        };
        let copy =
            |disk: &FullDisk| disk.store.compact_now() && disk.store.store.checkpoint().is_ok();

        let disk = start();
        let before = disk.store.files.operations();
        assert!(copy(&disk));
        assert_eq!(disk.spares(), Segments::RESERVED_SPARES);

        for point in before + 1..=disk.store.files.operations() + 1 {
            let disk = start();
            disk.store.files.crash_at(point, point);
            copy(&disk);
            for mode in [CrashMode::Process, CrashMode::PowerCut { seed: point }] {
                eprintln!("{mode:?} at operation {point}");
                disk.after(mode).assert_recovers();
                disk.after(mode).assert_consumers_continue();
            }
        }
    }
}

#[test]
fn consumers_continue_before_a_checkpoint_has_returned_the_copied_segment() {
    let disk = FullDisk::new(small_segments()).drain();
    assert!(disk.store.compact_now());
    assert!(!disk.store.compact_now(), "one copy at a time");
    disk.assert_consumers_continue();
}

#[test]
fn slow_copy_into_the_reserve_is_not_queued_twice() {
    let disk = FullDisk::new(small_segments()).drain();
    // The housekeeper stops waiting for a write that takes too long.
    disk.store.store.core.compact(|_| false);
    disk.store.store.core.compact(|_| panic!("a second copy"));
    disk.store.store.step();
    disk.assert_recovers();
}

#[test]
fn consumers_continue_during_a_backup_that_holds_back_the_copied_segment() {
    let disk = FullDisk::new(small_segments()).drain();
    assert!(disk.store.compact_now());
    let backup = disk.store.store.backup().unwrap();
    for stored in &disk.long_lived {
        disk.store.ok(remove(*stored));
    }

    let restored = restore_on(&SimFileSystem::new(), &download(backup));
    assert_eq!(restored.unwrap(), disk.long_lived.len() as u64);
    disk.store.reclaim_space();
    disk.try_to_send().unwrap();
}

#[test]
fn copy_into_the_reserve_waits_for_the_end_of_a_backup() {
    let disk = FullDisk::new(small_segments()).drain();
    let backup = disk.store.store.backup().unwrap();
    assert!(!disk.store.compact_now());

    let restored = restore_on(&SimFileSystem::new(), &download(backup));
    assert_eq!(restored.unwrap(), disk.long_lived.len() as u64);
    disk.assert_recovers();
}

#[test]
fn backup_that_begins_just_before_the_copy_is_written_stays_complete() {
    let disk = FullDisk::new(small_segments()).drain();
    // This only queues the copy.
    disk.store.store.compact();
    let backup = disk.store.store.backup().unwrap();
    disk.store.store.step();
    disk.store.reclaim_space();

    let restored = restore_on(&SimFileSystem::new(), &download(backup));
    assert_eq!(restored.unwrap(), disk.long_lived.len() as u64);
    disk.assert_recovers();
    disk.assert_consumers_continue();
}

#[test]
fn reserve_is_not_used_for_a_segment_whose_file_would_not_be_reused() {
    let archiving = JournalOptions {
        archive: Some(path("archive")),
        ..small_segments()
    };
    let resized = JournalOptions {
        max_file_length: SEGMENT_BYTES / 2,
        ..small_segments()
    };
    for options in [archiving, resized] {
        let mut disk = FullDisk::new(small_segments()).drain();
        disk.options = options;
        let disk = disk.after(CrashMode::Process);
        disk.store.store.core.status.set_full("the disk is full");
        assert!(!disk.store.compact_now(), "{:?}", disk.options);
        disk.assert_has_long_lived();
    }
}

/// A replica fails if it cannot write a record, and a copy must not cause that.
#[test]
fn replica_does_not_copy_into_its_reserve() {
    let mut disk = FullDisk::new(small_segments()).drain();
    disk.options.is_replica = true;
    let disk = disk.after(CrashMode::Process);
    disk.store.store.core.status.set_full("the disk is full");
    disk.store.reclaim_space();
    assert!(!disk.store.store.core.status.has_failed());
    assert!(disk.spares() < Segments::RESERVED_SPARES);
    disk.assert_has_long_lived();
}
