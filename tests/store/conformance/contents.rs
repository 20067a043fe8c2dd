//! A short history that uses every store operation and every encoding, and the state that it must
//! leave behind.
//!
//! The stores in `fixtures` hold this history. If a released one does, keep [`assert_contents`]
//! true for it.

use std::sync::Arc;

use corriere_broker_store::StoreOperation::{
    Commit, Prepare, RemoveQueue, RemoveSubscription, Rollback,
};
use corriere_broker_store::internal::LifetimeStatsInternals;
use corriere_broker_store::{
    Addressee, Attempt, AttemptSlot, DeliveryState, DispatchMark, EnqueueReason, LifetimeStats,
    OpenedStore, Recipient, RemoveReason, StoreOperation, StoreTransaction, StoredId, readdress,
};
use corriere_core::internal::{ConnectionIdInternals, MessageInternals, PropertiesInternals};
use corriere_core::message::{MapBody, StreamBody};
use corriere_core::{Body, ConnectionId, Destination, Message, Timestamp, Value};

use crate::conformance::harness::Store;
use crate::conformance::operations::*;

/// The first ids of the two rounds of the history.
pub(crate) const ROUNDS: [u64; 2] = [0, 100];

const DELAYED: DeliveryState = DeliveryState {
    failed_deliveries: 3,
    not_before: Some(Timestamp(9_000)),
    since: Timestamp(8_000),
    conversion_failed: true,
    possibly_delivered: false,
    hold: None,
};

/// Returns a message that needs a file of its own in a journal with segments of 256 KiB.
fn large() -> Arc<Message> {
    Arc::new(Message::from_bytes(vec![7; 70_000]))
}

/// Returns messages with every type of body and of value.
fn varied() -> [Arc<Message>; 6] {
    let values = [
        Value::Null,
        Value::Boolean(true),
        Value::Byte(-1),
        Value::Short(2),
        Value::Char(0xe9),
        Value::Int(4),
        Value::Long(5),
        Value::Float(0.5),
        Value::Double(0.25),
        Value::from("text"),
        Value::Bytes(vec![0, 255].into()),
    ];
    let (mut map, mut stream, mut plain) =
        (MapBody::new(), StreamBody::new(), Message::new(Body::Empty));
    for (index, value) in values.into_iter().enumerate() {
        map.set_unchecked(index.to_string(), value.clone());
        stream.push(value.clone());
        plain
            .properties_mut_unchecked()
            .set_unchecked(format!("p{index}"), value);
    }

    plain.headers_mut().correlation_id = Some("correlation".into());
    plain.headers_mut().message_type = Some("type".into());
    plain.headers_mut().reply_to = Some(audit());
    [
        plain,
        Message::new(Body::Text(None)),
        Message::new(Body::Map(map)),
        Message::new(Body::Stream(stream)),
        Message::from_bytes(vec![0, 255]),
        Message::from_object(vec![1], "a/b", "Order"),
    ]
    .map(Arc::new)
}

/// Returns the batches of the round whose ids follow `base`.
pub(crate) fn round(base: u64) -> Vec<Vec<StoreOperation>> {
    let deleted = Destination::queue("deleted").unwrap();
    let local = StoreTransaction::Local(ConnectionId::from_peer("ID:c"), base);
    let append =
        |id: u64, queue: &Destination, delivery_time, transaction| StoreOperation::Append {
            stored: StoredId(base + id),
            recipients: [Addressee::queue(queue.clone())].into(),
            reason: EnqueueReason::MovedIn,
            message: message(base + id),
            delivery_time,
            transaction,
        };
    let dead_letter = StoreOperation::Remove {
        stored: StoredId(base + 8),
        reason: RemoveReason::DeadLettered,
        transaction: None,
    };
    vec![
        if base == 0 {
            vec![subscribe(0), subscribe(1), subscribe(2)]
        } else {
            vec![subscribe(2)]
        },
        (1..=40).map(|id| send(base + id)).collect(),
        vec![fan_out(base + 41, large())],
        (base + 44..)
            .zip(varied())
            .map(|(id, message)| send_message(id, message))
            .collect(),
        vec![
            append(50, &audit(), Some(Timestamp(7_000)), None),
            append(51, &deleted, None, None),
        ],
        vec![
            append(52, &audit(), None, Some(local.clone())),
            Commit(local),
        ],
        vec![ack(base + 1), dead_letter],
        vec![StoreOperation::DeliveryState {
            stored: StoredId(base + 2),
            state: DELAYED,
        }],
        vec![
            within(base + 1, send(base + 60)),
            within(base + 1, ack(base + 3)),
            Commit(transaction(base + 1)),
        ],
        vec![
            within(base + 2, send(base + 61)),
            Rollback(transaction(base + 2)),
        ],
        // This transaction stays open.
        vec![within(base + 3, send(base + 62))],
        vec![
            within(base + 4, send(base + 63)),
            within(base + 4, ack(base + 4)),
            Prepare(xid(base + 4)),
        ],
        vec![StoreOperation::SubscriptionOffline {
            subscription: subscription(1),
            since: Some(Timestamp(9)),
        }],
        vec![
            append(53, &audit(), None, None),
            put(&format!("kept {base}"), base, Some(base + 53)),
        ],
        vec![put("deleted", 0, None), delete("deleted")],
        vec![RemoveQueue(deleted), RemoveSubscription(subscription(2))],
    ]
}

/// Ends the history with two messages in flight.
pub(crate) fn dispatch(opened: &OpenedStore) {
    opened.attempts.as_ref().unwrap()(
        AttemptSlot(0),
        Some(Attempt {
            stored: StoredId(5),
            delivery: 2,
        }),
    );
    opened.dispatches.as_ref().unwrap()(&[(
        0,
        DispatchMark {
            first: StoredId(0),
            bits: 1 << 6,
        },
    )]);
}

pub(crate) fn write_history(store: &Store) {
    for batch in ROUNDS.into_iter().flat_map(round) {
        store.write(batch);
    }
    dispatch(&store.opened);
}

/// Asserts that a store has recovered the history, and that a prepared transaction can still
/// commit.
pub(crate) fn assert_contents(store: &Store) {
    let recovered = store.recovered();
    let in_each_round = |ids: &[u64]| {
        Vec::from_iter(
            ROUNDS
                .into_iter()
                .flat_map(|base| ids.iter().map(move |id| base + id)),
        )
    };
    let [audited, ordered] = &recovered.queues[..] else {
        panic!("expected two queues")
    };
    let kept = Vec::from_iter(
        (2..=41)
            .chain(44..=49)
            .chain([60])
            .filter(|id| ![3, 8].contains(id)),
    );
    assert_eq!(store.ids(orders()), in_each_round(&kept));
    assert_eq!(store.ids(audit()), in_each_round(&[43, 50, 52, 53]));
    assert_eq!(
        store.ids(Recipient::Subscription(subscription(0))),
        in_each_round(&[42])
    );
    assert_eq!(ordered.totals, LifetimeStats::new(96, 4, 2));
    assert_eq!(recovered.last_id, StoredId(163));

    let state = |id| {
        let mut messages = ordered.messages.iter().chain(&audited.messages);
        messages.find(|it| it.stored == StoredId(id)).unwrap().state
    };
    let fresh = DeliveryState::default();
    assert_eq!(
        state(5),
        DeliveryState {
            failed_deliveries: 2,
            ..fresh
        }
    );
    assert_eq!(
        state(6),
        DeliveryState {
            possibly_delivered: true,
            ..fresh
        }
    );
    for base in ROUNDS {
        assert_eq!((state(base + 2), state(base + 7)), (DELAYED, fresh));
        assert_eq!(state(base + 50).not_before, Some(Timestamp(7_000)));
        let plain = Vec::from_iter(base + 9..=base + 40);
        assert_eq!(
            store.load(plain.clone()),
            Vec::from_iter(plain.into_iter().map(|id| Ok(message(id))))
        );
        let copies = fan_out_headers().map(|header| Ok(readdress(&large(), header.as_ref())));
        assert!(store.load(base + 41..=base + 43) == copies);
        assert_eq!(store.load(base + 44..=base + 49), varied().map(Ok));
    }

    let [first, second] = &recovered.subscriptions[..] else {
        panic!("expected two subscriptions")
    };
    assert_eq!(
        (&first.subscription, first.no_local),
        (&subscription(0), true)
    );
    assert_eq!(
        (second.selector.as_deref(), second.offline_since),
        (Some("region = 'eu'"), Some(Timestamp(9)))
    );
    assert_eq!(
        recovered.facts,
        ROUNDS.map(|base| fact(&format!("kept {base}"), base, Some(base + 53)))
    );
    assert_eq!(recovered.producers.len(), 5);

    assert_eq!(
        Vec::from_iter(recovered.prepared.iter().map(|it| it.xid.clone())),
        [xid(4), xid(104)]
    );
    store.write([Commit(transaction(4))]);
    let ids = store.ids(orders());
    assert!(ids.last() == Some(&63) && !ids.contains(&4), "{ids:?}");
    assert_eq!(store.load([63]), [Ok(message(63))]);
}
