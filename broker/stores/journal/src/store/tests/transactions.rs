//! Tests that transactions take effect atomically on commit.

use corriere_broker_store::internal::LifetimeStatsInternals;
use corriere_broker_store::{LifetimeStats, RecoveredMessage};
use corriere_core::internal::ConnectionIdInternals;

use super::*;

#[test]
fn transaction_spanning_segments_is_atomic() {
    for commit in [true, false] {
        for mode in [CrashMode::Process, CrashMode::OnlySynced] {
            let store = TestStore::new();
            store.ok(send(1));
            for stored in 2..=60 {
                let transaction = local(1);
                drop(submit(
                    &store.store,
                    vec![append_op(
                        stored,
                        300,
                        Some(transaction),
                        EnqueueReason::Sent,
                    )],
                ));
                if stored % 10 == 0 {
                    store.store.step();
                    store.store.checkpoint().unwrap();
                }
            }
            store.ok(vec![StoreOperation::Remove {
                stored: StoredId(1),
                reason: RemoveReason::Acknowledged,
                transaction: Some(local(1)),
            }]);
            assert!(store.segments() >= 5, "{}", store.segments());
            if commit {
                store.ok(vec![StoreOperation::Commit(local(1))]);
            }
            let mut store = store.crash(mode);
            for _ in 0..2 {
                let recovered = store.store.recover();
                let expected = if commit { (2..=60).collect() } else { vec![1] };
                assert_eq!(stored_ids(&recovered), expected);
                assert_eq!(recovered.last_id, StoredId(60));
                let expected = if commit {
                    LifetimeStats::new(60, 1, 0)
                } else {
                    LifetimeStats::new(1, 0, 0)
                };
                assert_eq!(recovered.queues[0].totals, expected);
                store = store.crash(mode);
            }
            // The segments of a rolled-back transaction can be reclaimed.
            store.store.checkpoint().unwrap();
            assert_eq!(
                store.segments() >= 5,
                commit,
                "{} segments",
                store.segments()
            );
        }
    }
}

#[test]
fn messages_become_visible_in_commit_order() {
    let store = TestStore::new();
    store.ok(vec![append_op(1, 10, Some(local(1)), EnqueueReason::Sent)]);
    store.ok(vec![append_op(2, 10, Some(local(2)), EnqueueReason::Sent)]);
    store.ok(send(3));
    store.ok(vec![append_op(4, 10, Some(local(1)), EnqueueReason::Sent)]);
    store.ok(vec![StoreOperation::Commit(local(2))]);
    store.ok(vec![StoreOperation::Commit(local(1))]);
    let store = store.crash(CrashMode::OnlySynced);
    assert_eq!(stored_ids(&store.store.recover()), [3, 2, 1, 4]);
}

#[test]
fn prepared_transaction_survives_restarts_without_pinning_unrelated_segments() {
    for outcome in [Some(true), Some(false), None] {
        let mut store = TestStore::new();
        let distributed = || StoreTransaction::Xa(xid());
        store.ok(send(1));
        store.ok(vec![append_op(
            2,
            300,
            Some(distributed()),
            EnqueueReason::Sent,
        )]);
        store.ok(vec![StoreOperation::Remove {
            stored: StoredId(1),
            reason: RemoveReason::Acknowledged,
            transaction: Some(distributed()),
        }]);
        store.ok(vec![StoreOperation::Prepare(xid())]);
        for round in 0..6_u64 {
            for stored in 3 + round * 20..3 + round * 20 + 20 {
                store.ok(send(stored));
                store.ok(remove(stored));
            }
            store.store.checkpoint().unwrap();
            assert!(store.segments() <= 2, "{} segments", store.segments());
            store = if round % 2 == 0 {
                store.restart()
            } else {
                store.crash(CrashMode::OnlySynced)
            };
            let recovered = store.store.recover();
            assert_eq!(stored_ids(&recovered), [1]);
            assert_eq!(recovered.prepared.len(), 1);
            let prepared = &recovered.prepared[0];
            assert_eq!(
                (&prepared.xid, &*prepared.acknowledged),
                (&xid(), &[StoredId(1)][..])
            );
            let sent = RecoveredMessage {
                stored: StoredId(2),
                priority: message(2, 300).headers().priority,
                expiration: None,
                size: message(2, 300).size() as u64,
                state: DeliveryState::default(),
                sequence: 0,
                group: None,
            };
            assert_eq!(prepared.sends, [(queue("orders").into(), sent)]);
            assert_eq!(*store.load(2).unwrap(), *message(2, 300));
        }
        let expected = match outcome {
            Some(true) => {
                store.ok(vec![StoreOperation::Commit(distributed())]);
                vec![2]
            }
            Some(false) => {
                store.ok(vec![StoreOperation::Rollback(distributed())]);
                store.store.step();
                vec![1]
            }
            None => vec![1],
        };
        let store = store.crash(CrashMode::OnlySynced);
        let recovered = store.store.recover();
        assert_eq!(stored_ids(&recovered), expected);
        assert_eq!(recovered.prepared.len(), usize::from(outcome.is_none()));
    }
}

#[test]
fn transaction_with_failed_operation_cannot_commit() {
    let too_long = || {
        let long = "x".repeat(2_000);
        StoreOperation::Append {
            stored: StoredId(2),
            recipients: [Addressee::queue(queue(&long[..1_000]))].into(),
            reason: EnqueueReason::Sent,
            message: message(2, 1),
            transaction: Some(StoreTransaction::Local(ConnectionId::from_peer(&long), 1)),
            delivery_time: None,
        }
    };
    let long = StoreTransaction::Local(ConnectionId::from_peer(&"x".repeat(2_000)), 1);

    // Submit the commit once together with the failing operation, and once after that operation has
    // failed.
    for same_step in [true, false] {
        let store = TestStore::new();
        let failed = submit(&store.store, vec![too_long()]);
        if !same_step {
            store.store.step();
        }
        let committed = submit(&store.store, vec![StoreOperation::Commit(long.clone())]);
        let other = submit(&store.store, send(9));
        store.store.step();
        assert!(failed.try_recv().unwrap().is_err());
        assert!(committed.try_recv().unwrap().is_err());
        assert_eq!(other.try_recv().unwrap(), Ok(()));
        assert_eq!(
            stored_ids(&store.crash(CrashMode::OnlySynced).store.recover()),
            [9]
        );
    }
}
