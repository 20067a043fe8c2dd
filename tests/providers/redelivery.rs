//! Tests how often, when and in which order messages are redelivered.

use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Client};
use corriere_core::provider::{Cause, CauseKind};
use corriere_core::{Connection, Release, Session};

use crate::peer::{
    DeliverySummary, IMMEDIATE_REDELIVERY, Peer, first, first_deliveries, next_unacked, nth,
    or_timeout, receive_summaries, redeliver, send_text,
};

over_each_peer! {
    failed_message_is_redelivered_before_later_ones,
    redelivery_delay_blocks_only_the_consumer_that_failed,
    non_blocking_redelivery_lets_later_messages_overtake_a_failed_message,
    message_is_redelivered_after_delay,
    delivery_count_outlasts_the_connection
        as "Redelivery: exact count after a consumer restart"
        except ActiveMq "count: 2"
        except RabbitMq "count: 2",
    first_conversion_failure_does_not_increment_the_delivery_count,
    messages_released_out_of_order_are_redelivered_in_queue_order,
}

const HOUR: Duration = Duration::from_secs(3_600);

async fn session_with(
    peer: &Peer,
    options: &str,
    mode: corriere_core::AcknowledgeMode,
) -> (Connection, Session) {
    let connection = peer.connect(options).await;
    let session = or_timeout(connection.create_session(mode)).await.unwrap();
    (connection, session)
}

async fn failed_message_is_redelivered_before_later_ones(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 30).await;
    let session = peer.session(Client).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 10))
        .await
        .unwrap();
    let mut seen = Vec::new();
    while seen.len() < 60 {
        let delivery = next_unacked(&consumer).await;
        seen.push(DeliverySummary::of(&delivery));
        if delivery.delivery_count() == 1 {
            or_timeout(delivery.release(redeliver(None))).await.unwrap();
        } else {
            or_timeout(delivery.acknowledge()).await.unwrap();
        }
    }

    let expected: Vec<DeliverySummary> = (1..=30)
        .flat_map(|number| [1, 2].map(|count| nth(&format!("m{number}"), count)))
        .collect();
    assert_eq!(seen, expected);
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

async fn redelivery_delay_blocks_only_the_consumer_that_failed(peer: &Peer) {
    let q = peer.queue("q");
    let session = peer.session(Client).await;
    // Use prefetch 0, because with client-side redelivery (ActiveMQ) the consumer would keep
    // prefetching.
    let failing = or_timeout(session.create_consumer_with_prefetch(&q, 0))
        .await
        .unwrap();
    peer.send_numbered(&q, 1).await;
    or_timeout(next_unacked(&failing).await.release(redeliver(Some(HOUR))))
        .await
        .unwrap();
    peer.send_numbered(&q, 2).await;
    let other = peer.session(Auto).await;
    let other = or_timeout(other.create_consumer_with_prefetch(&q, 0))
        .await
        .unwrap();
    assert_eq!(receive_summaries(&other, 2).await, first_deliveries(1..=2));
    assert!(
        or_timeout(failing.receive_no_wait())
            .await
            .unwrap()
            .is_none()
    );

    or_timeout(session.close()).await.unwrap();
    if peer.is_corriere() || peer.uses_kit() {
        assert!(
            or_timeout(other.receive_no_wait()).await.unwrap().is_none(),
            "the delay outlasts the session"
        );
    } else {
        assert_eq!(
            receive_summaries(&other, 1).await,
            [nth("m1", 2)],
            "a client-side delay ends with the session"
        );
    }
}

async fn non_blocking_redelivery_lets_later_messages_overtake_a_failed_message(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 3).await;
    let options = format!("{IMMEDIATE_REDELIVERY}&jms.nonBlockingRedelivery=true");
    let (_connection, session) = session_with(peer, &options, Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    or_timeout(next_unacked(&consumer).await.release(redeliver(Some(HOUR))))
        .await
        .unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        first_deliveries(2..=3)
    );
    assert!(
        or_timeout(consumer.receive_no_wait())
            .await
            .unwrap()
            .is_none()
    );
}

async fn message_is_redelivered_after_delay(peer: &Peer) {
    for non_blocking in [false, true] {
        let q = peer.queue(&format!("q{non_blocking}"));
        peer.send_numbered(&q, 3).await;
        let options = format!(
            "jms.nonBlockingRedelivery={non_blocking}&jms.redeliveryPolicy.initialRedeliveryDelay=30"
        );
        let (_connection, session) = session_with(peer, &options, Client).await;
        let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
        or_timeout(next_unacked(&consumer).await.release(redeliver(None)))
            .await
            .unwrap();
        let mut seen = receive_summaries(&consumer, 3).await;
        if non_blocking {
            seen.sort_by(|one, other| one.text.cmp(&other.text));
        }
        assert_eq!(seen, [nth("m1", 2), first("m2"), first("m3")]);
    }
}

async fn delivery_count_outlasts_the_connection(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 1).await;
    let session = peer.session(Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    for _ in 0..2 {
        or_timeout(next_unacked(&consumer).await.release(redeliver(None)))
            .await
            .unwrap();
    }
    or_timeout(session.connection().close()).await.unwrap();
    assert_eq!(peer.drain(&q, 1).await, [nth("m1", 3)]);
}

async fn first_conversion_failure_does_not_increment_the_delivery_count(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 2).await;
    let session = peer.session(Auto).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    for count in [1, 1, 2, 3] {
        let delivery = or_timeout(consumer.receive_unacked())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(DeliverySummary::of(&delivery), nth("m1", count));
        let cause = Cause::failure("no number").with_kind(CauseKind::Conversion);
        or_timeout(delivery.release(Release::Redeliver { delay: None, cause }))
            .await
            .unwrap();
    }

    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(2..=2)
    );
    if peer.is_embedded() {
        let dead = &peer.dead_letters(&q, 1).await[0];
        assert_eq!(
            dead.property::<String>("dlqDeliveryFailureCause")
                .unwrap()
                .as_deref(),
            Some("no number")
        );
    }
}

async fn messages_released_out_of_order_are_redelivered_in_queue_order(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 4).await;
    let session = peer.session(Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let (one, two) = (next_unacked(&consumer).await, next_unacked(&consumer).await);
    or_timeout(two.release(redeliver(None))).await.unwrap();
    or_timeout(one.release(redeliver(None))).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 4).await,
        [nth("m1", 2), nth("m2", 2), first("m3"), first("m4")]
    );
    or_timeout(session.acknowledge()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 0).await, []);
}

#[tokio::test]
async fn prefetched_messages_are_not_marked_as_delivered_when_a_later_one_is_undeliverable() {
    let (limited, embedded) = Peer::corriere_with_frame_limit().await;
    let q = embedded.queue("q");
    let sender = embedded.session(Auto).await;
    let large = "x".repeat(100_000);
    for body in ["m1", "m2", &large, "m4"] {
        send_text(&sender, &q, body).await;
    }

    let session = limited.session(Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );
    assert_eq!(
        embedded.drain(&embedded.dlq_for(&q), 1).await,
        [first(&large)]
    );

    // On `recover`, the client discards the prefetched m2 and m4, and the broker dispatches them
    // again.
    or_timeout(session.recover()).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 3).await,
        [nth("m1", 2), first("m2"), first("m4")]
    );
}
