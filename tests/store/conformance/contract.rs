//! Test scenarios that every persistent `MessageStore` must pass.

use std::sync::Arc;

use corriere_broker_store::StoreOperation::{
    Commit, Prepare, RemoveQueue, RemoveSubscription, Rollback,
};
use corriere_broker_store::internal::LifetimeStatsInternals;
use corriere_broker_store::{
    Attempt, AttemptSlot, DeliveryState, DispatchMark, Hold, LifetimeStats, Recipient, StoreError,
    StoreOperation, StoredId, readdress, send_id,
};
use corriere_core::{Message, MessageId, Timestamp};

use crate::conformance::harness::{Backend, wait_until};
use crate::conformance::operations::*;

type Scenario = fn(&Backend);

pub(crate) const SCENARIOS: [(&str, Scenario); 11] = [
    (
        "facts",
        last_fact_of_each_key_survives_a_crash_with_only_its_own_message,
    ),
    (
        "backlog",
        backlog_keeps_its_order_and_statistics_after_a_crash,
    ),
    ("large", large_message_is_loaded_unchanged),
    ("transactions", only_prepared_transactions_survive_a_crash),
    (
        "subscriptions",
        topic_message_is_kept_until_its_last_copy_is_removed,
    ),
    (
        "fan_out",
        recipients_share_a_body_and_keep_their_own_destination,
    ),
    (
        "deliveries",
        delays_and_interrupted_deliveries_survive_a_crash,
    ),
    ("deletion", recreated_queue_starts_empty),
    ("producers", each_user_has_its_own_duplicate_history),
    ("close", closed_store_rejects_requests),
    (
        "histories",
        crate::conformance::histories::matches_the_journal,
    ),
];

fn backlog_keeps_its_order_and_statistics_after_a_crash(backend: &Backend) {
    let store = backend.open();
    let results = store.pipeline((1..=2_100).map(|id| vec![send(id)]).collect());
    assert_eq!(
        results,
        Vec::from_iter((0..2_100).map(|index| (index, Ok(()))))
    );
    store.write([ack(1), ack(2_100)]);

    let store = backend.recover(store);
    let recovered = store.recovered();
    let queue = &recovered.queues[0];
    assert_eq!(
        (recovered.last_id, queue.last_sequence),
        (StoredId(2_100), 2_100)
    );
    assert_eq!(queue.totals, LifetimeStats::new(2_100, 2, 0));
    assert!(
        queue
            .messages
            .iter()
            .map(|it| (it.stored.0, it.sequence))
            .eq((2..2_100).map(|id| (id, id)))
    );
    assert_eq!(
        recovered.producers.last(),
        Some(&("ID:p0".into(), (5..=2_100).step_by(5).collect()))
    );
    let removed = Err(StoreError::NotFound {
        stored: StoredId(1),
    });
    assert_eq!(
        store.load([28, 1, 2]),
        [Ok(message(28)), removed, Ok(message(2))]
    );
}

fn each_user_has_its_own_duplicate_history(backend: &Backend) {
    let from = |user: &str, producer: u64, sequence| {
        let mut message = Message::from_text("order");
        message.headers_mut().message_id =
            Some(MessageId::new(format!("ID:{producer}").into(), sequence));
        message.set_property("JMSXUserID", user).unwrap();
        Arc::new(message)
    };
    let mut store = backend.open();
    store.write([
        send_message(1, from("alice", 0, 1)),
        within(1, send_message(2, from("alice", 0, 2))),
    ]);
    store.write([
        within(2, send_message(3, from("alice", 0, 3))),
        Commit(transaction(2)),
    ]);
    store.write([
        within(3, send_message(4, from("alice", 0, 4))),
        Prepare(xid(3)),
    ]);
    for first in [0, 1_100] {
        store.write(
            (first..first + 1_100)
                .map(|producer| send_message(10 + producer, from("eve", producer, 2))),
        );
        store = backend.recover(store);
        let recovered = store.recovered();
        let prepared = send_id(&from("alice", 0, 4)).unwrap();
        assert_eq!(recovered.producers.len(), 1 + 1_024);
        assert_eq!(
            recovered.producers[0],
            (prepared.producer.clone(), [1, 3].into_iter().collect())
        );
        assert_eq!(recovered.prepared[0].ids, [Some(prepared)]);
    }
}

fn large_message_is_loaded_unchanged(backend: &Backend) {
    // The message is larger than MariaDB's default `max_allowed_packet`.
    let large = Arc::new(Message::from_bytes(
        Vec::from_iter(0..251_u8).repeat(70_000),
    ));
    let store = backend.open();
    store.write([send_message(1, Arc::clone(&large))]);
    assert!(backend.recover(store).load([1]) == [Ok(large)]);
}

fn only_prepared_transactions_survive_a_crash(backend: &Backend) {
    let store = backend.open();
    store.write([send(1), send(2)]);
    store.write([
        within(1, ack(1)),
        within(2, ack(2)),
        within(2, send(3)),
        within(3, send(4)),
    ]);
    store.write((10..50).map(|id| within(1, send(id))));
    store.write([Prepare(xid(3)), Prepare(xid(1))]);
    assert_eq!(
        (store.ids(orders()), store.load([3])),
        (vec![1, 2], vec![Ok(message(3))])
    );

    let store = backend.recover(store);
    let [first, second] = &store.recovered().prepared[..] else {
        panic!("expected two transactions")
    };
    assert_eq!(
        (&first.xid, &first.ids[0]),
        (&xid(3), &message(4).headers().message_id)
    );
    assert_eq!(
        (second.sends.len(), &second.acknowledged[..]),
        (40, &[StoredId(1)][..])
    );
    store.write([send(50), Rollback(transaction(3)), Commit(transaction(1))]);

    let store = backend.recover(store);
    assert_eq!(store.recovered().prepared, []);
    assert_eq!(
        store.ids(orders()),
        Vec::from_iter([2, 50].into_iter().chain(10..50))
    );
    assert!(store.load([3, 4]).iter().all(Result::is_err));
}

fn topic_message_is_kept_until_its_last_copy_is_removed(backend: &Backend) {
    let store = backend.open();
    store.write([subscribe(2), subscribe(1), subscribe(0), publish(1)]);
    let since = Some(Timestamp(9));
    store.write([
        ack(1),
        StoreOperation::SubscriptionOffline {
            subscription: subscription(1),
            since,
        },
    ]);
    let store = backend.recover(store);
    store.write([RemoveSubscription(subscription(2))]);

    let store = backend.recover(store);
    let [first, second] = &store.recovered().subscriptions[..] else {
        panic!("expected two subscriptions")
    };
    assert_eq!(
        (first.selector.as_deref(), first.offline_since),
        (Some("region = 'eu'"), since)
    );
    assert_eq!(
        (&second.subscription, second.no_local, second.messages.len()),
        (&subscription(0), true, 0)
    );
    assert_eq!(store.ids(Recipient::Subscription(subscription(1))), [2]);
    assert_eq!(store.load([2]), [Ok(message(1))]);
}

fn recipients_share_a_body_and_keep_their_own_destination(backend: &Backend) {
    let sent = Arc::new(Message::from_bytes(vec![7; 1_500_000]));
    let copies = fan_out_headers().map(|header| Ok(readdress(&sent, header.as_ref())));
    let store = backend.open();
    store.write([
        subscribe(0),
        fan_out(1, Arc::clone(&sent)),
        within(1, fan_out(4, sent)),
        Prepare(xid(1)),
    ]);

    let store = backend.recover(store);
    let loaded = store.load([1, 2, 3]);
    assert!(loaded == copies);
    let address = |index: usize| {
        loaded[index]
            .as_ref()
            .unwrap()
            .as_bytes()
            .unwrap()
            .as_bytes()
            .as_ptr()
    };
    assert_eq!(
        [address(1), address(2)],
        [address(0); 2],
        "the body should be read once"
    );
    store.write([
        Commit(transaction(1)),
        ack(1),
        ack(6),
        RemoveSubscription(subscription(0)),
    ]);

    let store = backend.recover(store);
    assert_eq!([store.ids(orders()), store.ids(audit())], [[4], [3]]);
    assert!(store.load([4, 3]) == [copies[0].clone(), copies[2].clone()]);
    store.write([RemoveQueue(orders()), ack(3)]);
    if backend.url.is_some() {
        wait_until(|| backend.query("SELECT id FROM corriere_bodies").is_empty());
    }
}

fn delays_and_interrupted_deliveries_survive_a_crash(backend: &Backend) {
    let (store, fresh) = (backend.open(), DeliveryState::default());
    let parked = DeliveryState {
        failed_deliveries: u32::MAX,
        hold: Some(Hold::Parked),
        ..fresh
    };
    store.write([1, 2, 3, 4, 127].map(send));
    // A power cut can bring back the slot of this message, whose rollback counts the attempt.
    store.write([within(1, ack(4)), Prepare(xid(1))]);
    store.write([StoreOperation::DeliveryState {
        stored: StoredId(1),
        state: parked,
    }]);
    let attempt = |id| {
        Some(Attempt {
            stored: StoredId(id),
            delivery: 2,
        })
    };
    for (slot, attempt) in [(0, attempt(2)), (1, attempt(3)), (1, None), (2, attempt(4))] {
        store.opened.attempts.as_ref().unwrap()(AttemptSlot(slot), attempt);
    }
    let mark = DispatchMark {
        first: StoredId(0),
        bits: 1 << 2 | 1 << 127,
    };
    store.opened.dispatches.as_ref().unwrap()(&[(0, mark)]);

    let recovered = backend.recover(backend.recover(store)).recovered();
    let states: Vec<_> = recovered.queues[0]
        .messages
        .iter()
        .map(|message| message.state)
        .collect();
    let counted = DeliveryState {
        failed_deliveries: 2,
        ..fresh
    };
    assert_eq!(
        states,
        [
            parked,
            counted,
            fresh,
            fresh,
            DeliveryState {
                possibly_delivered: true,
                ..fresh
            }
        ]
    );
}

fn recreated_queue_starts_empty(backend: &Backend) {
    let store = backend.open();
    store.write([send(1), within(1, send(2))]);
    store.write([RemoveQueue(orders()), send(3), Commit(transaction(1))]);
    let store = backend.recover(store);
    let queue = &store.recovered().queues[0];
    assert_eq!(
        (
            store.ids(orders()),
            queue.last_sequence,
            queue.totals.enqueued
        ),
        (vec![3], 1, 1)
    );
}

fn closed_store_rejects_requests(backend: &Backend) {
    let store = backend.open();
    store.write([send(1)]);
    store.close();
    assert_eq!(store.try_write([send(2)]), Err(StoreError::Closed));
    assert_eq!(store.load([1]), [Err(StoreError::Closed)]);
    drop(store);
    assert_eq!(backend.open().ids(orders()), [1]);
}

fn last_fact_of_each_key_survives_a_crash_with_only_its_own_message(backend: &Backend) {
    let store = backend.open();
    store.write([
        put("d", 1, None),
        send(1),
        put("a", 1, Some(1)),
        send(2),
        put("b", 1, Some(2)),
    ]);
    store.write([
        send(3),
        put("a", 2, Some(3)),
        put("c", 1, None),
        delete("c"),
        delete("missing"),
    ]);

    let store = backend.recover(store);
    assert_eq!(
        store.recovered().facts,
        [
            fact("a", 2, Some(3)),
            fact("b", 1, Some(2)),
            fact("d", 1, None)
        ]
    );
    assert_eq!(store.ids(orders()), [2, 3]);
    store.write([
        send(4),
        put("a", 3, Some(4)),
        delete("b"),
        put("d", 2, None),
        delete("d"),
    ]);

    let store = backend.recover(backend.recover(store));
    assert_eq!(store.recovered().facts, [fact("a", 3, Some(4))]);
    assert_eq!(store.ids(orders()), [4]);
    assert_eq!(store.load([4]), [Ok(message(4))]);
}
