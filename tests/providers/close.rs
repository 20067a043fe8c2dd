//! Tests that messages are requeued when a consumer, session or connection is closed or dropped.

use corriere_core::AcknowledgeMode::{Client, Transacted};
use corriere_core::JmsError;
use corriere_core::internal::{ConsumerInternals, DeliveryInternals};
use corriere_core::provider::Command;

use crate::peer::{
    IMMEDIATE_REDELIVERY, Kind, Peer, first, first_deliveries, next, nth, or_timeout,
    receive_summaries, send_text, wait_until,
};

over_each_peer! {
    closing_a_consumer_requeues_prefetched_messages_with_delivery_count_unchanged
        as "Redelivery: closing a consumer does not flag its prefetched messages"
        except RabbitMq "redelivered: true",
    closing_a_session_increments_the_delivery_count_of_unacked_messages,
    session_can_acknowledge_or_recover_messages_of_a_closed_consumer,
    messages_are_requeued_when_the_connection_is_dropped,
    operations_fail_after_close,
    disconnecting_increments_the_delivery_count_of_a_received_message,
}

async fn closing_a_consumer_requeues_prefetched_messages_with_delivery_count_unchanged(
    peer: &Peer,
) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 10).await;
    let session = peer.session(Client).await;
    let consumer = or_timeout(session.create_consumer_with_prefetch(&q, 10))
        .await
        .unwrap();
    let received = next(&consumer).await;
    wait_until("more messages are prefetched", || consumer.has_buffered()).await;
    or_timeout(received.acknowledge()).await.unwrap();
    or_timeout(consumer.close()).await.unwrap();
    assert_eq!(peer.drain(&q, 9).await, first_deliveries(2..=10));
}

async fn closing_a_session_increments_the_delivery_count_of_unacked_messages(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 4).await;
    let session = peer.session(Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let mut unacked = Vec::new();
    for _ in 0..3 {
        unacked.push(next(&consumer).await.with_individual_ack());
    }
    or_timeout(unacked[2].acknowledge()).await.unwrap();
    or_timeout(session.close()).await.unwrap();
    peer.assert_requeued(
        peer.drain(&q, 3).await,
        &[nth("m1", 2), nth("m2", 2), first("m4")],
    );
}

async fn session_can_acknowledge_or_recover_messages_of_a_closed_consumer(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 4).await;
    let session = peer.session(Client).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    receive_summaries(&consumer, 2).await;
    or_timeout(consumer.close()).await.unwrap();
    or_timeout(session.acknowledge()).await.unwrap();
    peer.assert_requeued(peer.drain(&q, 2).await, &first_deliveries(3..=4));

    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    send_text(&session, &q, "m1").await;
    receive_summaries(&consumer, 1).await;
    or_timeout(consumer.close()).await.unwrap();
    or_timeout(session.recover()).await.unwrap();
    peer.assert_requeued(peer.drain(&q, 1).await, &[nth("m1", 2)]);
}

async fn messages_are_requeued_when_the_connection_is_dropped(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 3).await;
    let session = peer.session(Transacted).await;
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    receive_summaries(&consumer, 1).await;
    // Dropping the last handles closes the connection.
    drop((session, consumer));
    let mut received = peer.drain(&q, 3).await;
    received.sort_by(|one, other| one.text.cmp(&other.text));
    peer.assert_requeued(received, &[nth("m1", 2), first("m2"), first("m3")]);
}

async fn operations_fail_after_close(peer: &Peer) {
    let q = peer.queue("q");
    let connection = peer.connect(IMMEDIATE_REDELIVERY).await;
    let session = or_timeout(connection.create_session(Client)).await.unwrap();
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    let producer = or_timeout(session.create_producer(Some(&q))).await.unwrap();
    let waiting = async { or_timeout(consumer.receive()).await.unwrap().is_none() };
    let closing = async { or_timeout(connection.close()).await.unwrap() };
    assert!(
        tokio::join!(waiting, closing).0,
        "closing the connection ends a pending receive"
    );
    assert!(matches!(
        or_timeout(consumer.receive()).await,
        Err(JmsError::IllegalState { .. })
    ));
    let sent = or_timeout(producer.send(&corriere_core::Message::from_text("m"))).await;
    assert!(matches!(sent, Err(JmsError::IllegalState { .. })));
    or_timeout(session.close()).await.unwrap();
    or_timeout(connection.close()).await.unwrap();
}

async fn disconnecting_increments_the_delivery_count_of_a_received_message(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 3).await;
    let client = crate::spi::Client::connect(peer).await;
    or_timeout(client.consume(1, &q)).await.unwrap();
    client.texts(3).await;
    let subscription = corriere_core::id::SubscriptionId(1);
    client
        .request(Command::MarkDelivered {
            subscription,
            number: 1,
        })
        .await
        .unwrap();

    // A confirmed round trip proves that the broker has processed the earlier commands.
    client
        .request(Command::Drain { subscription })
        .await
        .unwrap();
    drop(client);
    let mut received = peer.drain(&q, 3).await;
    received.sort_by(|one, other| one.text.cmp(&other.text));

    // Only an embedded broker knows for certain that the application never saw the prefetched
    // messages. PostgreSQL learns of it if the aborted connection's last statement arrives before
    // the clean-up.
    let knows = peer.is_embedded() || (peer.kind == Kind::Postgres && !received[1].redelivered);
    let count = if knows { 1 } else { 2 };
    assert_eq!(received, [nth("m1", 2), nth("m2", count), nth("m3", count)]);
}
