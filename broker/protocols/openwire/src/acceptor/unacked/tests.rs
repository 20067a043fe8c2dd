//! Tests for resolving message ids to delivery numbers.

use std::sync::Arc;

use corriere_core::{Message, SubscriptionId};

use super::*;

impl UnackedDeliveries {
    /// Resolves the message ids `first` and `last` to a range of delivery numbers. Panics if they
    /// resolve to two separate ranges.
    fn range(
        &self,
        first: Option<&wire::MessageId>,
        last: Option<&wire::MessageId>,
    ) -> Option<(u64, u64)> {
        let [range, other] = self.ranges(first, last, None);
        assert_eq!(other, None);
        range
    }
}

const PRODUCER: &str = "ID:host-1:1:1:1";

fn dispatch(number: u64, sequence: u64, epoch: u32) -> Dispatch {
    let mut message = Message::from_text("");
    message.headers_mut().message_id = Some(MessageId::new(PRODUCER.into(), sequence));
    Dispatch {
        subscription: SubscriptionId(1),
        number,
        epoch,
        message: Arc::new(message),
        delivery_count: 1,
        is_last_attempt: false,
    }
}

fn id(sequence: u64) -> wire::MessageId {
    format!("{PRODUCER}:{sequence}").parse().unwrap()
}

/// Returns a tracker that holds five deliveries with broker sequence ids 101 to 105.
fn unacked() -> UnackedDeliveries {
    let mut unacked = UnackedDeliveries::default();
    for number in 1..=5 {
        unacked.record(
            &dispatch(number, number, 0),
            100 + i64::try_from(number).unwrap(),
        );
    }
    unacked
}

#[test]
fn ack_range_starts_at_the_oldest_delivery_unless_first_message_id_is_set() {
    let mut unacked = unacked();
    assert_eq!(unacked.range(Some(&id(2)), Some(&id(4))), Some((2, 4)));
    assert_eq!(unacked.range(None, Some(&id(4))), Some((1, 4)));
    assert_eq!(unacked.settle(2, 4), 3);
    assert_eq!(
        unacked.range(Some(&id(2)), Some(&id(5))),
        Some((5, 5)),
        "settled deliveries should be excluded"
    );
    assert_eq!(unacked.range(None, Some(&id(4))), None);
    assert_eq!(unacked.range(Some(&id(1)), None), None);
}

#[test]
fn only_the_first_and_last_messages_are_acked_if_the_count_is_smaller_than_the_range() {
    let mut unacked = unacked();
    let ranges = |unacked: &UnackedDeliveries, first, last, count| {
        unacked.ranges(Some(&id(first)), Some(&id(last)), Some(count))
    };
    assert_eq!(ranges(&unacked, 1, 4, 4), [Some((1, 4)), None]);
    assert_eq!(ranges(&unacked, 1, 4, 3), [Some((1, 1)), Some((4, 4))]);
    assert_eq!(ranges(&unacked, 4, 4, 0), [Some((4, 4)), None]);
    // The client's count may include messages that have since been settled.
    unacked.settle(2, 2);
    assert_eq!(ranges(&unacked, 1, 4, 3), [Some((1, 4)), None]);
    assert_eq!(ranges(&unacked, 1, 4, 4), [Some((1, 4)), None]);
    unacked.lock(3, 3, &TransactionId::Local(1));
    assert_eq!(ranges(&unacked, 1, 4, 2), [Some((1, 4)), None]);
}

#[test]
fn reversed_ack_range_is_treated_as_a_range_only_if_its_message_count_is_correct() {
    let unacked = unacked();
    let ranges = |count| unacked.ranges(Some(&id(4)), Some(&id(2)), count);
    assert_eq!(ranges(Some(3)), [Some((2, 4)), None]);
    assert_eq!(ranges(Some(2)), [Some((4, 4)), Some((2, 2))]);
    assert_eq!(ranges(None), [Some((4, 4)), Some((2, 2))]);
}

#[test]
fn ack_range_covers_only_the_known_message_if_its_first_or_last_id_is_unknown() {
    let unacked = unacked();
    let unknown = id(77);
    for count in [None, Some(1), Some(9)] {
        assert_eq!(
            unacked.ranges(Some(&id(2)), Some(&unknown), count),
            [Some((2, 2)), None]
        );
        assert_eq!(
            unacked.ranges(Some(&unknown), Some(&id(4)), count),
            [Some((4, 4)), None]
        );
        assert_eq!(
            unacked.ranges(Some(&unknown), Some(&unknown), count),
            [None, None]
        );
        assert_eq!(unacked.ranges(None, Some(&unknown), count), [None, None]);
    }
}

#[test]
fn transacted_acks_are_undone_by_rollback_and_applied_by_commit() {
    let mut unacked = unacked();
    let transaction = TransactionId::Local(1);
    unacked.lock(1, 2, &transaction);
    assert_eq!(unacked.oldest(), Some(3));
    assert_eq!(unacked.settle(1, 2), 0);
    unacked.end_transaction(1, 2, &transaction, false);
    assert_eq!(
        (unacked.oldest(), unacked.range(None, Some(&id(2)))),
        (Some(1), Some((1, 2)))
    );
    unacked.lock(1, 2, &transaction);
    unacked.end_transaction(1, 2, &transaction, true);
    assert_eq!(
        (unacked.oldest(), unacked.number_of(&id(2))),
        (Some(3), None)
    );
}

#[test]
fn delivery_acked_in_an_open_transaction_cannot_be_claimed_by_another_transaction() {
    let mut unacked = unacked();
    let (one, other) = (TransactionId::Local(1), TransactionId::Local(2));
    unacked.lock(1, 2, &one);
    unacked.lock(1, 3, &other);
    unacked.end_transaction(1, 2, &one, true);
    unacked.end_transaction(1, 3, &other, false);
    assert_eq!(
        (unacked.oldest(), unacked.number_of(&id(2))),
        (Some(3), None)
    );
}

#[test]
fn delivery_can_be_found_by_its_broker_sequence_id() {
    let mut unacked = unacked();
    assert_eq!(
        (unacked.up_to(103), unacked.find_by_sequence(103)),
        (Some(3), Some(3))
    );
    unacked.settle(3, 3);
    assert_eq!(
        (unacked.up_to(103), unacked.find_by_sequence(103)),
        (Some(2), None)
    );
    assert_eq!(
        (
            unacked.up_to(0),
            unacked.find_by_sequence(0),
            unacked.up_to(-2)
        ),
        (None, None, None)
    );
}

#[test]
fn id_of_a_redispatched_message_resolves_to_its_new_delivery() {
    let mut unacked = unacked();
    unacked.mark_delivered(2);
    unacked.record(&dispatch(6, 3, 1), 106);
    assert_eq!(unacked.number_of(&id(3)), Some(6));
    assert_eq!(unacked.number_of(&id(4)), None);
    assert_eq!(
        unacked.number_of(&id(2)),
        Some(2),
        "delivered messages are not recalled"
    );
}

/// Returns a tracker that holds three deliveries. The first and third have the same message id.
fn with_duplicate() -> UnackedDeliveries {
    let mut unacked = UnackedDeliveries::default();
    for (number, sequence) in [(1, 1), (2, 2), (3, 1)] {
        unacked.record(
            &dispatch(number, sequence, 0),
            100 + i64::try_from(number).unwrap(),
        );
    }
    unacked
}

#[test]
fn deliveries_with_the_same_message_id_are_settled_separately() {
    let with_sequence = |sequence| wire::MessageId {
        broker_sequence_id: sequence,
        ..id(1)
    };
    let mut unacked = with_duplicate();
    assert_eq!(unacked.number_of(&with_sequence(103)), Some(3));
    assert_eq!(
        unacked.range(Some(&with_sequence(101)), Some(&with_sequence(103))),
        Some((1, 3))
    );

    unacked.settle(3, 3);
    assert_eq!(
        unacked.number_of(&id(1)),
        Some(1),
        "the other duplicate should remain"
    );

    let mut unacked = with_duplicate();
    unacked.settle(1, 1);
    assert_eq!(unacked.number_of(&id(1)), Some(3));
    assert_eq!(unacked.settle(2, 3), 2);
    assert_eq!(
        (unacked.number_of(&id(1)), unacked.id_index().len()),
        (None, 0)
    );
}

#[test]
fn duplicate_message_id_resolves_to_the_oldest_delivery_by_default() {
    let mut unacked = with_duplicate();
    assert_eq!(unacked.range(Some(&id(1)), Some(&id(1))), Some((1, 1)));
    assert_eq!(unacked.range(Some(&id(2)), Some(&id(1))), Some((2, 3)));
    assert_eq!(unacked.range(None, Some(&id(1))), Some((1, 1)));
    unacked.lock(1, 1, &TransactionId::Local(1));
    assert_eq!(
        unacked.number_of(&id(1)),
        Some(3),
        "the oldest duplicate is locked"
    );
    unacked.lock(3, 3, &TransactionId::Local(1));
    assert_eq!(unacked.number_of(&id(1)), Some(1));
}

#[test]
fn message_ids_are_indexed_only_once_an_ack_has_no_matching_broker_sequence_id() {
    let exact = |sequence, broker_sequence_id| wire::MessageId {
        broker_sequence_id,
        ..id(sequence)
    };
    let mut unacked = with_duplicate();
    unacked.record(&dispatch(4, 1, 0), 104);
    assert_eq!(
        unacked.range(Some(&exact(1, 101)), Some(&exact(1, 103))),
        Some((1, 3))
    );

    unacked.lock(1, 3, &TransactionId::Local(1));
    assert!(unacked.by_id.get().is_none());
    assert_eq!(
        unacked.number_of(&exact(2, 101)),
        Some(2),
        "the message id should take precedence"
    );
    assert_eq!(
        unacked.number_of(&id(1)),
        Some(4),
        "the earlier duplicates are locked"
    );
    unacked.record(&dispatch(5, 5, 0), 105);
    assert_eq!(unacked.number_of(&id(5)), Some(5));
}

#[test]
fn index_of_message_ids_shrinks_after_a_burst() {
    let mut unacked = UnackedDeliveries::default();
    for number in 1..=1_000 {
        unacked.record(
            &dispatch(number, number, 0),
            100 + i64::try_from(number).unwrap(),
        );
    }
    assert_eq!(unacked.id_index().len(), 1_000);
    assert_eq!(unacked.settle(2, 1_000), 999);
    assert!(
        unacked.id_index().capacity() < 100,
        "{}",
        unacked.id_index().capacity()
    );
    assert_eq!(unacked.number_of(&id(1)), Some(1));
}

/// This test would take minutes if each lookup were a linear scan.
#[test]
fn lookup_stays_fast_when_many_deliveries_share_a_message_id() {
    const DUPLICATES: u64 = 50_000;
    let unacked = || {
        let mut unacked = UnackedDeliveries::default();
        for number in 1..=DUPLICATES {
            unacked.record(
                &dispatch(number, 1, 0),
                100 + i64::try_from(number).unwrap(),
            );
        }
        unacked
    };

    // Settle the newest delivery first, looking each one up by broker sequence id.
    let mut by_sequence = unacked();
    for number in (1..=DUPLICATES).rev() {
        let broker_sequence_id = 100 + i64::try_from(number).unwrap();
        assert_eq!(
            by_sequence.number_of(&wire::MessageId {
                broker_sequence_id,
                ..id(1)
            }),
            Some(number)
        );
        assert_eq!(by_sequence.settle(number, number), 1);
    }

    assert_eq!(by_sequence.id_index().len(), 0);
    // Acknowledge the oldest delivery first, in a transaction and without a broker sequence id.
    let mut in_transaction = unacked();
    let transaction = TransactionId::Local(1);
    for number in 1..=DUPLICATES {
        assert_eq!(in_transaction.number_of(&id(1)), Some(number));
        in_transaction.lock(number, number, &transaction);
    }

    in_transaction.end_transaction(1, DUPLICATES, &transaction, false);
    for number in 1..=DUPLICATES {
        assert_eq!(
            in_transaction.range(Some(&id(1)), Some(&id(1))),
            Some((number, number))
        );
        assert_eq!(in_transaction.settle(number, number), 1);
    }
    assert_eq!(in_transaction.id_index().len(), 0);
}

#[test]
fn deliveries_with_the_same_id_can_be_acknowledged_in_order_after_rollback() {
    let mut unacked = with_duplicate();
    unacked.record(&dispatch(4, 1, 0), 104);
    let transaction = TransactionId::Local(1);
    unacked.lock(1, 3, &transaction);
    assert_eq!(unacked.number_of(&id(1)), Some(4));

    unacked.end_transaction(1, 1, &transaction, true);
    assert_eq!(
        unacked.number_of(&id(1)),
        Some(4),
        "delivery 3 is now the oldest but is locked"
    );

    unacked.end_transaction(2, 3, &transaction, false);
    assert_eq!(unacked.number_of(&id(1)), Some(3));
    assert_eq!(unacked.settle(3, 3), 1);
    assert_eq!(
        (unacked.number_of(&id(1)), unacked.settle(4, 4)),
        (Some(4), 1)
    );

    // Closing removes all duplicates at once.
    let mut unacked = with_duplicate();
    unacked.record(&dispatch(4, 1, 0), 104);
    assert_eq!(unacked.id_index().len(), 2);
    unacked.close(0);
    assert_eq!((unacked.is_done(), unacked.id_index().len()), (true, 0));
}

#[test]
fn disabled_delivery_tracker_does_not_record_deliveries() {
    let mut unacked = UnackedDeliveries::disabled();
    for number in 1..=1_000 {
        unacked.record(&dispatch(number, number, 0), i64::try_from(number).unwrap());
    }
    assert_eq!(
        (unacked.deliveries.iter().count(), unacked.id_index().len()),
        (0, 0)
    );
    assert!(!unacked.is_done(), "consumer is still open");
}

#[test]
fn closed_consumer_tracks_delivered_messages_until_they_are_acknowledged() {
    let mut unacked = unacked();
    assert_eq!(unacked.id_index().len(), 5);
    unacked.close(3);
    assert_eq!(
        (unacked.deliveries.iter().count(), unacked.id_index().len()),
        (3, 3)
    );
    // This delivery was in flight when the consumer closed.
    unacked.record(&dispatch(6, 6, 0), 106);
    let transaction = TransactionId::Local(1);
    unacked.lock(1, 2, &transaction);
    unacked.settle(3, 3);
    assert!(!unacked.is_done());
    unacked.end_transaction(1, 2, &transaction, true);
    assert_eq!((unacked.is_done(), unacked.id_index().len()), (true, 0));
}

#[test]
fn lookup_of_a_non_activemq_message_id_works_without_the_text_view_field() {
    let mut unacked = UnackedDeliveries::default();
    let mut message = Message::from_text("");
    message.headers_mut().message_id = Some(MessageId::new("ID:4711-18c2".into(), 7));
    unacked.record(
        &Dispatch {
            message: Arc::new(message.clone()),
            ..dispatch(1, 1, 0)
        },
        1,
    );
    let wire_id = wire::Message::from_core(&message)
        .unwrap()
        .message_id
        .unwrap();
    assert_eq!(unacked.number_of(&wire_id), Some(1));
    assert_eq!(
        unacked.number_of(&wire::MessageId {
            text_view: None,
            ..wire_id
        }),
        Some(1)
    );
}

#[test]
fn deliveries_with_the_same_preserved_id_are_acknowledged_separately() {
    let mut unacked = UnackedDeliveries::default();
    for (number, producer) in [(1, "ID:h:1:1"), (2, "ID:h:1:1"), (3, "ID:odd")] {
        let mut message = Message::from_text("");
        message.headers_mut().message_id = Some(MessageId::new(producer.into(), number));
        message.headers_mut().preserved_id = Some("ID:h:1:1:1".into());
        let wire_id = wire::Message::from_core(&message)
            .unwrap()
            .message_id
            .unwrap();
        unacked.record(
            &Dispatch {
                message: Arc::new(message),
                number,
                ..dispatch(1, 1, 0)
            },
            0,
        );
        assert_eq!(unacked.number_of(&wire_id), Some(number));
    }
}
