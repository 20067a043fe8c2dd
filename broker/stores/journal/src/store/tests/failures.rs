//! Tests that write and sync errors are fatal to the store, and that a restart recovers all
//! completed writes.

use std::collections::BTreeSet;

use corriere_broker_simulation::{Fault, Operation};

use super::*;
use crate::tests::short_or_full;

/// The expected state after recovery.
#[derive(Debug, Default)]
struct Outcome {
    /// Messages that must be recovered.
    confirmed: BTreeSet<u64>,
    /// Messages that must not be recovered.
    removed: BTreeSet<u64>,
    first_error: Option<StoreError>,
}

impl Outcome {
    /// Removes non-transacted acks from the expected outcome, because a power failure can lose
    /// them. Keeps the ack of message 2, which is the workload's only transacted ack.
    fn forget_unsynced(&mut self) {
        self.removed.retain(|stored| *stored == 2);
    }
}

/// Runs a mixed workload and records which operations succeeded. The workload includes sends, acks,
/// a transaction, a large message and checkpoints.
fn history(store: &TestStore) -> Outcome {
    let mut outcome = Outcome::default();
    let mut run = |operations, added: &[u64], removed: &[u64]| {
        match store.run(operations) {
            Ok(()) => {
                outcome.confirmed.extend(added);
                outcome.confirmed.retain(|stored| !removed.contains(stored));
                outcome.removed.extend(removed);
            }
            Err(error) => {
                // A failed removal may still have been written.
                outcome.confirmed.retain(|stored| !removed.contains(stored));
                outcome.first_error.get_or_insert(error);
            }
        }
    };
    for stored in 1..=12 {
        run(send(stored), &[stored], &[]);
    }

    run(remove(1), &[], &[1]);
    run(
        vec![append_op(20, 300, Some(local(1)), EnqueueReason::Sent)],
        &[],
        &[],
    );
    run(
        vec![StoreOperation::Remove {
            stored: StoredId(2),
            reason: RemoveReason::Acknowledged,
            transaction: Some(local(1)),
        }],
        &[],
        &[],
    );
    run(vec![StoreOperation::Commit(local(1))], &[20], &[2]);
    run(
        vec![append_op(30, 9_000, None, EnqueueReason::Sent)],
        &[30],
        &[],
    );
    drop(store.store.checkpoint());
    store.store.housekeep();
    for stored in 40..=52 {
        run(send(stored), &[stored], &[]);
    }

    run(remove(30), &[], &[30]);
    store.store.step();
    drop(store.store.checkpoint());
    outcome
}

fn check(store: &TestStore, outcome: &Outcome, context: &str) {
    let ids: BTreeSet<_> = stored_ids(&store.store.recover()).into_iter().collect();
    assert!(
        ids.is_superset(&outcome.confirmed),
        "{context}: recovered {ids:?}, confirmed {:?}",
        outcome.confirmed
    );
    let resurrected: Vec<_> = ids.intersection(&outcome.removed).collect();
    assert!(
        resurrected.is_empty(),
        "{context}: removed messages {resurrected:?} reappeared"
    );
    for stored in &ids {
        let expected = message(*stored, if *stored == 30 { 9_000 } else { 300 });
        assert_eq!(*store.load(*stored).unwrap(), *expected, "{context}");
    }
    store.ok(vec![append_op(99, 300, None, EnqueueReason::Sent)]);
}

#[test]
fn store_fails_on_any_write_or_sync_error_and_recovers_after_a_restart() {
    for operation in [Operation::Write, Operation::SyncData] {
        let (mut failures, mut last, mut nth) = (0, 0, 0);
        // A fault during preallocation does not fail the store. After 20 harmless faults in a row,
        // assume that `nth` is past the workload's last operation.
        while nth < last + 20 {
            nth += 1;
            let store = TestStore::new();
            let events = watch(&store.store);
            store.files.fail(Fault {
                operation,
                nth,
                error: io::ErrorKind::Other,
                persistent: false,
            });
            let mut outcome = history(&store);
            let events: Vec<_> = events.try_iter().collect();
            let context = format!("{operation:?} {nth}");
            if let Some(StoreEvent::Failed(error)) = events.first() {
                failures += 1;
                last = nth;
                assert!(
                    matches!(error, StoreError::Io(text) if text.starts_with("data/broker/")),
                    "{context}: {error}"
                );
                assert_eq!(events.len(), 1, "{context}: {events:?}");
                let reported = outcome.first_error.take();
                assert!(
                    matches!(reported, None | Some(StoreError::Failed { .. })),
                    "{context}: expected `Failed` for an in-doubt batch, got {reported:?}"
                );
                let later = store.run(send(98)).unwrap_err();
                assert!(
                    matches!(later, StoreError::Failed { .. }),
                    "{context}: {later}"
                );
                assert!(store.store.checkpoint().is_err(), "{context}");
            } else {
                assert!(
                    outcome.first_error.is_none(),
                    "{context}: {:?} without an event",
                    outcome.first_error
                );
            }
            // Closing a failed store must not hang or confirm anything.
            if nth % 2 == 0 {
                let _ = store.store.close();
            }
            outcome.forget_unsynced();
            check(
                &store.crash(CrashMode::PowerCut { seed: nth }),
                &outcome,
                &context,
            );
        }
        assert!(failures > 20, "{operation:?}: {failures} failures");
    }
}

#[test]
fn recovery_makes_data_durable_after_a_failed_sync() {
    let mut failures = 0;
    for nth in 1.. {
        let store = TestStore::new();
        let events = watch(&store.store);
        store.files.fail(Fault {
            operation: Operation::SyncData,
            nth,
            error: io::ErrorKind::Other,
            persistent: false,
        });
        let outcome = history(&store);
        if events.try_recv().is_ok() {
            failures += 1;
        } else if nth > short_or_full(40, 200) {
            break;
        }
        // The next process still sees the unsynced data in the page cache. The power failure then
        // reveals whether it reached the disk.
        let next = store.crash(CrashMode::Process);
        next.ok(send(97));
        check(
            &next.crash(CrashMode::OnlySynced),
            &outcome,
            &format!("sync {nth}"),
        );
    }
    assert!(failures > 20, "{failures} failures");
}

#[test]
fn completed_writes_survive_a_crash_at_any_file_operation() {
    let operations = {
        let store = TestStore::new();
        let before = store.files.operations();
        history(&store);
        store.files.operations() - before
    };
    assert!(operations > 100, "{operations}");

    for operation in 1..=operations {
        // Rotate through the crash modes. The randomised tests cover the other combinations.
        let modes = [
            CrashMode::Process,
            CrashMode::PowerCut {
                seed: operation * 31,
            },
            CrashMode::OnlySynced,
        ];
        let mode = modes[(operation % 3) as usize];
        let store = TestStore::new();
        store
            .files
            .crash_at(store.files.operations() + operation, operation);
        let mut outcome = history(&store);
        if mode != CrashMode::Process {
            outcome.forget_unsynced();
        }
        check(
            &store.crash(mode),
            &outcome,
            &format!("operation {operation}, {mode:?}"),
        );
    }
}

#[test]
fn crash_during_recovery_loses_nothing() {
    for operation in 1.. {
        let store = TestStore::new();
        let outcome = history(&store);
        let files = store.files.crash(CrashMode::Process);
        drop(store);
        files.crash_at(operation, operation);
        let opened = TestStore::open(files.clone(), options());
        let is_done = opened.is_ok();
        drop(opened);
        let store = TestStore::with_files(files.crash(CrashMode::PowerCut { seed: operation }));
        check(&store, &outcome, &format!("operation {operation}"));
        if is_done {
            break;
        }
    }
}
