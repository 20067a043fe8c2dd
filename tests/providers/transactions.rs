//! Tests that the sends and receives of a local transaction commit or roll back together.

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::{DeliveryMode, Destination, JmsError, Message, SendOptions};

use crate::peer::{
    DeliverySummary, Kind, Peer, first, first_deliveries, nth, or_timeout, receive_summaries,
    send_text, text,
};

over_each_peer! {
    commit_applies_acks_and_sends,
    rollback_redelivers_received_messages_in_order_and_discards_sent_messages,
    closing_a_session_rolls_back_its_transaction,
    commit_acknowledges_messages_received_by_a_closed_consumer,
    consecutive_transactions_are_independent,
    commit_fails_and_rolls_back_if_a_send_was_cancelled,
    send_to_a_deleted_temporary_queue_does_not_fail_the_commit,
    messages_are_dead_lettered_after_repeated_rollbacks,
    redelivery_limit_is_per_message,
    transaction_spans_multiple_destinations,
    rollback_redelivers_messages_received_by_a_closed_consumer,
    rollback_after_the_consumer_is_closed_counts_towards_the_redelivery_limit,
    rollback_redelivers_all_messages_of_a_transaction_larger_than_the_prefetch,
    closing_topic_consumer_leaves_transaction_intact,
    closing_a_session_requeues_messages_received_by_a_closed_consumer,
}

async fn commit_applies_acks_and_sends(peer: &Peer) {
    let (q, out) = (peer.queue("q"), peer.queue("out"));
    peer.send_numbered(&q, 3).await;
    let session = peer.session(Transacted).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(1..=2)
    );

    send_text(&session, &out, "m1").await;
    let options = SendOptions::default().with_delivery_mode(DeliveryMode::NonPersistent);
    or_timeout(session.send(&out, &Message::from_text("m2"), &options))
        .await
        .unwrap();
    assert_eq!(
        peer.drain(&out, 0).await,
        [],
        "sends must be invisible before the commit"
    );

    or_timeout(session.commit()).await.unwrap();
    assert_eq!(peer.drain(&out, 2).await, first_deliveries(1..=2));
    or_timeout(session.close()).await.unwrap();
    peer.assert_requeued(peer.drain(&q, 1).await, &first_deliveries(3..=3));
}

async fn rollback_redelivers_received_messages_in_order_and_discards_sent_messages(peer: &Peer) {
    let (q, out) = (peer.queue("q"), peer.queue("out"));
    peer.send_numbered(&q, 5).await;
    let session = peer.session(Transacted).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 3))
        .await
        .unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(1..=2)
    );
    send_text(&session, &out, "m1").await;
    or_timeout(session.rollback()).await.unwrap();
    let mut expected = vec![nth("m1", 2), nth("m2", 2)];
    expected.extend(first_deliveries(3..=5));
    assert_eq!(receive_summaries(&consumer, 5).await, expected);
    or_timeout(session.commit()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
    assert_eq!(peer.drain(&out, 0).await, []);
}

async fn closing_a_session_rolls_back_its_transaction(peer: &Peer) {
    let (q, out) = (peer.queue("q"), peer.queue("out"));
    peer.send_numbered(&q, 3).await;
    let session = peer.session(Transacted).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    receive_summaries(&consumer, 2).await;
    send_text(&session, &out, "m1").await;
    or_timeout(session.close()).await.unwrap();
    let mut expected = vec![nth("m1", 2), nth("m2", 2)];
    expected.extend(first_deliveries(3..=3));
    let mut received = peer.drain(&q, 3).await;
    // The order can vary if the broker delays redelivery.
    received.sort_by(|one, other| one.text.cmp(&other.text));
    peer.assert_requeued(received, &expected);
    assert_eq!(peer.drain(&out, 0).await, []);
}

async fn commit_acknowledges_messages_received_by_a_closed_consumer(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 4).await;
    let session = peer.session(Transacted).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(1..=2)
    );
    or_timeout(consumer.close()).await.unwrap();
    or_timeout(session.commit()).await.unwrap();
    peer.assert_requeued(peer.drain(&q, 2).await, &first_deliveries(3..=4));
}

async fn consecutive_transactions_are_independent(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 30).await;
    let session = peer.session(Transacted).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 3))
        .await
        .unwrap();
    for begin in (1..=30).step_by(2) {
        assert_eq!(
            receive_summaries(&consumer, 2).await,
            first_deliveries(begin..=begin + 1)
        );
        if begin % 3 == 0 {
            or_timeout(session.rollback()).await.unwrap();
            let redelivered = [
                nth(&format!("m{begin}"), 2),
                nth(&format!("m{}", begin + 1), 2),
            ];
            assert_eq!(receive_summaries(&consumer, 2).await, redelivered);
        }
        or_timeout(session.commit()).await.unwrap();
        if peer.is_embedded() {
            let (stats, committed) = (peer.stats(&q), begin as u64 + 1);
            assert_eq!(
                (stats.acknowledged, stats.pending),
                (committed, 30 - committed)
            );
        }
    }
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

async fn commit_fails_and_rolls_back_if_a_send_was_cancelled(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 1).await;
    let session = peer.session(Transacted).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    receive_summaries(&consumer, 1).await;
    // Drop the send before it is confirmed.
    let (message, options) = (Message::from_text("m2"), SendOptions::default());
    let mut send = Box::pin(session.send(&q, &message, &options));
    let polled = std::future::poll_fn(|cx| std::task::Poll::Ready(send.as_mut().poll(cx))).await;
    drop(send);
    if polled.is_pending() {
        let error = or_timeout(session.commit()).await.unwrap_err();
        assert!(
            matches!(error, JmsError::TransactionRolledBack { .. }),
            "{error}"
        );
        assert_eq!(receive_summaries(&consumer, 1).await, [nth("m1", 2)]);
    }
    or_timeout(session.commit()).await.unwrap();
}

async fn send_to_a_deleted_temporary_queue_does_not_fail_the_commit(peer: &Peer) {
    let (q, out) = (peer.queue("q"), peer.queue("out"));
    peer.send_numbered(&q, 1).await;
    let owner = peer.session(Auto).await;
    let deleted = or_timeout(owner.create_temporary_queue()).await.unwrap();
    or_timeout(deleted.delete()).await.unwrap();
    let session = peer.session(Transacted).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    receive_summaries(&consumer, 1).await;
    send_text(&session, &out, "m1").await;
    let sent =
        or_timeout(session.send(&deleted, &Message::from_text("m2"), &SendOptions::default()))
            .await;

    // On the other brokers, a transacted send is asynchronous, so it appears to succeed.
    assert_eq!(
        sent.is_err(),
        peer.is_embedded() || peer.kind == Kind::ActiveMq
    );

    or_timeout(session.commit()).await.unwrap();
    assert_eq!(
        peer.drain(&out, 1).await,
        first_deliveries(1..=1),
        "the rest of the transaction commits"
    );
}

/// Consumes `count` dead letters and returns their texts. Asserts that each one was dead-lettered
/// because of a rollback.
async fn dead_letters(peer: &Peer, destination: &Destination, count: usize) -> Vec<String> {
    let letters = peer.dead_letters(destination, count).await;
    for letter in &letters {
        let cause = letter
            .property::<String>("dlqDeliveryFailureCause")
            .unwrap()
            .unwrap();
        assert!(cause.contains("the transaction was rolled back"), "{cause}");
    }
    letters
        .iter()
        .map(|letter| text(letter).to_owned())
        .collect()
}

/// Builds the expected [`DeliverySummary`] for each message in `numbers`. Every summary has a
/// delivery count of `count`.
fn deliveries(numbers: std::ops::RangeInclusive<usize>, count: u32) -> Vec<DeliverySummary> {
    numbers
        .map(|number| nth(&format!("m{number}"), count))
        .collect()
}

async fn messages_are_dead_lettered_after_repeated_rollbacks(peer: &Peer) {
    let (q, out) = (peer.queue("q"), peer.queue("out"));
    peer.send_numbered(&q, 4).await;
    let session = peer.session(Transacted).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    for count in 1..=3 {
        assert_eq!(
            receive_summaries(&consumer, 3).await,
            deliveries(1..=3, count)
        );
        send_text(&session, &out, "m1").await;
        or_timeout(session.rollback()).await.unwrap();
    }

    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(4..=4)
    );
    or_timeout(session.commit()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    assert_eq!(dead_letters(peer, &q, 3).await, ["m1", "m2", "m3"]);
    assert_eq!(peer.drain(&q, 0).await, []);
    assert_eq!(peer.drain(&out, 0).await, []);
}

async fn redelivery_limit_is_per_message(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 3).await;
    let session = peer.session(Transacted).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );

    or_timeout(session.rollback()).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        [nth("m1", 2), first("m2")]
    );

    or_timeout(session.rollback()).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 3).await,
        [nth("m1", 3), nth("m2", 2), first("m3")]
    );

    or_timeout(session.rollback()).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        [nth("m2", 3), nth("m3", 2)]
    );

    or_timeout(session.commit()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    assert_eq!(dead_letters(peer, &q, 1).await, ["m1"]);
    assert_eq!(peer.drain(&q, 0).await, []);
}

async fn transaction_spans_multiple_destinations(peer: &Peer) {
    let (q, other, out, prices) = (
        peer.queue("q"),
        peer.queue("other"),
        peer.queue("out"),
        peer.topic("prices"),
    );
    peer.send_numbered(&q, 3).await;
    peer.send_numbered(&other, 3).await;
    let subscriber_session = peer.session(Auto).await;
    let subscriber = or_timeout(subscriber_session.create_consumer(&prices))
        .await
        .unwrap();
    let session = peer.session(Transacted).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let other_consumer = or_timeout(session.create_consumer(&other)).await.unwrap();
    for count in 1..=2 {
        // Interleave the two consumers unevenly.
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            deliveries(1..=1, count)
        );
        assert_eq!(
            receive_summaries(&other_consumer, 1).await,
            deliveries(1..=1, count)
        );
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            deliveries(2..=2, count)
        );
        send_text(&session, &out, &format!("queued {count}")).await;
        send_text(&session, &prices, &format!("published {count}")).await;
        if count == 1 {
            or_timeout(session.rollback()).await.unwrap();
        } else {
            or_timeout(session.commit()).await.unwrap();
        }
        if peer.is_embedded() {
            let actual = (
                peer.stats(&q).pending,
                peer.stats(&other).pending,
                peer.stats(&out).enqueued,
            );
            assert_eq!(actual, if count == 1 { (3, 3, 0) } else { (1, 2, 1) });
        }
    }

    assert_eq!(
        receive_summaries(&subscriber, 1).await,
        [first("published 2")]
    );
    assert!(
        or_timeout(subscriber.receive_no_wait())
            .await
            .unwrap()
            .is_none()
    );

    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&out, 1).await, [first("queued 2")]);
    peer.assert_requeued(peer.drain(&q, 1).await, &first_deliveries(3..=3));
    peer.assert_requeued(peer.drain(&other, 2).await, &first_deliveries(2..=3));
}

async fn rollback_redelivers_messages_received_by_a_closed_consumer(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 5).await;
    let session = peer.session(Transacted).await;
    // Use prefetch 0, because on ActiveMQ a closed consumer keeps its prefetched messages until the
    // transaction ends.
    let closed = or_timeout(session.create_consumer_with_prefetch(&q, 0))
        .await
        .unwrap();
    assert_eq!(receive_summaries(&closed, 2).await, first_deliveries(1..=2));

    or_timeout(closed.close()).await.unwrap();
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(3..=3)
    );

    or_timeout(session.rollback()).await.unwrap();
    let mut seen = receive_summaries(&consumer, 5).await;
    // Sort the messages, because the open consumer gets its own rolled-back message before those of
    // the closed consumer.
    seen.sort_by(|one, other| one.text.cmp(&other.text));
    let mut expected = deliveries(1..=3, 2);
    expected.extend(first_deliveries(4..=5));
    assert_eq!(seen, expected);
    or_timeout(session.commit()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

async fn rollback_after_the_consumer_is_closed_counts_towards_the_redelivery_limit(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 1).await;
    let session = peer.session(Transacted).await;
    for count in 1..=3 {
        let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
        assert_eq!(
            receive_summaries(&consumer, 1).await,
            deliveries(1..=1, count)
        );
        or_timeout(consumer.close()).await.unwrap();
        or_timeout(session.rollback()).await.unwrap();
    }

    peer.send_numbered(&q, 1).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );
    or_timeout(session.commit()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    assert_eq!(dead_letters(peer, &q, 1).await, ["m1"]);
}

async fn rollback_redelivers_all_messages_of_a_transaction_larger_than_the_prefetch(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 40).await;
    let session = peer.session(Transacted).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 4))
        .await
        .unwrap();
    for count in 1..=2 {
        assert_eq!(
            receive_summaries(&consumer, 30).await,
            deliveries(1..=30, count)
        );
        or_timeout(session.rollback()).await.unwrap();
    }
    let mut expected = deliveries(1..=30, 3);
    expected.extend(first_deliveries(31..=40));
    assert_eq!(receive_summaries(&consumer, 40).await, expected);
    or_timeout(session.commit()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

async fn closing_topic_consumer_leaves_transaction_intact(peer: &Peer) {
    let (q, prices) = (peer.queue("q"), peer.topic("prices"));
    peer.send_numbered(&q, 2).await;
    let session = peer.session(Transacted).await;
    let closed = or_timeout(session.create_consumer(&prices)).await.unwrap();
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    peer.send_numbered(&prices, 3).await;
    assert_eq!(receive_summaries(&closed, 2).await, first_deliveries(1..=2));
    or_timeout(closed.close()).await.unwrap();
    assert_eq!(receive_summaries(&consumer, 1).await, deliveries(1..=1, 1));
    or_timeout(session.rollback()).await.unwrap();
    assert_eq!(receive_summaries(&consumer, 1).await, deliveries(1..=1, 2));
    or_timeout(session.commit()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    peer.assert_requeued(peer.drain(&q, 1).await, &first_deliveries(2..=2));
}

async fn closing_a_session_requeues_messages_received_by_a_closed_consumer(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 3).await;
    let session = peer.session(Transacted).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(1..=2)
    );
    or_timeout(consumer.close()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    let mut received = peer.drain(&q, 3).await;
    // The order can vary if the broker delays redelivery.
    received.sort_by(|one, other| one.text.cmp(&other.text));
    let mut expected = deliveries(1..=2, 2);
    expected.extend(first_deliveries(3..=3));
    peer.assert_requeued(received, &expected);
}
