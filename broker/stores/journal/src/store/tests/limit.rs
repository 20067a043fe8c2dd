//! Tests of how the store's size limit applies to large messages.

use super::*;
use crate::tests::short_or_full;

/// Opens a store whose limit allows one 16 KiB segment and two 8,000-byte large messages.
fn store_limited_to_two_large() -> TestStore {
    let limited = limited(16 << 10, 34_000);
    TestStore::open(SimFileSystem::new(), limited).unwrap()
}

fn send_large(stored: u64) -> Vec<StoreOperation> {
    vec![append_op(stored, 8_000, None, EnqueueReason::Sent)]
}

#[test]
fn full_store_emits_a_space_available_event_after_space_is_reclaimed() {
    let store = store_limited_to_two_large();
    let events = watch(&store.store);
    (1..=2).for_each(|stored| store.ok(send_large(stored)));
    store.run(send_large(3)).unwrap_err();
    assert!(matches!(events.try_recv(), Ok(StoreEvent::Full { .. })));

    store.store.checkpoint().unwrap();
    store.store.housekeep();
    assert!(
        events.try_recv().is_err(),
        "no space should be reclaimed yet"
    );

    store.ok(remove(1));
    store.store.checkpoint().unwrap();
    store.store.housekeep();
    assert_eq!(events.try_recv(), Ok(StoreEvent::SpaceAvailable));
    store.store.resume_appends();
    store.ok(send_large(3));
    assert_eq!(
        stored_ids(&store.crash(CrashMode::Process).store.recover()),
        [2, 3]
    );
}

#[test]
fn large_send_eventually_succeeds_no_matter_how_full_the_active_segment_is() {
    // Vary the position in the segment at which the large messages start.
    for before in (0..40).step_by(short_or_full(3, 1)) {
        let store = store_limited_to_two_large();
        store.store.housekeep();
        // Each message is removed before the next is sent, so every send must succeed eventually.
        let send_with_retries = |operations: &dyn Fn() -> Vec<StoreOperation>| {
            let is_sent = (0..3).any(|_| {
                let is_sent = store.run(operations()).is_ok();
                if !is_sent {
                    store.store.checkpoint().unwrap();
                    store.store.housekeep();
                    store.store.resume_appends();
                }
                is_sent
            });
            assert!(
                is_sent,
                "still rejected after {before} small messages, with {} segments",
                store.segments()
            );
        };
        for stored in 1..=before {
            send_with_retries(&|| send(stored));
            store.ok(remove(stored));
        }
        for stored in 101..=120 {
            send_with_retries(&|| send_large(stored));
            store.ok(remove(stored));
        }
        send_with_retries(&|| send(1_000));
        store.store.checkpoint().unwrap();
        assert!(store.segments() <= 2);
        let limit = limited(16 << 10, 34_000);
        let store = TestStore::open(store.files.crash(CrashMode::Process), limit).unwrap();
        assert_eq!(stored_ids(&store.store.recover()), [1_000]);
    }
}

#[test]
fn store_reports_when_it_starts_and_stops_using_its_reserve() {
    let store = TestStore::open(SimFileSystem::new(), limited(16 << 10, 64 << 10)).unwrap();
    let events = watch(&store.store);
    store.store.report_reserve();
    store.ok(send_large(1));
    assert!(
        events.try_recv().is_err(),
        "more than the reserve should be free"
    );

    (2..=3).for_each(|stored| store.ok(send_large(stored)));
    assert_eq!(
        Vec::from_iter(events.try_iter()),
        [StoreEvent::Reserve {
            bytes: Some(32 << 10)
        }]
    );

    (1..=3).for_each(|stored| store.ok(remove(stored)));
    store.store.checkpoint().unwrap();
    store.store.housekeep();
    assert_eq!(
        Vec::from_iter(events.try_iter()),
        [StoreEvent::Reserve { bytes: None }]
    );
}

#[test]
fn sparse_segments_are_compacted_at_once_when_the_reserve_is_in_use() {
    let store = TestStore::open(SimFileSystem::new(), limited(16 << 10, 5 * (16 << 10))).unwrap();
    let is_short = || store.store.core.segments.reserve_in_use().is_some();
    for stored in (1..1_000).step_by(2).take_while(|_| !is_short()) {
        store.store.housekeep();
        store.ok(vec![append_op(stored, 10, None, EnqueueReason::Sent)]);
        store.ok(vec![append_op(
            stored + 1,
            3_000,
            None,
            EnqueueReason::Sent,
        )]);
        store.ok(remove(stored + 1));
    }
    store.store.checkpoint().unwrap();
    assert!(is_short());
    store.store.housekeep();
    store.store.compact();
    store.store.step();
    store.store.checkpoint().unwrap();
    assert!(!is_short());
}
