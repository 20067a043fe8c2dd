//! Tests the background verification of live data.

use super::threads::wait_until;
use super::*;

/// Returns a store with 40 messages, most of them paged, the large message 41, and the prepared
/// message 42.
fn filled() -> TestStore {
    let options = JournalOptions {
        resident_messages: 8,
        ..options()
    };
    let store = TestStore::open(SimFileSystem::new(), options).unwrap();
    (1..=40).for_each(|id| store.ok(send(id)));
    store.ok(vec![append_op(41, 3_000, None, EnqueueReason::Sent)]);
    let prepared = append_op(
        42,
        300,
        Some(StoreTransaction::Xa(xid())),
        EnqueueReason::Sent,
    );
    store.ok(vec![prepared, StoreOperation::Prepare(xid())]);
    store.store.compact();
    store.store.step();
    store.store.checkpoint().unwrap();
    assert_eq!(scrub(&store).damage, None);
    store
}

fn scrub(store: &TestStore) -> ScrubStatus {
    let core = &store.store.core;
    core.scrubber.hurry();
    core.scrubber.scrub(&core.checkpointer).unwrap();
    core.scrubber.status()
}

/// Flips a bit in the first copy of the body of the message `stored` in each file.
fn corrupt(files: &SimFileSystem, stored: u8) {
    for file in files
        .paths()
        .into_iter()
        .filter(|it| it.starts_with(path("journal")))
    {
        if let Some(offset) = files
            .contents(&file)
            .windows(300)
            .position(|it| it == [stored; 300])
        {
            files.flip(&file, offset as u64 + 100, 0);
        }
    }
}

#[test]
fn every_damaged_message_is_counted_until_it_is_removed() {
    let store = filled();
    (1..=42).for_each(|id| corrupt(&store.files, id));
    assert_eq!(
        scrub(&store).damaged_messages,
        [(queue("orders"), 42)].into()
    );
    (1..=41).for_each(|id| store.ok(remove(id)));
    let damage = scrub(&store).describe_damage().unwrap();
    assert!(
        damage.contains(".journal, offset ") && damage.ends_with("queue://orders: 1"),
        "{damage}"
    );
    store.ok(vec![StoreOperation::Rollback(StoreTransaction::Xa(xid()))]);
    assert_eq!(scrub(&store).damage, None);
}

#[test]
fn damaged_index_page_is_found_although_it_is_cached() {
    let store = filled();
    (1..=40).for_each(|id| assert!(store.load(id).is_ok()));
    let page = store
        .store
        .core
        .shared_index
        .lock_current()
        .index
        .pages()
        .next()
        .unwrap()
        .1
        .clone();
    let segment = store.store.core.segments.locate(page.lsn).unwrap();
    store
        .files
        .flip(segment.path, page.lsn.0 - segment.base.0 + 20, 0);
    assert_eq!(
        scrub(&store).damaged_messages,
        [(queue("orders"), page.count())].into()
    );
}

#[test]
fn deleted_segment_is_found_although_it_is_open() {
    let store = filled();
    store
        .files
        .remove_now(path("journal/0000000000000000.journal"));
    assert!(scrub(&store).damage.unwrap().contains("file is missing"));
}

#[test]
fn damaged_checkpoint_is_found() {
    let (store, file, name) = (filled(), path("kr-store/state"), b"queue://orders");
    let offset = store
        .files
        .contents(&file)
        .windows(name.len())
        .position(|it| it == name)
        .unwrap();
    store.files.flip(&file, offset as u64 + 10, 0);
    assert!(scrub(&store).damage.unwrap().contains("kr-store"));
}

#[test]
fn background_scrubber_ignores_reused_segments_and_finds_damage() {
    let (files, interval) = (SimFileSystem::new(), Duration::from_millis(1));
    let options = JournalOptions {
        scrub_interval: interval,
        cleanup_interval: interval,
        resident_messages: 8,
        ..options()
    };
    let store = JournalStore::open(Arc::new(files.clone()), options).unwrap();
    let run = |operations| {
        submit(&store, operations)
            .recv_timeout(TIMEOUT)
            .unwrap()
            .unwrap();
    };
    for id in 1..=1_000 {
        run(send(id));
        if id > 400 {
            run(remove(id - 400));
        }
        store.scrub_now();
        assert_eq!(store.core.scrubber.status().damage, None);
    }

    run(vec![append_op(1_001, 3_000, None, EnqueueReason::Sent)]);
    files.flip(store.core.segments.large_path(StoredId(1_001)), 1_000, 0);
    wait_until("the damage is found", || {
        store.core.scrubber.status().damage.is_some()
    });
}
